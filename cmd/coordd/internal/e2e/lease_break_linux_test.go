package e2e

import (
	"testing"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestBreakNowNeedsConfirmation(t *testing.T) {
	integration(t, light)
	for _, c := range []struct {
		typed, wantText string
		code            int
	}{
		{"nightlx\n", "the name did not match", cli.ExitUsage},
		{"\x04", "the name did not match", cli.ExitUsage}, // Ctrl-D
		{"nightly\n", "check --data-dir and that the member is running", cli.ExitUnavailable},
	} {
		p := startOnPTY(t, binary(t),
			"lease", "break", "nightly", "--token", "4294967297", "--now", "--data-dir", t.TempDir())
		p.waitOutput("only stores that check fencing tokens are protected")
		p.waitOutput("Type the lease's name to free it now: ")
		p.send(c.typed)
		if got := p.wait().ExitStatus(); got != c.code {
			t.Errorf("typed %q: got code %d, want %d", c.typed, got, c.code)
		}
		p.waitOutput(c.wantText)
	}
}
