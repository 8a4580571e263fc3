package e2e

import (
	"testing"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// tickingClock advances by one on each read.
type tickingClock struct{ now clock.Instant }

func (c *tickingClock) Now() clock.Instant {
	c.now++
	return c.now
}

func firstToken(epoch uint32) tokens.Token { return tokens.Token(uint64(epoch)<<32 + 1) }

// A late response to a retry is not a violation.
func TestStaleEpochGrantsAreDetected(t *testing.T) {
	type copied struct {
		attempt byte
		epoch   uint32 // of the response, or 0 if it was lost
	}
	for name, c := range map[string]struct {
		copies []copied
		want   int
	}{
		"in order":               {[]copied{{1, 2}, {2, 2}, {3, 3}, {4, 3}}, 0},
		"retry":                  {[]copied{{1, 0}, {2, 3}, {1, 2}}, 0},
		"new attempt":            {[]copied{{1, 2}, {2, 3}, {3, 2}}, 1},
		"retry of a new attempt": {[]copied{{2, 3}, {3, 0}, {3, 2}}, 1},
	} {
		r := history.NewRecorder(&tickingClock{})
		for _, one := range c.copies {
			end := r.Begin(history.Event{Kind: history.Acquire, Name: "x", Attempt: leases.ID{one.attempt}})
			if one.epoch == 0 {
				end(history.Unknown, 0, leases.ErrUnknownOutcome)
			} else {
				end(history.Done, firstToken(one.epoch), nil)
			}
		}
		if got := staleEpochGrants(r.History()); len(got) != c.want {
			t.Errorf("%s: got %v, want %d", name, got, c.want)
		}
	}
}

func TestFencedStoreDetectsStaleAndSharedTokens(t *testing.T) {
	g := fencedStore{fences: map[string]tokens.Token{}, users: map[tokens.Token]string{}}
	for _, w := range []struct {
		by    string
		token tokens.Token
		want  bool
	}{{"a", 5, true}, {"a", 5, true}, {"b", 7, true}, {"a", 5, false}, {"b", 7, true}} {
		if got := g.write(w.by, "x", w.token); got != w.want {
			t.Errorf("%s under %v: got %v, want %v", w.by, w.token, got, w.want)
		}
	}
	if g.rejected != 1 || len(g.violations) != 0 {
		t.Errorf("got %d rejections and violations %q, want one and none", g.rejected, g.violations)
	}
	if g.write("c", "x", 7); len(g.violations) != 1 {
		t.Errorf("got %q, want a violation for token 7", g.violations)
	}
}
