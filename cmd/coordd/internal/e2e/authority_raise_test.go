package e2e

import (
	"encoding/json"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/tokens"
)

// startSingle starts a one-member cluster that has its own address in --join, and waits until it
// serves.
func startSingle(t *testing.T) *cluster {
	t.Helper()
	s := newCluster(t, clusterConfig{size: 1, electionTimeout: testElection, waitTimeout: 20 * time.Second})
	s.flags = []string{"--join", s.all()}
	s.start(0)
	s.waitHealthy("bootstrap")
	return s
}

// grant acquires and releases a lease, and returns its token.
func (s *cluster) grant(name string) tokens.Token {
	s.t.Helper()
	var g struct {
		Token   tokens.Token `json:"token"`
		Session string       `json:"session"`
	}
	got := s.command("lease", "acquire", name, "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &g); got.code != 0 || err != nil {
		s.t.Fatalf("got %+v (%v), want a lease", got, err)
	}
	got = s.command("lease", "release", name, "--token", g.Token.String(), "--session", g.Session)
	if got.code != 0 {
		s.t.Fatalf("release: got %+v", got)
	}
	return g.Token
}

func TestRaiseEpochRaisesTokens(t *testing.T) {
	integration(t, light)
	s := startSingle(t)
	raise := []string{"authority", "raise-epoch", "--data-dir", s.data(0)}
	for _, to := range []string{"0", "1048576"} {
		wantFailure(t, command(t, append(raise, "--to", to)...), cli.ExitUsage, "--to "+to, "1 to 1048575")
	}
	wantFailure(t, command(t, raise...), cli.ExitUsage, "--to (or COORDD_TO) is required")
	wantFailure(t, command(t, "authority", "raise-epoch", "--to", "9", "--data-dir", t.TempDir(), "--timeout", "1s"),
		cli.ExitUnavailable, "check --data-dir and that the member is running")

	var view admincmd.RaisedView
	got := command(t, append(raise, "--to", "700", "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil ||
		view != (admincmd.RaisedView{Epoch: 700, Before: 1, Next: tokens.New(700, 1)}) {
		t.Errorf("got %+v (%v), want epoch 700 after 1", got, err)
	}
	if got := command(t, append(raise, "--to", "700")...); got.code != 0 ||
		got.stdout != "nothing to do: the epoch is already 700; the next token is at least 3006477107201\n" {
		t.Errorf("got %+v, want no change", got)
	}
	if got := s.grant("x"); got != tokens.New(700, 1) {
		t.Errorf("got token %v, want the first of epoch 700", got)
	}
	if got := command(t, append(raise, "--to", "701")...); got.code != 0 ||
		got.stdout != "epoch raised to 701 (was 700); the next token is at least 3010772074497\n" {
		t.Errorf("got %+v, want epoch 701", got)
	}
}
