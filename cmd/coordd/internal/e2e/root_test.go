package e2e

import (
	"encoding/json"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/app"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/version"
)

// Safety overrides are the exception, as are flags whose variable means something else.
func TestEveryFlagHasEnv(t *testing.T) {
	for _, cmd := range cli.Subcommands(app.NewRoot()) {
		if cmd.Hidden {
			continue
		}
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			name := cli.EnvName(f.Name)
			if slices.Contains([]string{"yes", "now", "force", "holders-stopped"}, f.Name) ||
				strings.HasPrefix(cmd.CommandPath(), "coordd job ") && f.Annotations[cli.NoEnvAnnotation] != nil ||
				f.Name == "arbiter" && cmd.Name() == "dev" ||
				f.Name == "cluster-id" && cmd.CommandPath() == "coordd arbiter recover" {
				if len(f.Annotations[flagset.EnvAnnotation]) > 0 || strings.Contains(f.Usage, name) {
					t.Errorf("%s --%s: got %v and %q, want no variable",
						cmd.CommandPath(), f.Name, f.Annotations, f.Usage)
				}
				return
			}
			if got := f.Annotations[flagset.EnvAnnotation]; len(got) != 1 || got[0] != name {
				t.Errorf("%s --%s: got %v, want %s", cmd.CommandPath(), f.Name, got, name)
			}
			if regular := "COORDD_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_")); name != regular &&
				!strings.Contains(f.Usage, "["+name+"]") {
				t.Errorf("%s --%s: its help %q does not say %s", cmd.CommandPath(), f.Name, f.Usage, name)
			}
		})
	}
}

func TestEveryCommandHasAnExample(t *testing.T) {
	root := app.NewRoot()
	for _, cmd := range append([]*cobra.Command{root}, cli.Subcommands(root)...) {
		if !cmd.Hidden && (cmd.Example == "" || cmd.Long == "") {
			t.Errorf("%s has no example or no description", cmd.CommandPath())
		}
	}
}

func TestUsageErrors(t *testing.T) {
	for _, c := range []struct {
		name string
		env  [2]string
		args string
		want []string
	}{
		{
			name: "unknown command", args: "stats", want: []string{
				`unknown command "stats"`, "did you mean status?", "coordd --help",
			},
		},
		{
			name: "unknown flag", args: "status --adr x",
			want: []string{"unknown flag: --adr", "did you mean --addr?", "coordd status --help"},
		},
		{
			name: "unknown flag without a suggestion", args: "status --zzzzzzzz",
			want: []string{"unknown flag: --zzzzzzzz ("},
		},
		{name: "unknown short flag", args: "status -z", want: []string{"unknown shorthand flag: 'z'"}},
		{
			name: "bad duration", args: "status --timeout soon",
			want: []string{`invalid --timeout "soon": want a duration such as 500ms, 15s or 2m (see`},
		},
		{
			name: "duration without a unit", args: "run --ttl 5 job true",
			want: []string{`invalid --ttl "5": want a duration such as`},
		},
		{
			name: "not a number", args: "run --held-exit x job true",
			want: []string{`invalid --held-exit "x": want an integer`},
		},
		{
			name: "number too large", args: "serve --max-waiters 99999999999999999999",
			want: []string{"number is out of range"},
		},
		{name: "negative number", args: "serve --first-epoch -1", want: []string{"want a non-negative integer"}},
		{
			name: "not a boolean", env: [2]string{"COORDD_QUIET", "maybe"}, args: "run job true",
			want: []string{`COORDD_QUIET="maybe": want true or false`},
		},
		{name: "zero duration", args: "status --timeout 0s", want: []string{"--timeout"}},
		{
			name: "bad address", args: "status --addr 127.0.0.1",
			want: []string{"--addr", "host:port", "a port from 1 to 65535"},
		},
		{
			name: "bad address among others", args: "status --addr a:1,b:0",
			want: []string{`invalid --addr "a:1,b:0": "b:0": want host:port`},
		},
		{name: "bad output", args: "status -o xml", want: []string{"text or json"}},
		{
			name: "too many arguments", args: "status a b",
			want: []string{`unexpected arguments ["a" "b"]; usage: coordd status [NAME]`},
		},
		{name: "too few arguments", args: "member remove", want: []string{"missing argument; usage: coordd member remove NAME"}},
		{
			name: "unknown help topic", args: "help stats",
			want: []string{`unknown command "stats"`, "did you mean status?"},
		},
		{
			name: "unexpected argument", args: "version now",
			want: []string{`unexpected arguments ["now"]; usage: coordd version`},
		},
		{name: "init without stores", args: "arbiter init", want: []string{"no stores", "--arbiter"}},
		{
			name: "argument with a secret", args: "arbiter init password=x",
			want: []string{"unexpected arguments; usage: coordd arbiter init"},
		},
		{
			name: "half of a URL", args: "serve --arbiter postgres://u:a b@h/db",
			want: []string{"unexpected arguments; usage: coordd serve"},
		},
		{name: "command with a secret", args: "arbiter password=x", want: []string{"unknown command (see"}},
		{name: "bad lease name", args: "status @eu/", want: []string{`invalid name "@eu/"`}},
		{
			name: "bad environment", env: [2]string{"COORDD_TIMEOUT", "soon"}, args: "status",
			want: []string{`COORDD_TIMEOUT="soon"`},
		},
		{
			name: "bad address in the environment", env: [2]string{"COORDD_ADDR", "nowhere"}, args: "status",
			want: []string{"COORDD_ADDR", "host:port"},
		},
		{
			name: "out of range in the environment", env: [2]string{"COORDD_TTL", "1s"}, args: "run job true",
			want: []string{"invalid --ttl 1s: want from 3s", "(--ttl is from COORDD_TTL)"},
		},
		{
			name: "incomplete TLS in the environment", env: [2]string{"COORDD_CERT", "c.pem"}, args: "status",
			want: []string{"(--cert is from COORDD_CERT)"},
		},
		{
			name: "incomplete TLS", args: "status --cert c.pem",
			want: []string{"--cert, --key and --ca must be used together"},
		},
		{
			name: "certificate missing", args: "status --cert /nowhere/c --key /nowhere/k --ca /nowhere/a",
			want: []string{"/nowhere/"},
		},
		{
			name: "certificate without a lifetime", args: "cert client a --days 0",
			want: []string{"invalid --days 0: want 1 to"},
		},
		{name: "certificate for a bad host", args: "cert member n1 --host a,b:1", want: []string{`invalid host "b:1"`}},
		{
			name: "serve without a name", args: "serve",
			want: []string{"--name (or COORDD_NAME)", "--data-dir (or COORDD_DATA_DIR)"},
		},
		{
			name: "serve with a zero", args: "serve --name n1 --data-dir d --first-epoch 0",
			want: []string{"--first-epoch 0: want more than 0"},
		},
		{
			name: "serve without an election timeout", args: "serve --name n1 --data-dir d --election-timeout 0",
			want: []string{"want more than 0 (the default is 1s)"},
		},
		{
			name: "serve on all interfaces", args: "serve --name n1 --data-dir d --insecure --listen :7420",
			want: []string{"--advertise (or COORDD_ADVERTISE) is required"},
		},
		{
			name: "serve plaintext publicly", args: "serve --name n1 --data-dir d --listen 0.0.0.0:0",
			want: []string{"0.0.0.0:0", "--cert, --key and --ca", "--insecure"},
		},
		{
			name: "serve with a wrong log level", args: "serve --log-level loud",
			want: []string{"debug or info or warn or error"},
		},
		{
			name: "serve in memory without an arbiter", args: "serve --name n1 --memory",
			want: []string{"--memory requires --arbiter", "use --data-dir"},
		},
		{
			name: "serve in memory and on disk", args: "serve --name n1 --memory --data-dir d --arbiter dynamodb://t",
			want: []string{"--memory and --data-dir are mutually exclusive"},
		},
		{
			name: "serve with bootstrap and an arbiter", args: "serve --name n1 --bootstrap --arbiter dynamodb://t",
			want: []string{"--bootstrap and --arbiter are mutually exclusive", "remove --bootstrap"},
		},
		{
			name: "serve with a first epoch and an arbiter",
			args: "serve --name n1 --first-epoch 7 --arbiter dynamodb://t",
			want: []string{"--first-epoch and --arbiter are mutually exclusive", "coordd arbiter adopt"},
		},
		{
			name: "serve with an ID and no arbiter", args: "serve --name n1 --data-dir d",
			env:  [2]string{"COORDD_ARBITER_ID", "any"},
			want: []string{`--arbiter-id is set without --arbiter`, `is from COORDD_ARBITER_ID`},
		},
		{
			name: "serve with an arbiter and no ID", args: "serve --name n1 --arbiter dynamodb://coordd?region=r",
			want: []string{`--arbiter-id (or COORDD_ARBITER_ID) is required`, `coordd arbiter init`},
		},
		{
			name: "serve with an arbiter in memory", args: "serve --name n1 --arbiter memory",
			want: []string{`want dynamodb://TABLE`},
		},
		{
			name: "serve with a bad endpoint",
			args: "serve --name n1 --arbiter dynamodb://coordd?region=r&endpoint=nowhere",
			want: []string{`invalid endpoint`, `want a URL`},
		},
		{
			name: "serve with a short rebootstrap delay", args: "serve --name n1 --data-dir d --rebootstrap-after 1ms",
			want: []string{`invalid --rebootstrap-after "1ms": want 1s to 1h`},
		},
		{
			name: "dev in a real cluster", args: "dev --arbiter dynamodb://coordd",
			want: []string{`want memory or none`},
		},
		{
			name: "failover without a target", args: "authority failover --data-dir d",
			want: []string{"--to (or COORDD_TO) is required: pass fallback", "or raft"},
		},
		{
			name: "forced failover to fallback", args: "authority failover --to fallback --force --data-dir d",
			want: []string{"--force requires --to raft"},
		},
		{
			name: "failover to an unknown target", args: "authority failover --to etcd --data-dir d",
			want: []string{`invalid --to "etcd": want fallback or raft`},
		},
		{
			name: "takeover without force", args: "authority takeover --data-dir d",
			want: []string{"--force is required", "coordd arbiter show"},
		},
		{
			name: "renew with a TTL out of range",
			args: "lease renew a --session 0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f --token 1 --reclaim 1ms",
			want: []string{"1ms"},
		},
		{name: "dev with too high a port", args: "dev --listen 127.0.0.1:65530", want: []string{"--listen"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.env[0] != "" {
				t.Setenv(c.env[0], c.env[1])
			}
			got := inProcess(t, strings.Fields(c.args)...)
			if got.code != cli.ExitUsage {
				t.Errorf("got code %d, want %d", got.code, cli.ExitUsage)
			}
			for _, want := range c.want {
				if !strings.Contains(got.stderr, want) {
					t.Errorf("got %q, want it to contain %q", got.stderr, want)
				}
			}
			if !strings.HasPrefix(got.stderr, "coordd: ") || strings.Count(got.stderr, "\n") != 1 {
				t.Errorf("got %q, want one line", got.stderr)
			}
			if got.stdout != "" {
				t.Errorf("got %q on stdout, want nothing", got.stdout)
			}
		})
	}
}

func TestRootHelpFitsOneScreen(t *testing.T) {
	for _, args := range [][]string{{}, {"help"}, {"--help"}} {
		got := inProcess(t, args...)
		if lines := strings.Count(got.stdout, "\n"); got.code != 0 || lines > 43 {
			t.Errorf("coordd %v: got code %d and %d lines, want 0 and at most 43", args, got.code, lines)
		}
		for _, cmd := range app.NewRoot().Commands() {
			if !strings.Contains(got.stdout, " "+cmd.Name()) {
				t.Errorf("coordd %v does not list %s", args, cmd.Name())
			}
		}
	}
}

func TestHelpFitsIn100Columns(t *testing.T) {
	root := app.NewRoot()
	for _, cmd := range append(cli.Subcommands(root), root) {
		help := inProcess(t, append(strings.Fields(cmd.CommandPath())[1:], "--help")...).stdout
		for line := range strings.SplitSeq(help, "\n") {
			if len(line) > 100 {
				t.Errorf("%s: line too long: %q", cmd.CommandPath(), line)
			}
		}
	}
}

func TestHelpShowsTopicsAndFlags(t *testing.T) {
	for topic, want := range map[string]string{
		"exit-codes":  "75  another client holds the lease",
		"environment": "COORDD_ELECTION_TIMEOUT",
		"serve":       "\nSecurity:\n      --policy file",
		"run":         "./import.sh\n\nCommon flags:\n      --config file",
	} {
		if got := inProcess(t, "help", topic); got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("coordd help %s: got %+v, want %q", topic, got, want)
		}
	}
	if got := inProcess(t, "help", "status"); got.code != 0 || got.stdout != inProcess(t, "status", "--help").stdout {
		t.Errorf("coordd help status: got code %d and %q, want the same as --help", got.code, got.stdout)
	}
	got := inProcess(t, "status", "--help")
	for _, want := range []string{"--addr", "(default 127.0.0.1:7420)", "(default 15s)", "Examples:", "text|json"} {
		if got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("got code %d and %q, want it to contain %s", got.code, got.stdout, want)
		}
	}
}

func TestVersion(t *testing.T) {
	if got := inProcess(t, "version"); got.code != 0 ||
		!strings.HasPrefix(got.stdout, "coordd    "+version.Release+"\n") ||
		!strings.Contains(got.stdout, "feature levels 1 to") {
		t.Errorf("got %d and %q, want 0 and the release", got.code, got.stdout)
	}
	if got := inProcess(t, "--version"); got.code != 0 || !strings.HasPrefix(got.stdout, "coordd "+version.Release) {
		t.Errorf("got %d and %q, want 0 and the release", got.code, got.stdout)
	}
	var view app.VersionView
	got := inProcess(t, "version", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil ||
		view.Release != version.Release ||
		view.MinLevel == 0 || view.MaxLevel < view.MinLevel {
		t.Errorf("got %d, %q (%v), want 0 and the release as JSON", got.code, got.stdout, err)
	}
}

func TestOutputWriteErrorFails(t *testing.T) {
	for _, format := range []string{"text", "json"} {
		var stderr strings.Builder
		code := cli.Execute(t.Context(), app.NewRoot(), []string{"version", "-o", format}, nil, fullDisk{}, &stderr)
		if code != cli.ExitInternal || !strings.Contains(stderr.String(), "no space left") {
			t.Errorf("%s: got code %d and %q, want %d and the cause", format, code, stderr.String(), cli.ExitInternal)
		}
	}
}

// fullDisk is a writer that fails with ENOSPC.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, syscall.ENOSPC }

func TestOutputFromEnvironment(t *testing.T) {
	t.Setenv("COORDD_OUTPUT", "json")
	if got := inProcess(t, "version"); got.code != 0 || !strings.HasPrefix(got.stdout, "{") {
		t.Errorf("got %d and %q, want JSON", got.code, got.stdout)
	}
}
