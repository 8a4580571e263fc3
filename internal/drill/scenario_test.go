package drill

import (
	"testing"
	"time"
)

func TestScenariosAreCompleteAndUnique(t *testing.T) {
	seen := map[string]bool{}
	for _, s := range Scenarios() {
		if s.Name == "" || s.Description == "" || s.Expected == "" || s.Limit == "" {
			t.Errorf("%+v has an empty field", s)
		}
		if seen[s.Name] {
			t.Errorf("duplicate drill name %s", s.Name)
		}
		seen[s.Name] = true
		if found, ok := find(s.Name); !ok || found.Name != s.Name || found.run == nil {
			t.Errorf("cannot find drill %s", s.Name)
		}
		if _, ok := s.NotGuaranteed[Tokens]; ok {
			t.Errorf("%s waives token order, which must hold under every fault", s.Name)
		}
	}
}

// See docs/design/protocol.md for the formula.
func TestTakeoverLimitFollowsTimings(t *testing.T) {
	// (2 s + 9 s)·1.01 + 0.2 s + 2 s
	if got, want := localTimings(longTTL).takeoverTime(), 13310*time.Millisecond; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	for want, times := range map[string]timings{
		"13.3s": localTimings(longTTL),
		"73.7s": stagingTimings(time.Second, 10*time.Second, 30*time.Second, time.Minute),
	} {
		if got := Summarize([]Result{{Scenario: "quorum-lost", times: times}}).Limit; got != want {
			t.Errorf("got limit %q in the summary, want %q", got, want)
		}
	}
}

// With the default timings, the TTLs must be long enough to survive a takeover.
func TestStagingTTLsScaleWithTimeouts(t *testing.T) {
	if got, want := stagingTimings(electionTimeout, authorityLease, rebootstrapAfter, MinGracePeriod), localTimings(longTTL); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	got := stagingTimings(time.Second, 10*time.Second, 30*time.Second, time.Minute)
	if got.worker != 8*time.Second || got.longJob != 33*time.Second || got.ceiling != time.Minute || got.recoveryTimeout() <= got.takeoverTime()+got.rebootstrap {
		t.Errorf("got %+v with recovery timeout %v", got, got.recoveryTimeout())
	}
}
