package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/ports"
)

func TestConfigErrors(t *testing.T) {
	for _, c := range []struct {
		name, text string
		want       []string
	}{
		{
			"unknown key", "name: n1\n\nelection_timeout: 1s\n",
			[]string{`line 3: unknown key "election_timeout"; did you mean election-timeout?`},
		},
		{"unknown key without a suggestion", "zzzzzzzz: 1\n", []string{`line 1: unknown key "zzzzzzzz"`}},
		{"flag-only key", "config: other.yaml\n", []string{`unknown key "config"`}},
		{
			"the same key twice", "name: n1\nsite: a\nname: n2\n",
			[]string{"line 3: duplicate key name (first on line 1)"},
		},
		{
			"two problems", "nme: n1\nfirst-epoch: x\n",
			[]string{
				"line 1", "did you mean name?", "; line 2",
				`first-epoch: invalid value "x": want a non-negative integer`,
			},
		},
		{"number for text", "name: 7\n", []string{`line 1: name: invalid value "7": want a quoted string`}},
		{"boolean for text", "site: true\n", []string{`invalid value "true": want a quoted string`}},
		{"number for a duration", "election-timeout: 5\n", []string{`invalid value "5": want a duration such as`}},
		{
			"bad duration", "election-timeout: soon\n",
			[]string{`invalid election-timeout "soon": want a duration such as`},
		},
		{
			"text for a boolean", "bootstrap: yes please\n",
			[]string{"bootstrap: invalid value \"yes please\": want true or false"},
		},
		{"fraction for a number", "max-inflight-acquires: 1.5\n", []string{`invalid value "1.5": want an integer`}},
		{
			"too large a number", "first-epoch: 5000000000\n",
			[]string{`invalid first-epoch "5000000000": number is out of range`},
		},
		{"bad address", "listen: nowhere\n", []string{`invalid listen "nowhere": want host:port`}},
		{
			"bad address in a list", "join:\n- 10.0.0.1:1\n- x\n",
			[]string{`line 1: invalid join "10.0.0.1:1,x": "x": want host:port`},
		},
		{"number in a list", "join: [7420]\n", []string{`join: want a list of host:port, not "7420"`}},
		{"list for text", "name: [a]\n", []string{"line 1: name: want a quoted string, not a list or a mapping"}},
		{"mapping for text", "name:\n  x: 1\n", []string{"not a list or a mapping"}},
		{"no value", "site:\n", []string{"line 1: site: missing value; set one or remove the line"}},
		{"bad word", "log-level: loud\n", []string{`invalid log-level "loud": want debug or info or warn or error`}},
		{"not a mapping", "- name\n", []string{"line 1: want lines of the form key: value"}},
		{"not YAML", "name: n1\n\tsite: x\n", []string{"line 2"}},
		{"two documents", "name: n1\n---\nname: n2\n", []string{"unexpected second YAML document"}},
		{"too long", "# " + strings.Repeat("x", 1<<20), []string{"longer than 1048576 bytes"}},
		{"out of range", "name: a b\ndata-dir: d\n", []string{`invalid --name "a b"`, "(--name is from ", ", line 1)"}},
		{
			"a zero", "name: n1\ndata-dir: d\nmax-inflight-acquires: 0\n",
			[]string{"invalid --max-inflight-acquires 0: want more than 0", "line 3)"},
		},
		{
			"incomplete TLS", "name: n1\ndata-dir: d\ncert: c.pem\n",
			[]string{"--cert, --key and --ca must be used together", "(--cert is from"},
		},
		{"empty", "", []string{"--name (or COORDD_NAME) is required"}},
		{"only comments", "# nothing\n", []string{"--name (or COORDD_NAME) is required"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := inProcess(t, "serve", "--config", tempFile(t, c.text))
			wantFailure(t, got, cli.ExitUsage, c.want...)
		})
	}
	missing := filepath.Join(t.TempDir(), "missing.yaml")
	wantFailure(t, inProcess(t, "serve", "--config", missing), cli.ExitUsage, missing+": no such file or directory")
	wantFailure(t, inProcess(t, "serve", "--config", filepath.Dir(missing)), cli.ExitUsage,
		filepath.Dir(missing)+": is a directory")
}

func TestOverriddenConfigIsValidated(t *testing.T) {
	file := tempFile(t, "name: n1\ndata-dir: d\nelection-timeout: soon\n")
	wantFailure(t, inProcess(t, "serve", "--config", file, "--election-timeout", "1s"), cli.ExitUsage,
		"line 3", `"soon"`)
}

func TestServeCheckOnlyValidates(t *testing.T) {
	data := filepath.Join(t.TempDir(), "data")
	file := tempFile(t, "name: n1\nbootstrap: true\nlisten: 127.0.0.1:1\ndata-dir: "+data+"\n")
	if got := inProcess(t, "serve", "--config", file, "--check"); got != validConfig {
		t.Errorf("got %+v, want success", got)
	}
	if _, err := os.Stat(data); !os.IsNotExist(err) {
		t.Errorf("got %v, want no data directory", err)
	}
	wantFailure(t, inProcess(t, "serve", "--config", file, "--check", "--name", "a b"), cli.ExitUsage,
		`invalid --name "a b"`)
	wantFailure(t, inProcess(t, "serve", "--config", file,
		"--check", "--listen", "0.0.0.0:1", "--advertise", "10.0.0.1:1"), cli.ExitUsage, "--insecure")
}

var validConfig = result{stdout: "The configuration is valid.\n"}

func TestSampleConfigIsValid(t *testing.T) {
	const sample = "../../../../deploy/coordd.yaml"
	tls := newCertAuthority(t).issue("node")
	if got := inProcess(t, "serve", "--config", sample, "--check", "--advertise", "127.0.0.1:7420", "--cert", tls.cert,
		"--key", tls.key, "--ca", tls.ca); got != validConfig {
		t.Errorf("got %+v, want success", got)
	}
}

func TestServeReadsConfigFile(t *testing.T) {
	integration(t, light)
	addr := ports.Loopback(freePorts(t, 1))
	file := tempFile(t,
		"name: n1\nbootstrap: true\nlisten: "+addr+"\nelection-timeout: 300ms\nlog-format: json\ndata-dir: "+
			filepath.Join(t.TempDir(), "data")+"\n")
	m := launch(t, "serve", "--config", file, "--name", "n7")
	eventually(t, 20*time.Second, "the node serves with the name from the command line", func() bool {
		view, ok := clusterStatus(t, addr)
		return ok && view.Leader == "n7" && view.ElectionTimeoutMs == 300
	})
	m.waitOutput(`"level":"INFO"`, time.Second)
	m.signal(syscall.SIGTERM)
	if got := m.wait(20 * time.Second); got != 0 {
		t.Errorf("got code %d, want 0", got)
	}
}
