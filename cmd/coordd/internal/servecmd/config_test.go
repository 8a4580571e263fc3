package servecmd

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
	"github.com/coordd/coordd/node"
)

// serveCommand returns coordd serve with its environment variables bound.
func serveCommand() *cobra.Command {
	cmd := NewServe()
	cli.Setup(cli.Group(&cobra.Command{Use: "coordd"}, cmd))
	return cmd
}

// example returns a valid, non-default value for f.
func example(t *testing.T, f *pflag.Flag) (yaml, want string) {
	t.Helper()
	switch f.Value.Type() {
	case "string":
		return "/x", "/x"
	case "host:port":
		return "10.0.0.9:1234", "10.0.0.9:1234"
	case "host:port,...":
		return "[10.0.0.1:1, \"10.0.0.2:2\"]", "10.0.0.1:1,10.0.0.2:2"
	case "@domain=site,...":
		return `["@b=azure", "@a=aws"]`, "@a=aws,@b=azure"
	case flagset.URLListType:
		return `["dynamodb://a?site=x,y", "dynamodb://b"]`, "dynamodb://a?site=x,y dynamodb://b"
	case "host:port|off":
		return "off", "off"
	case "bool":
		return "true", "true"
	case "int", "uint32", "uint64":
		return "42", "42"
	case "duration":
		return "1234ms", "1.234s"
	}
	if c, ok := f.Value.(*flagset.Choice); ok {
		last := c.Options[len(c.Options)-1]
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
	if err := memberconfig.ApplyFile(fs, tempFile(t, text.String())); err != nil {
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
	file := tempFile(t,
		"election-timeout: 4s\nmax-inflight-acquires: 4\nlisten: 127.0.0.1:4\njoin: 10.0.0.4:4,10.0.0.5:5\narbiter: "+
			"[dynamodb://file]\n")
	t.Setenv("COORDD_ARBITER", "dynamodb://env")
	t.Setenv("COORDD_ELECTION_TIMEOUT", "3s")
	t.Setenv("COORDD_MAX_INFLIGHT_ACQUIRES", "3")
	fs := serveCommand().Flags()
	if err := fs.Parse([]string{"--election-timeout", "2s"}); err != nil {
		t.Fatal(err)
	}
	if err := flagset.ApplyEnv(fs); err != nil {
		t.Fatal(err)
	}
	if err := memberconfig.ApplyFile(fs, file); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"election-timeout":      "2s", // the command line
		"max-inflight-acquires": "3",  // the environment
		"arbiter":               "dynamodb://env",
		"listen":                "127.0.0.1:4",                 // the file
		"join":                  "10.0.0.4:4,10.0.0.5:5",       // the file
		"max-waiters":           "100000", "log-level": "info", // defaults
	} {
		if got := fs.Lookup(name).Value.String(); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestDelegationFlags(t *testing.T) {
	file := tempFile(t, "name: n1\ndata-dir: d\nbootstrap: true\ndomain-site: [\"@a=file\", \"@f=file\"]\n")
	for _, c := range []struct{ args, env, want string }{
		{"", "", "20s map[@a:file @f:file]"},
		{"", "@a=env,@e=env", "20s map[@a:env @e:env]"},
		{"--domain-site @a=x --domain-site @b=y", "@e=env", "20s map[@a:x @b:y]"},
		{"--domain-site @a=x --domain-site @a=y", "", "@a is already pinned to x"},
		{"--domain-site jobs=aws", "", "as in @jobs=aws"},
		{"--max-ttl 10s", "", "10s map["},
		{"--max-ttl 10s --max-delegated-ttl 20s", "", `invalid --max-delegated-ttl "20s"`},
		{"--max-domains 0", "", "invalid --max-domains 0"},
	} {
		t.Setenv("COORDD_DOMAIN_SITE", c.env)
		var o serveOptions
		var config node.Config
		cmd := &cobra.Command{Use: "serve", RunE: func(cmd *cobra.Command, _ []string) (err error) {
			config, err = o.config(t.Context(), cmd.Flags(), cli.QueueStderr(cmd))
			return err
		}}
		o.register(cmd.Flags())
		cli.Setup(cli.Group(&cobra.Command{Use: "coordd"}, cmd))
		err := cmd.ParseFlags(append(strings.Fields(c.args), "--config", file))
		if err == nil {
			err = errors.Join(flagset.ApplyEnv(cmd.Flags()), cmd.RunE(cmd, nil))
		}
		if got := fmt.Sprint(config.MaxDelegatedTTL, config.DomainSites, err); !strings.Contains(got, c.want) {
			t.Errorf("%q with %q: got %s, want %s", c.args, c.env, got, c.want)
		}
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
	if err := errors.Join(
		memberconfig.ApplyFile(given, sample),
		memberconfig.ApplyFile(every, tempFile(t, all)),
	); err != nil {
		t.Fatal(err)
	}
	every.VisitAll(func(f *pflag.Flag) {
		switch {
		case f.Name == "config" || f.Name == "check":
		case !f.Changed:
			t.Errorf("key %s is missing from the sample", f.Name)
		case !given.Changed(f.Name) && f.DefValue != "" && f.Value.String() != f.DefValue:
			t.Errorf("%s: got %s, want the default, %s", f.Name, f.Value, f.DefValue)
		}
	})
}

func TestConfigErrorsNameFlags(t *testing.T) {
	good := node.Config{Name: "n1", DataDir: "d", Listen: "127.0.0.1:7420"}
	for _, c := range []struct {
		name   string
		change func(*node.Config)
		want   string
	}{
		{"good", func(*node.Config) {}, ""},
		{"no name", func(c *node.Config) { c.Name = "" }, "--name (or COORDD_NAME) is required"},
		{"bad name", func(c *node.Config) { c.Name = "a b" }, `invalid --name "a b"`},
		{"no data", func(c *node.Config) { c.DataDir = "" }, "--data-dir (or COORDD_DATA_DIR) is required"},
		{"timeout", func(c *node.Config) { c.ElectionTimeout = time.Hour }, `invalid --election-timeout "1h0m0s"`},
		{"negative limit", func(c *node.Config) { c.MaxInflightAcquires = -1 }, `invalid --max-inflight-acquires "-1"`},
		{
			"plaintext", func(c *node.Config) {
				c.Listen = "0.0.0.0:7420"
				c.Advertise = "10.0.0.1:7420"
			}, "set --cert, --key and --ca, or set --insecure",
		},
		{
			"advertised wildcard", func(c *node.Config) {
				c.Advertise = "0.0.0.0:7420"
			}, `invalid --advertise "0.0.0.0:7420"`,
		},
		{"advertised port 0", func(c *node.Config) { c.Advertise = "10.0.0.1:0" }, "invalid --advertise"},
		{"advertised without a port", func(c *node.Config) { c.Advertise = "10.0.0.1" }, "invalid --advertise"},
		{
			"insecure", func(c *node.Config) {
				c.Listen = "0.0.0.0:7420"
				c.Advertise = "10.0.0.1:7420"
				c.Insecure = true
			}, "",
		},
		{"two at once", func(c *node.Config) { c.Name, c.DataDir = "", "" }, "; --data-dir"},
	} {
		t.Run(c.name, func(t *testing.T) {
			config := good
			c.change(&config)
			err := memberconfig.Validate(&config, flagset.Flags)
			if c.want == "" {
				if err != nil {
					t.Errorf("got %v, want none", err)
				}
				return
			}
			if cli.ExitCode(err) != cli.ExitUsage || !strings.Contains(err.Error(), c.want) {
				t.Errorf("got %v, want a usage error containing %s", err, c.want)
			}
		})
	}
}

func tempFile(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "coordd.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestPublicListenersAreLogged(t *testing.T) {
	for addr, want := range map[string]bool{"127.0.0.1:1": false, "0.0.0.0:1": true} {
		var logs strings.Builder
		memberconfig.WarnInsecure(
			node.Config{HTTP: addr, Gossip: addr, Log: slog.New(slog.NewTextHandler(&logs, nil))},
			flagset.Flags,
		)
		for _, warning := range []string{"INSECURE: HTTP", "INSECURE: gossip"} {
			if got := strings.Contains(logs.String(), warning); got != want {
				t.Errorf("%s: logged %q: got %t, want %t", addr, warning, got, want)
			}
		}
	}
}
