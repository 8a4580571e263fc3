package e2e

import (
	"strings"
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestLeaseUsage(t *testing.T) {
	const session, token = "01000000000000000000000000000000", "4294967297"
	for _, c := range []struct{ args, want string }{
		{"lease aquire", "did you mean acquire?"},
		{"lease acquire", "missing argument; usage: coordd lease acquire NAME"},
		{"lease acquire @eu", `invalid name "@eu"`},
		{"lease renew @eu", `invalid name "@eu"`},
		{"lease acquire job --ttl 500ms", `invalid ttl "500ms": want from 1s to 5m0s`},
		{"lease acquire job --attempt " + session, "--session (or COORDD_SESSION) is required"},
		{"lease acquire job --session 12", `invalid --session "12": want 32 hexadecimal digits`},
		{"lease acquire job --attributes " + strings.Repeat("x", 513), "at most 512 bytes"},
		{"lease acquire job --label " + strings.Repeat("x", 129), "invalid owner label"},
		{"lease acquire job -o xml", "want text or json or shell"},
		{"lease renew job --token " + token, "--session (or COORDD_SESSION) is required"},
		{"lease release job --session " + session, "--token (or COORDD_FENCING_TOKEN) is required"},
		{"lease renew job --session " + session + " --token 0", `invalid --token "0": want a decimal number from 1 to`},
		{"lease renew job -o shell", "want text or json"},
		{"lease transfer job --session " + session + " --token " + token, "--to (or COORDD_TO) is required"},
		{"lease get", "missing argument; usage: coordd lease get NAME"},
		{"lease list --limit -1", "invalid --limit -1"},
		{"lease watch --from 12", `invalid --from "12": want EPOCH/REVISION`},
		{"lease watch --from 1/2 --list", "--list and --from are mutually exclusive"},
		{
			"lease renew job --token 1 --reclaim 1m --session " + session,
			"--proof (or COORDD_PROOF) is required with --reclaim",
		},
		{"checkpoint put job --token 1", "--proof (or COORDD_PROOF) is required"},
		{"lease break job", "--token (or COORDD_FENCING_TOKEN) is required: coordd lease get job shows it"},
		{"lease break job --token " + token, "--data-dir (or COORDD_DATA_DIR) is required"},
		{"lease break job --token " + token + " --now --data-dir x", "pass --yes"},
	} {
		got := inProcess(t, strings.Fields(c.args)...)
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, c.want) ||
			strings.Count(got.stderr, "\n") != 1 || got.stdout != "" {
			t.Errorf("%s: got %+v, want code %d and one line with %q", c.args, got, cli.ExitUsage, c.want)
		}
	}
	if got := inProcess(t, "lease"); got.code != 0 || !strings.Contains(got.stdout, "transfer ") {
		t.Errorf("got %+v, want the help", got)
	}
}

func TestTokenFromEnvironment(t *testing.T) {
	t.Setenv("COORDD_FENCING_TOKEN", "0x1")
	t.Setenv("COORDD_SESSION", "01000000000000000000000000000000")
	wantFailure(t, inProcess(t, "lease", "renew", "job"), cli.ExitUsage,
		`COORDD_FENCING_TOKEN="0x1": want a decimal number`)
	t.Setenv("COORDD_FENCING_TOKEN", "4294967297")
	wantFailure(t, inProcess(t, "lease", "renew", "job", "--addr", nowhere, "--timeout", "100ms"), cli.ExitUnavailable,
		nowhere, "gave up after 100ms (--timeout)")
}
