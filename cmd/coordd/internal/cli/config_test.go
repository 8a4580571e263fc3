package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/config/storeurl"
)

// configCommands returns commands that print the flags that are set. run prints its child's variables instead.
func configCommands() *cobra.Command {
	command := func(name, flags string) *cobra.Command {
		cmd := &cobra.Command{Use: name, Run: func(cmd *cobra.Command, _ []string) {
			cmd.Flags().VisitAll(func(f *pflag.Flag) {
				if f.Changed && f.Name != ConfigFlag {
					cmd.Printf("%s=%v ", f.Name, f.Value)
				}
			})
		}}
		for flag := range strings.FieldsSeq(flags) {
			cmd.Flags().String(flag, "", "")
		}
		return cmd
	}
	var conn ClientFlags
	get, remove, run := command("get", "name max-ttl arbiter"), command("remove", ""), command("run", "")
	new(ClientFlags).Register(get.Flags())
	new(AdminFlags).Register(remove.Flags(), AdminTimeout)
	conn.Register(run.Flags())
	run.Run = func(cmd *cobra.Command, _ []string) { cmd.Print(conn.Site(), conn.Env()) }
	return Setup(Group(&cobra.Command{Use: "coordd"}, get, remove, run,
		Group(&cobra.Command{Use: "arbiter"}, command("recover", "arbiter arbiter-id max-ttl cluster-id"))))
}

func TestConfig(t *testing.T) {
	const (
		id     = "12345678901234567890123456789012" // YAML reads it as a number
		client = "addr: [a:1, b:2]\ncluster-id: " + id + "\ncert: c\nkey: /k\nsite: aws\n"
		member = "name: n1\nadvertise: a:1\nlisten: :1\ndata-dir: d\nca: ca\nmax-ttl: 1m\narbiter: u\narbiter-id: " + id
	)
	for _, c := range []struct{ file, args, addr, want string }{
		{client, "get", "", "addr=a:1,b:2 cluster-id=ID cert=DIR/c key=/k"},
		{client, "get --auth-token-file t", "e:1", "addr=e:1 cluster-id=ID auth-token-file=t"},
		{client, "arbiter recover", "", ""},
		{client, "run --key /other", "", "aws[COORDD_CONFIG=DIR/f COORDD_KEY=/other]"},
		{member, "run", "", "[COORDD_CONFIG= COORDD_ADDR=a:1 COORDD_CA=DIR/ca]"},
		{member, "get", "", "addr=a:1 ca=DIR/ca"},
		{member, "remove", "", "data-dir=DIR/d addr=a:1 ca=DIR/ca"},
		{member, "remove --addr b:1", "", "addr=b:1 ca=DIR/ca"},
		{member, "arbiter recover", "", "arbiter=u arbiter-id=ID max-ttl=1m"},
		{"ephemeral: true\nlisten: :1", "get", "", "addr=127.0.0.1:1"},
		{"listen: a:1", "get", "", "addr=a:1"},
		{"ca: a\nadr: a:1", "get", "", `coordd: DIR/f: line 2: unknown key "adr"`},
		{"addr: a", "get", "", `coordd: DIR/f: line 1: invalid addr "a"`},
		{"addr: []", "get", "", `coordd: DIR/f: line 1: addr: want a value`},
	} {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "f"), []byte(c.file), 0o600); err != nil {
			t.Fatal(err)
		}
		t.Setenv("COORDD_CONFIG", filepath.Join(dir, "f"))
		t.Setenv("COORDD_ADDR", c.addr)
		var out strings.Builder
		code := Execute(t.Context(), configCommands(), strings.Fields(c.args), nil, &out, &out)
		got := strings.TrimSpace(strings.NewReplacer(dir, "DIR", id, "ID").Replace(out.String()))
		if got != c.want && (code != ExitUsage || c.want == "" || !strings.HasPrefix(got, c.want)) {
			t.Errorf("%s with %q: got %q, want %q", c.args, c.file, got, c.want)
		}
	}
}

func TestReplaceStoreFiles(t *testing.T) {
	const urls = "postgres://h/d?sslrootcert=system&password_file=%[1]sp%%26q azblob://a/c?key_file=%[1]sk&site=x"
	got := storeurl.ReplaceFiles(fmt.Sprintf(urls, ""), func(path string) string { return "/a b/" + path })
	if want := fmt.Sprintf(urls, "/a%20b/"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
