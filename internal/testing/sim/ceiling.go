package sim

import (
	"time"

	"github.com/coordd/coordd/internal/rules"
)

// allows reports whether ttl may be granted now. If not, it requests a higher TTL ceiling (W5).
func (t *lessor) allows(ttl time.Duration) bool {
	if !t.n.s.rules.On(rules.CeilingRaised) || ttl <= t.n.machine.Ceiling() && (t.limit == 0 || ttl <= t.limit) {
		return true
	}
	if t.wantedTTL < ttl {
		t.wantedTTL = ttl
		t.n.scheduleDrive()
	}
	return false
}

// ceiling returns the desired TTL ceiling. It follows the longest TTL in use, rising immediately
// and dropping after a delay.
func (t *lessor) ceiling() time.Duration {
	s, root := t.n.s, &t.n.root
	floor := s.params.MinGrace()
	use := floor
	if s.rules.On(rules.CeilingLowered) {
		use = max(t.v.table.MaxTTL(), floor)
		for i := range t.queues {
			use = max(use, time.Duration(t.proposedTTLMs[i])*time.Millisecond)
		}
	}
	want := max(use, t.wantedTTL)
	if t.wantedTTL != 0 && t.wantedTTL <= t.n.machine.Ceiling() {
		t.wantedTTL = 0
	}
	if !s.rules.On(rules.CeilingRaised) {
		want = min(want, root.Ceiling())
	}
	switch {
	case want >= root.Ceiling():
		t.slackSince, t.limit = 0, 0
		return want
	case t.slackSince == 0:
		t.slackSince = s.now
	case t.limit != 0 && t.limit >= want:
		return t.limit
	case s.now-t.slackSince >= s.lease/2:
		t.limit = want // stop proposing longer TTLs; want includes those in flight
	}
	return root.Ceiling()
}
