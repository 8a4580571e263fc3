package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestFenceCheckUsage(t *testing.T) {
	for _, tt := range []struct {
		args     []string
		wantText string
	}{
		{nil, "missing argument; usage: coordd fence check NAME TOKEN"},
		{[]string{"a"}, "usage: coordd fence check NAME TOKEN"},
		{[]string{"a", "1", "2"}, "usage: coordd fence check NAME TOKEN"},
		{[]string{"@a/", "1"}, `invalid name "@a/"`},
		{[]string{"", "1"}, `invalid name ""`},
		{[]string{"a\n", "1"}, "invalid name"},
		{[]string{strings.Repeat("n", leases.MaxName+1), "1"}, "1 to 512 bytes"},
		{[]string{"a", ""}, `invalid fencing token ""`},
		{[]string{"a", "0"}, `invalid fencing token "0": want a decimal number from 1 to 9007199254740991`},
		{[]string{"a", "01"}, "invalid fencing token"},
		{[]string{"a", "+1"}, "invalid fencing token"},
		{[]string{"a", "1.0"}, "invalid fencing token"},
		{[]string{"a", "0x1"}, "invalid fencing token"},
		{[]string{"a", " 1"}, "invalid fencing token"},
		{[]string{"a", "9007199254740992"}, "invalid fencing token"},
		{[]string{"a", strings.Repeat("9", 10_000)}, "invalid fencing token"},
		{[]string{"a", "one"}, "invalid fencing token"},
		{[]string{"a", "1", "--timeout", "0s"}, "--timeout"},
		{[]string{"a", "1", "-o", "xml"}, "text or json"},
	} {
		got := inProcess(t, append(append([]string{"fence", "check"}, tt.args...), "--addr", nowhere)...)
		if got.code != cli.ExitUsage || !strings.Contains(got.stderr, tt.wantText) || got.stdout != "" ||
			len(got.stderr) > 1000 {
			t.Errorf("%.100q: got %+v, want code %d containing %q", tt.args, got, cli.ExitUsage, tt.wantText)
		}
	}
}

// The checks go through a follower, across a release, a leader change and a loss of quorum.
func TestFenceCheckTracksTokenState(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	leader, _ := s.waitLeader("a member leads")
	follower, third := (leader+1)%3, (leader+2)%3
	check := func(code int, token, wantText string, more ...string) {
		t.Helper()
		args := append([]string{"fence", "check", "guarded", token, "--addr", s.addrs[follower]}, more...)
		got := command(t, args...)
		if logs := got.stdout + got.stderr; got.code != code || !strings.Contains(logs, wantText) {
			t.Errorf("fence check %s: got %+v, want code %d, and %q", token, got, code, wantText)
		}
		if (got.stdout == "") != (code == cli.ExitUnavailable) || (got.stderr == "") == (code == cli.ExitUnavailable) {
			t.Errorf("fence check %s: got %+v, want a response on stdout, or an error on stderr", token, got)
		}
	}
	check(cli.ExitLost, "1", "is not held: it has ended or was never issued")
	first := leaseJSON[leasecmd.AcquiredView](s, "acquire", "guarded", "--ttl", "5m")
	check(0, first.Token.String(), "is current")
	check(cli.ExitNeverIssued, (first.Token + 1).String(),
		"was never issued by this cluster; the newest known is "+first.Token.String())
	check(cli.ExitNeverIssued, tokens.Max.String(), `"token_state": "never"`, "-o", "json")
	if got := s.lease(append([]string{"release"}, holderArgs(first)...)...); got.code != 0 {
		t.Fatalf("release: got %+v", got)
	}
	check(cli.ExitLost, first.Token.String(), "has ended (released)")
	second := leaseJSON[leasecmd.AcquiredView](s, "acquire", "guarded", "--ttl", "5m")
	check(cli.ExitLost, first.Token.String(), "is superseded (released); the newest known is "+second.Token.String())

	s.kill(leader)
	check(0, second.Token.String(), "is current", "--timeout", "30s")
	check(cli.ExitLost, first.Token.String(), `"newest": "`+second.Token.String()+`"`, "-o", "json", "--timeout", "30s")

	s.kill(third)
	startTime := time.Now()
	check(cli.ExitUnavailable, second.Token.String(), "gave up after 2s (--timeout)", "--timeout", "2s")
	check(cli.ExitUnavailable, tokens.Max.String(), "gave up after 1s (--timeout)", "--timeout", "1s")
	if d := time.Since(startTime); d > 15*time.Second {
		t.Errorf("without a quorum two checks took %v, want about 3 s", d)
	}
}

func TestFenceSchema(t *testing.T) {
	for dialect, want := range map[string]string{
		"postgresql": "FUNCTION coordd_guard(", "mysql": "ENGINE=InnoDB;\n", "sqlite": "STRICT;\n",
	} {
		if got := inProcess(t, "fence", "schema", dialect); got.code != 0 || !strings.Contains(got.stdout, want) {
			t.Errorf("%s: got %+v, want a script with %q", dialect, got, want)
		}
	}

	if got := inProcess(t, "fence", "schema", "oracle"); got.code != cli.ExitUsage || got.stdout != "" {
		t.Errorf("unknown dialect: got %+v, want a usage error", got)
	}
}
