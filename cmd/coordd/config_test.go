package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/testing/ports"
)

// tempFile writes text to a new file and returns its path.
func tempFile(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "coordd.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

// serveCommand returns coordd serve with its environment variables bound.
func serveCommand() *cobra.Command {
	cmd := newServe()
	setup(group(&cobra.Command{Use: "coordd"}, cmd))
	return cmd
}

// example returns a valid, non-default value for f.
func example(t *testing.T, f *pflag.Flag) (yaml, want string) {
	t.Helper()
	switch f.Value.Type() {
	case "string":
		return "x", "x"
	case "host:port":
		return "10.0.0.9:1234", "10.0.0.9:1234"
	case "host:port,...":
		return "[10.0.0.1:1, \"10.0.0.2:2\"]", "10.0.0.1:1,10.0.0.2:2"
	case "host:port|off":
		return "off", "off"
	case "bool":
		return "true", "true"
	case "int", "uint32", "uint64":
		return "42", "42"
	case "duration":
		return "1234ms", "1.234s"
	}
	if c, ok := f.Value.(*choice); ok {
		last := c.options[len(c.options)-1]
		return last, last
	}
	t.Fatalf("add an example for --%s (type %s) to this test", f.Name, f.Value.Type())
	return "", ""
}

func TestEveryFlagIsAKey(t *testing.T) {
	var (
		text strings.Builder
		want = map[string]string{}
		fs   = serveCommand().Flags()
	)
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name == "config" || f.Name == "check" || f.Name == "help" {
			return
		}
		value, read := example(t, f)
		want[f.Name] = read
		fmt.Fprintf(&text, "%s: %s # %s\n", f.Name, value, f.Usage)
	})
	if err := applyConfig(fs, tempFile(t, text.String())); err != nil {
		t.Fatal(err)
	}
	for name, want := range want {
		if got := fs.Lookup(name).Value.String(); got != want || !fs.Changed(name) {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
	if len(want) < 15 {
		t.Errorf("got %d keys, want all of serve's", len(want))
	}
}

func TestConfigPrecedence(t *testing.T) {
	file := tempFile(t, "election-timeout: 4s\nmax-inflight-acquires: 4\nlisten: 127.0.0.1:4\njoin: 10.0.0.4:4,10.0.0.5:5\n")
	t.Setenv("COORDD_ELECTION_TIMEOUT", "3s")
	t.Setenv("COORDD_MAX_INFLIGHT_ACQUIRES", "3")
	fs := serveCommand().Flags()
	if err := fs.Parse([]string{"--election-timeout", "2s"}); err != nil {
		t.Fatal(err)
	}
	if err := applyEnv(fs); err != nil {
		t.Fatal(err)
	}
	if err := applyConfig(fs, file); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"election-timeout":      "2s",                          // the command line
		"max-inflight-acquires": "3",                           // the environment
		"listen":                "127.0.0.1:4",                 // the file
		"join":                  "10.0.0.4:4,10.0.0.5:5",       // the file
		"max-waiters":           "100000", "log-level": "info", // defaults
	} {
		if got := fs.Lookup(name).Value.String(); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestConfigErrors(t *testing.T) {
	for _, c := range []struct {
		name, text string
		want       []string
	}{
		{"unknown key", "name: n1\n\nelection_timeout: 1s\n", []string{`line 3: unknown key "election_timeout"; did you mean election-timeout?`}},
		{"unknown key without a suggestion", "zzzzzzzz: 1\n", []string{`line 1: unknown key "zzzzzzzz"`}},
		{"flag-only key", "config: other.yaml\n", []string{`unknown key "config"`}},
		{"the same key twice", "name: n1\nsite: a\nname: n2\n", []string{"line 3: duplicate key name (first on line 1)"}},
		{"two problems", "nme: n1\nfirst-epoch: x\n", []string{"line 1", "did you mean name?", "; line 2", `first-epoch: invalid value "x": want a non-negative integer`}},
		{"number for text", "name: 7\n", []string{`line 1: name: invalid value "7": want a quoted string`}},
		{"boolean for text", "site: true\n", []string{`invalid value "true": want a quoted string`}},
		{"number for a duration", "election-timeout: 5\n", []string{`invalid value "5": want a duration such as`}},
		{"bad duration", "election-timeout: soon\n", []string{`invalid election-timeout "soon": want a duration such as`}},
		{"text for a boolean", "bootstrap: yes please\n", []string{"bootstrap: invalid value \"yes please\": want true or false"}},
		{"fraction for a number", "max-inflight-acquires: 1.5\n", []string{`invalid value "1.5": want an integer`}},
		{"too large a number", "first-epoch: 5000000000\n", []string{`invalid first-epoch "5000000000": number is out of range`}},
		{"bad address", "listen: nowhere\n", []string{`invalid listen "nowhere": want host:port`}},
		{"bad address in a list", "join:\n- 10.0.0.1:1\n- x\n", []string{`line 1: invalid join "10.0.0.1:1,x": "x": want host:port`}},
		{"number in a list", "join: [7420]\n", []string{`join: want a list of host:port, not "7420"`}},
		{"list for text", "name: [a]\n", []string{"line 1: name: want a quoted string, not a list or a mapping"}},
		{"mapping for text", "name:\n  x: 1\n", []string{"not a list or a mapping"}},
		{"no value", "site:\n", []string{"line 1: site: missing value; set one or remove the line"}},
		{"bad word", "log-level: loud\n", []string{`invalid log-level "loud": want debug or info or warn or error`}},
		{"not a mapping", "- name\n", []string{"line 1: want lines of the form key: value"}},
		{"not YAML", "name: n1\n\tsite: x\n", []string{"line 2"}},
		{"two documents", "name: n1\n---\nname: n2\n", []string{"unexpected second YAML document"}},
		{"too long", "# " + strings.Repeat("x", 1<<20), []string{"longer than 1048576 bytes"}},
		{"out of bounds", "name: a b\ndata-dir: d\n", []string{`invalid --name "a b"`, "(--name is from ", ", line 1)"}},
		{"a zero", "name: n1\ndata-dir: d\nmax-inflight-acquires: 0\n", []string{"invalid --max-inflight-acquires 0: want at least 1", "line 3)"}},
		{"incomplete TLS", "name: n1\ndata-dir: d\ncert: c.pem\n", []string{"--cert, --key and --ca must be used together", "(--cert is from"}},
		{"empty", "", []string{"--name (or COORDD_NAME) is required"}},
		{"only comments", "# nothing\n", []string{"--name (or COORDD_NAME) is required"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := inProcess(t, "serve", "--config", tempFile(t, c.text))
			wantFailure(t, got, exitUsage, c.want...)
		})
	}
	missing := filepath.Join(t.TempDir(), "missing.yaml")
	wantFailure(t, inProcess(t, "serve", "--config", missing), exitUsage, missing+": no such file or directory")
	wantFailure(t, inProcess(t, "serve", "--config", filepath.Dir(missing)), exitUsage, filepath.Dir(missing)+": is a directory")
}

func TestOverriddenConfigIsValidated(t *testing.T) {
	file := tempFile(t, "name: n1\ndata-dir: d\nelection-timeout: soon\n")
	wantFailure(t, inProcess(t, "serve", "--config", file, "--election-timeout", "1s"), exitUsage, "line 3", `"soon"`)
}

func TestServeCheckOnlyValidates(t *testing.T) {
	data := filepath.Join(t.TempDir(), "data")
	file := tempFile(t, "name: n1\nbootstrap: true\nlisten: 127.0.0.1:1\ndata-dir: "+data+"\n")
	if got := inProcess(t, "serve", "--config", file, "--check"); got != (result{}) {
		t.Errorf("got %+v, want success", got)
	}
	if _, err := os.Stat(data); !os.IsNotExist(err) {
		t.Errorf("got %v, want no data directory", err)
	}
	wantFailure(t, inProcess(t, "serve", "--config", file, "--check", "--name", "a b"), exitUsage, `invalid --name "a b"`)
	wantFailure(t, inProcess(t, "serve", "--config", file, "--check", "--listen", "0.0.0.0:1", "--advertise", "10.0.0.1:1"), exitUsage, "--insecure")
}

func TestSampleConfigIsValid(t *testing.T) {
	const sample = "../../deploy/coordd.yaml"
	tls := newCertAuthority(t).issue("node")
	if got := inProcess(t, "serve", "--config", sample, "--check", "--cert", tls.cert, "--key", tls.key, "--ca", tls.ca); got != (result{}) {
		t.Errorf("got %+v, want success", got)
	}
}

// Commented-out keys must show the default, if there is one.
func TestSampleConfigHasEveryKey(t *testing.T) {
	const sample = "../../../../deploy/coordd.yaml"
	text, err := os.ReadFile(sample)
	if err != nil {
		t.Fatal(err)
	}
	all := regexp.MustCompile("(?m)^#([a-z-]+:)").ReplaceAllString(string(text), "$1")
	given, every := serveCommand().Flags(), serveCommand().Flags()
	if err := errors.Join(applyConfig(given, sample), applyConfig(every, tempFile(t, all))); err != nil {
		t.Fatal(err)
	}
	every.VisitAll(func(f *pflag.Flag) {
		switch {
		case flagOnly[f.Name]:
		case !f.Changed:
			t.Errorf("key %s is missing from the sample", f.Name)
		case !given.Changed(f.Name) && f.DefValue != "" && f.Value.String() != f.DefValue:
			t.Errorf("%s: got %s, want the default, %s", f.Name, f.Value, f.DefValue)
		}
	})
}

func TestServeReadsConfigFile(t *testing.T) {
	addr := ports.Loopback(freePorts(t, 1))
	file := tempFile(t, "name: n1\nbootstrap: true\nlisten: "+addr+"\nelection-timeout: 300ms\nlog-format: json\ndata-dir: "+filepath.Join(t.TempDir(), "data")+"\n")
	m := launch(t, "serve", "--config", file, "--name", "n7")
	eventually(t, 20*time.Second, "the node serves with the name from the command line", func() bool {
		view, ok := clusterStatus(t, addr)
		return ok && view.Leader == "n7" && view.ElectionTimeoutMS == 300
	})
	m.waitOutput(`"level":"INFO"`, time.Second)
	m.signal(syscall.SIGTERM)
	if got := m.wait(20 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
}
