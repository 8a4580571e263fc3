package lessor

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// domainSession adds the direct path for a client in this process. Its calls apply the same ops as
// any other, but bypass the wait queue. If one fails, nothing has changed, and the ordinary call
// waits or finds the reason.
type domainSession struct {
	*session
	r *domainReplicator
}

// Open is like Lessor.Open, but the session also has the direct path.
func (d *Domain) Open(
	id leases.ID, info leases.Info, events func(leases.Event), quota func(name string) *quotas.Quota,
) (leases.Session, error) {
	info.MaxTTL = d.cfg.Limits.TTL // a low TTL ceiling may keep it below the member's setting
	s, err := d.Lessor.Open(id, info, events, quota)
	if err != nil {
		return nil, err
	}
	return &domainSession{s.(*session), d.r}, nil
}

// Clock returns the clock that AcquireNow reads.
func (s *domainSession) Clock() clock.Clock { return s.lessor.cfg.Clock }

// AcquireNow grants a free name that has no waiters, or returns a zero token. The attempt must be
// new. The TTL counts from at, the reading for which the delegation covered it (D2).
func (s *domainSession) AcquireNow(c *leases.AcquireRequest) (token tokens.Token, at clock.Instant) {
	if s.validate(*c) != nil {
		return 0, 0
	}

	op := table.Op{
		Kind: table.KindAcquire, Name: c.Name, Session: s.id, Attempt: c.Attempt, TTL: c.TTL,
		Owner: c.Owner, Attributes: c.Attributes, AcquiredAt: time.Now(), Quota: s.quota(c.Name),
	}

	le := s.lessor
	le.mu.Lock()
	defer le.mu.Unlock()
	if !s.serving() || le.queues[c.Name] != nil {
		return 0, 0
	}

	result, err := s.r.apply(&op)
	if err != nil || result.Outcome != table.Granted {
		return 0, 0
	}

	le.recordGrant(result.Lease, false)
	return result.Lease.Token, s.r.checked
}

// ReleaseNow reports whether it released the lease.
func (s *domainSession) ReleaseNow(h leases.Ref) bool {
	op := releaseOp(s.id, h)
	s.lessor.mu.Lock()
	defer s.lessor.mu.Unlock()
	if !s.serving() {
		return false
	}
	result, err := s.r.apply(&op)
	return err == nil && result.Outcome == table.Freed
}

// serving must be called with Lessor.mu held.
func (s *domainSession) serving() bool { return s.ctx.Err() == nil && s.lessor.checkServing() == nil }

// Prove returns the proof for a grant from AcquireNow. It signs any ref, so it must never be
// reachable from the network.
func (s *domainSession) Prove(h leases.Ref) leases.Proof {
	return s.lessor.cfg.ProofKey.Signer().Sign(h)
}
