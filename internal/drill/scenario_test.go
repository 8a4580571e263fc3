package drill

import (
	"testing"
	"time"
)

func TestScenarios(t *testing.T) {
	seen := map[string]bool{}
	for _, s := range Scenarios() {
		if s.Name == "" || s.Description == "" || s.Expected == "" || s.Limit == "" {
			t.Errorf("%+v: something is not told", s)
		}
		if seen[s.Name] {
			t.Errorf("two drills are called %s", s.Name)
		}
		seen[s.Name] = true
		if found, ok := find(s.Name); !ok || found.Name != s.Name || found.play == nil {
			t.Errorf("%s is not found", s.Name)
		}
		if _, ok := s.NotGuaranteed[Tokens]; ok {
			t.Errorf("%s does not promise I3, which rests on nothing that a drill breaks", s.Name)
		}
	}
}

// The bound of a takeover is as docs/design/protocol.md reckons it.
func TestTakeoverBound(t *testing.T) {
	// (2 s + 9 s)·1.01 + 0.2 s + 2 s
	if got, want := ownTimes(LongTTL).takeoverBound(), 13310*time.Millisecond; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

// A staging cluster with the times of a drill's own is drilled with the same TTLs; one with
// the default times with TTLs that live through a takeover.
func TestTimesOf(t *testing.T) {
	if got, want := timesOf(ElectionTimeout, AuthorityLease, RebootstrapAfter, MinGracePeriod), ownTimes(LongTTL); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	got := timesOf(time.Second, 10*time.Second, 30*time.Second, time.Minute)
	if got.worker != 8*time.Second || got.keeper != 33*time.Second || got.ceiling != time.Minute || got.recover() <= got.takeoverBound()+got.reform {
		t.Errorf("got %+v, and that it recovers within %v", got, got.recover())
	}
}
