package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
)

// allows reports whether ttl may be granted now. If not, it requests a higher TTL ceiling (W5).
func (le *lessor) allows(ttl time.Duration) bool {
	fits := ttl <= le.n.machine.Ceiling() && (le.limit == 0 || ttl <= le.limit)
	if !le.n.s.rules.On(rules.CeilingRaised) || fits {
		return true
	}
	if le.wantedTTL < ttl {
		le.wantedTTL = ttl
		le.n.scheduleDrive()
	}
	return false
}

// ceiling returns the desired TTL ceiling. It follows the longest TTL in use, rising immediately
// and dropping after a delay.
func (le *lessor) ceiling() time.Duration {
	s := le.n.s
	root := &le.n.root
	floor := s.params.MinGrace()
	use := floor
	if s.rules.On(rules.CeilingLowered) {
		use = max(le.v.table.MaxTTL(), floor)
		for _, ttl := range le.domainTTLs {
			use = max(use, ttl)
		}
		for i := range le.queues {
			use = max(use, time.Duration(le.proposedTTLMs[i])*time.Millisecond)
		}
	}

	want := max(use, le.wantedTTL)
	if le.wantedTTL != 0 && le.wantedTTL <= le.n.machine.Ceiling() {
		le.wantedTTL = 0
	}
	if !s.rules.On(rules.CeilingRaised) {
		want = min(want, root.Ceiling())
	}

	switch {
	case want >= root.Ceiling():
		le.slackSince = 0
		le.limit = 0
		return want
	case le.slackSince == 0:
		le.slackSince = s.now
	case le.limit != 0 && le.limit >= want:
		return le.limit
	case s.now-le.slackSince >= s.lease/2:
		le.limit = want // stop proposing longer TTLs; want includes those in flight
	}
	return root.Ceiling()
}
