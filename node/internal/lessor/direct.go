package lessor

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// domainSession is a session with a Domain, whose table is in this process's memory. For a client in
// the same process, the ordinary path's queue entry, callbacks and signed proof would cost more than
// the op itself. domainSession therefore adds the direct path, which client/direct.go uses.
//
// AcquireNow and ReleaseNow apply the same ops as any other call, but in the caller's goroutine and
// without the wait queue. They handle only the common case, and return no errors. If one fails,
// nothing has changed, and the client makes the ordinary call, which waits or finds the reason.
//
// This path takes only microseconds, so every allocation counts. TestAllocationsPerPair in package
// node limits them.
type domainSession struct {
	*session
	local *domainReplicator
}

// Open is like Lessor.Open, but the session also has the direct path.
func (d *Domain) Open(
	id leases.ID, info leases.Info, events func(leases.Event), quota func(name string) *quotas.Quota,
) (leases.Session, error) {
	// No lease may outlast the delegation, this node's own lease on the domain. If the cluster
	// limits TTLs, that may allow less than the member's setting (D6).
	info.MaxTTL = d.cfg.Limits.TTL

	s, err := d.Lessor.Open(id, info, events, quota)
	if err != nil {
		return nil, err
	}
	return &domainSession{session: s.(*session), local: d.local}, nil
}

// Clock returns the clock that AcquireNow reads.
func (s *domainSession) Clock() clock.Clock { return s.lessor.cfg.Clock }

// AcquireNow grants a free name that has no waiters, or returns a zero token. req.Attempt, the ID
// of this acquire, must be new, because this path does not recognize one that was retried or
// canceled. The TTL counts from at, the clock reading at which the delegation was found to outlast
// the lease (D2).
func (s *domainSession) AcquireNow(req *leases.AcquireRequest) (token tokens.Token, at clock.Instant) {
	if err := s.validate(*req); err != nil {
		return 0, 0
	}

	op := table.Op{
		Kind:       table.KindAcquire,
		Name:       req.Name,
		Session:    s.id,
		Attempt:    req.Attempt,
		TTL:        req.TTL,
		Owner:      req.Owner,
		Attributes: req.Attributes,
		AcquiredAt: time.Now(),
		Quota:      s.quota(req.Name),
	}

	le := s.lessor
	le.mu.Lock()
	defer le.mu.Unlock()

	if !s.serving() {
		return 0, 0
	}
	if le.queues[req.Name] != nil {
		return 0, 0 // a new request must not overtake the waiters
	}

	result, err := s.local.apply(&op)
	if err != nil {
		return 0, 0
	}
	if result.Outcome != table.Granted {
		return 0, 0
	}

	const waited = false
	le.recordGrant(result.Lease, waited)
	return result.Lease.Token, s.local.checkedAt
}

// ReleaseNow releases a lease and reports whether it did. As after any release, the first waiter
// then gets the name.
func (s *domainSession) ReleaseNow(ref leases.Ref) bool {
	op := releaseOp(s.id, ref)

	s.lessor.mu.Lock()
	defer s.lessor.mu.Unlock()

	if !s.serving() {
		return false
	}

	result, err := s.local.apply(&op)
	return err == nil && result.Outcome == table.Freed
}

// serving reports whether the session is open and its lessor accepts requests. The caller must hold
// Lessor.mu.
func (s *domainSession) serving() bool { return s.ctx.Err() == nil && s.lessor.checkServing() == nil }

// Prove returns the proof of a grant from AcquireNow, a signature with which the holder can show
// the grant to other nodes. AcquireNow leaves it out because most short leases never need one. It
// signs any ref, so it must never be reachable from the network.
func (s *domainSession) Prove(ref leases.Ref) leases.Proof {
	return s.lessor.cfg.ProofKey.Signer().Sign(ref)
}
