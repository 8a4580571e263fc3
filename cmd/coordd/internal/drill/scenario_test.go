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

func TestTakeoverLimitFollowsTimings(t *testing.T) {
	uneven := newTimings(time.Second, 10*time.Second, 30*time.Second, time.Minute)
	uneven.unevenSites = true
	for want, times := range map[string]timings{"5.5s": productionTimings, "74.7s": uneven} {
		if got := Summarize([]Result{{Scenario: "quorum-lost", times: times}}).Limit; got != want {
			t.Errorf("got limit %q in the summary, want %q", got, want)
		}
		if got := times.recoveryTimeout(); got <= times.takeoverTime()+times.rebootstrap {
			t.Errorf("%+v: recovery timeout %v is too short for a rebootstrap", times, got)
		}
	}
}

func TestTTLScalesWithTimeouts(t *testing.T) {
	for want, times := range map[string]timings{
		"(production defaults): election timeout 1s, authority lease 2s, TTL 20s, TTL ceiling 30s, " +
			"rebootstrap after 30s": quorumLost.localTimings(true),
		"(not the defaults): election timeout 300ms, authority lease 2s, TTL 8s, TTL ceiling 8s, " +
			"rebootstrap after 3s": quorumLost.localTimings(false),
		"(not the defaults): election timeout 5s, authority lease 5s, TTL 40s, TTL ceiling 1m0s, " +
			"rebootstrap after 9s": newTimings(5*time.Second, 5*time.Second, 9*time.Second, time.Minute),
	} {
		if got := times.export().String(); got != "Timings "+want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
