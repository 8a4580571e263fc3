package main

import (
	"bytes"
	"encoding/json"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestFenceCheckOutput(t *testing.T) {
	const token, newer = tokens.Token(1<<32 + 7), tokens.Token(1<<32 + 9)
	for _, tt := range []struct {
		check      leases.CheckResult
		text, json string
	}{
		{
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token},
			`token 4294967303 of lease "a b" is current`,
			`{"name":"a b","token":"4294967303","token_state":"held","newest":"4294967303"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenHeld, Newest: token, Broken: true},
			`token 4294967303 of lease "a b" is current, but an operator broke the lease and it cannot be renewed`,
			`{"name":"a b","token":"4294967303","token_state":"held","newest":"4294967303","broken":true}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: newer, Reason: leases.ReasonTransferred},
			`token 4294967303 of lease "a b" is superseded (transferred); the newest known is 4294967305`,
			`{"name":"a b","token":"4294967303","token_state":"superseded","newest":"4294967305","reason":"transferred"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenSuperseded, Newest: newer},
			`token 4294967303 of lease "a b" is superseded; the newest known is 4294967305`,
			`{"name":"a b","token":"4294967303","token_state":"superseded","newest":"4294967305"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: token, Reason: leases.ReasonExpired},
			`token 4294967303 of lease "a b" has ended (expired)`,
			`{"name":"a b","token":"4294967303","token_state":"ended","newest":"4294967303","reason":"expired"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded},
			`token 4294967303 of lease "a b" is not held: it has ended or was never issued`,
			`{"name":"a b","token":"4294967303","token_state":"ended"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenEnded, Newest: 5},
			`token 4294967303 of lease "a b" is not held: it has ended or was never issued; the newest known is 5`,
			`{"name":"a b","token":"4294967303","token_state":"ended","newest":"5"}`,
		},
		{
			leases.CheckResult{TokenState: leases.TokenNeverIssued},
			`token 4294967303 of lease "a b" was never issued by this cluster`,
			`{"name":"a b","token":"4294967303","token_state":"never"}`,
		},
	} {
		tt.check.Name, tt.check.Token = "a b", token
		var text, indented, compact bytes.Buffer
		view := viewCheck(tt.check)
		view.writeText(&text)
		if got := strings.TrimSuffix(text.String(), "\n"); got != tt.text {
			t.Errorf("%+v: got the text\n%s, want\n%s", tt.check, got, tt.text)
		}
		if err := json.NewEncoder(&indented).Encode(view); err != nil {
			t.Fatal(err)
		}
		if err := json.Compact(&compact, indented.Bytes()); err != nil || compact.String() != tt.json {
			t.Errorf("%+v: got the JSON\n%s (%v), want\n%s", tt.check, &compact, err, tt.json)
		}
	}
}

func TestFenceCheckUsage(t *testing.T) {
	for _, tt := range []struct {
		args     []string
		wantText string
	}{
		{nil, "missing argument; usage: coordd fence check NAME TOKEN"},
		{[]string{"a"}, "usage: coordd fence check NAME TOKEN"},
		{[]string{"a", "1", "2"}, "usage: coordd fence check NAME TOKEN"},
		{[]string{"@a", "1"}, `invalid name "@a"`},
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
		if got.code != exitUsage || !strings.Contains(got.stderr, tt.wantText) || got.stdout != "" || len(got.stderr) > 1000 {
			t.Errorf("%.100q: got %+v, want code %d containing %q", tt.args, got, exitUsage, tt.wantText)
		}
	}
}

// The checks go through a follower, across a release, a leader change and a loss of quorum.
func TestFenceCheckTracksTokenState(t *testing.T) {
	s, leader := startCluster(t)
	follower, third := (leader+1)%3, (leader+2)%3
	check := func(code int, token, wantText string, more ...string) {
		t.Helper()
		args := append([]string{"fence", "check", "guarded", token, "--addr", s.addrs[follower]}, more...)
		got := command(t, args...)
		if logs := got.stdout + got.stderr; got.code != code || !strings.Contains(logs, wantText) {
			t.Errorf("fence check %s: got %+v, want code %d, and %q", token, got, code, wantText)
		}
		if (got.stdout == "") != (code == exitUnavailable) || (got.stderr == "") == (code == exitUnavailable) {
			t.Errorf("fence check %s: got %+v, want a response on stdout, or an error on stderr", token, got)
		}
	}
	check(exitLost, "1", "is not held: it has ended or was never issued")
	first := leaseJSON[acquiredView](s, "acquire", "guarded", "--ttl", "5m")
	check(0, first.Token.String(), "is current")
	check(exitNeverIssued, (first.Token + 1).String(), "was never issued by this cluster; the newest known is "+first.Token.String())
	check(exitNeverIssued, tokens.Max.String(), `"token_state": "never"`, "-o", "json")
	if got := s.lease(append([]string{"release"}, holderArgs(first)...)...); got.code != 0 {
		t.Fatalf("release: got %+v", got)
	}
	check(exitLost, first.Token.String(), "has ended (released)")
	second := leaseJSON[acquiredView](s, "acquire", "guarded", "--ttl", "5m")
	check(exitLost, first.Token.String(), "is superseded (released); the newest known is "+second.Token.String())

	s.members[leader].signal(syscall.SIGKILL)
	s.members[leader].wait(5 * time.Second)
	check(0, second.Token.String(), "is current", "--timeout", "30s")
	check(exitLost, first.Token.String(), `"newest": "`+second.Token.String()+`"`, "-o", "json", "--timeout", "30s")

	s.members[third].signal(syscall.SIGKILL)
	s.members[third].wait(5 * time.Second)
	startTime := time.Now()
	check(exitUnavailable, second.Token.String(), "gave up after 2s (--timeout)", "--timeout", "2s")
	check(exitUnavailable, tokens.Max.String(), "gave up after 1s (--timeout)", "--timeout", "1s")
	if d := time.Since(startTime); d > 15*time.Second {
		t.Errorf("without a quorum two checks took %v, want about 3 s", d)
	}
}
