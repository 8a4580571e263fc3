// Package delegation is the state machine of a node that holds a domain (section 9 of
// docs/design/protocol.md).
//
// A domain is the first part of a name such as @jobs/42. One node, the delegate, holds the domain as
// an ordinary replicated lease, which is called the delegation. It then grants the domain's names from
// its own memory, without a round trip. Their fencing tokens come from blocks that it reserves in the
// cluster.
//
// The machine acquires, renews and reclaims the delegation like any client, requests token blocks,
// and decides what the node may grant. It does no I/O, so the node and the simulator can share it.
package delegation

import (
	"errors"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

const (
	// blockGrowth is how much larger each token block is than the last, so that a busy domain soon
	// needs few requests.
	blockGrowth = 4
	// retriesPerInterval is how often a failed request is retried in one Config.RenewInterval.
	retriesPerInterval = 10
)

// Config describes one delegation.
type Config struct {
	Domain        string
	TTL           time.Duration // of the delegation
	RenewInterval time.Duration
	Owner         leases.Owner     // describes this node
	Attributes    []byte           // stored with the delegation, so that others can find this node
	Replaces      tokens.Token     // the delegation that another node handed over (D5), or 0
	NewID         func() leases.ID // returns a random ID
	Rules         rules.Set        // lets a test disable a safety rule
}

// Request is an op on the domain, for whichever node is serving. Its kind is Delegate, Renew,
// Reclaim, Reserve or Release.
type Request struct {
	Op    table.Op
	Proof leases.Proof  // for a reclaim
	sent  clock.Instant // when Next returned it; a renewal counts from then
}

// Response is the result of a Request. The errors are those of leases.Session.
type Response struct {
	Grant leases.Grant // for Delegate
	Block table.Block  // for Delegate and Reserve
	Err   error
}

// Machine tracks one delegation from its first request to its end. Its driver calls Next, sends the
// request, and passes the response to Handle. It is not safe for concurrent use.
//
// The domain's leases exist only in the delegate's memory, so the next delegate may know nothing of
// them. Safety therefore rests on one invariant: none of them outlasts the delegation. Covers checks
// that for each grant and renewal (D2), and Release keeps the delegation while any remain (D4). A
// Machine that has ended never holds the domain again.
type Machine struct {
	cfg     Config
	session leases.ID     // identifies this node as the delegation's holder
	attempt leases.ID     // makes retries of the Delegate request idempotent
	lease   holder.Holder // decides whether the delegation is valid
	grant   leases.Grant  // has the proof that a reclaim needs; zero until granted

	retryAt   clock.Instant // after a failure, no request is sent before this time
	renewAt   clock.Instant // when the next renewal is due; 0 until the delegation is first valid
	reserveAt clock.Instant // after the tokens ran out, no Reserve is sent before this time

	reclaimEpoch uint32 // the epoch of a takeover that requires a reclaim; 0 if none is due
	blockSize    uint32 // of the last block that was requested successfully
	exhausted    error  // why the last Reserve got no tokens, or nil
}

var errStopped = errors.New("the delegate has stopped")

// New returns a Machine that has not requested its domain yet.
func New(cfg Config) *Machine {
	// The IDs exist only in memory. A restarted node has forgotten the domain's leases, so it must
	// not resume its delegation, and waits for it like any other node (D1).
	m := &Machine{
		cfg:       cfg,
		session:   cfg.NewID(),
		attempt:   cfg.NewID(),
		lease:     holder.New(cfg.Domain, cfg.TTL, cfg.Rules),
		blockSize: table.FirstBlock,
	}

	// A test can make the IDs survive a restart, to show that this is unsafe.
	if !cfg.Rules.On(rules.DelegationAttempt) {
		m.session = leases.ID{1}
		copy(m.session[1:], cfg.Owner.Label)
		m.attempt = m.session
	}
	return m
}

// Ref returns the domain and the delegation's token, which is zero until it is granted.
func (m *Machine) Ref() leases.Ref { return m.lease.Ref() }

// Held reports whether the delegation was valid at the last event.
func (m *Machine) Held() bool { return m.lease.Stage() == holder.Held }

// Err returns why the delegation ended or was refused, or nil.
func (m *Machine) Err() error { return m.lease.Err() }

// Exhausted returns an error if the cluster has no more tokens for the domain.
func (m *Machine) Exhausted() error { return m.exhausted }

// Next returns the request to send now. If there is none, it returns when to call again, unless Err
// is set. needTokens asks for another block. Call Handle, with an error if necessary, before calling
// Next again.
func (m *Machine) Next(now clock.Instant, needTokens bool) (*Request, clock.Instant) {
	m.lease.CheckExpiry(now)
	if m.Err() != nil {
		return nil, now
	}
	if now.Before(m.retryAt) {
		return nil, m.retryAt
	}

	// Getting and keeping the delegation comes first.
	switch {
	case m.lease.Stage() == holder.Waiting:
		m.lease.Attempted(now)
		req := m.request(table.KindDelegate, now)
		req.Op.Token = m.cfg.Replaces
		return req, now

	case m.reclaimEpoch != 0:
		req := m.request(table.KindReclaim, now)
		req.Op.Epoch = m.reclaimEpoch
		req.Op.AcquiredAt = m.grant.AcquiredAt
		req.Proof = m.grant.Proof
		return req, now

	case !now.Before(m.renewAt):
		return m.request(table.KindRenew, now), now
	}

	if !needTokens {
		return nil, m.renewAt
	}
	if now.Before(m.reserveAt) {
		return nil, min(m.renewAt, m.reserveAt)
	}

	req := m.request(table.KindReserve, now)
	req.Op.Count = min(blockGrowth*m.blockSize, table.MaxBlock)
	return req, now
}

// request returns a request of the given kind, with the fields that do not depend on the occasion.
func (m *Machine) request(kind table.Kind, now clock.Instant) *Request {
	op := table.Op{Kind: kind, Name: m.cfg.Domain, Session: m.session, Token: m.lease.Token()}

	// These two create the lease in the cluster, so they must describe it.
	if kind == table.KindDelegate || kind == table.KindReclaim {
		op.Attempt = m.attempt
		op.TTL = m.cfg.TTL
		op.Owner = m.cfg.Owner
		op.Attributes = m.cfg.Attributes
	}
	return &Request{Op: op, sent: now}
}

// Handle records the response to a request, which may be late or duplicated. It returns a block of
// tokens for the domain's table, which may be empty.
func (m *Machine) Handle(req *Request, resp Response, now clock.Instant) table.Block {
	if resp.Err != nil {
		m.failed(req, resp.Err, now)
		return table.Block{}
	}
	return m.succeeded(req, resp, now)
}

// succeeded is Handle for a response without an error.
func (m *Machine) succeeded(req *Request, resp Response, now clock.Instant) table.Block {
	switch req.Op.Kind {
	case table.KindDelegate:
		action := m.lease.Granted(resp.Grant, now)
		if action == holder.Ignore {
			return table.Block{} // the block may belong to another grant of this attempt
		}

		// If the grant needs confirmation instead, a renewal stays due at once.
		if action == holder.Extend {
			m.renewAt = m.lease.SentAt().Add(m.cfg.RenewInterval)
		}
		m.grant = resp.Grant

	case table.KindRenew, table.KindReclaim:
		action := m.lease.Renewed(req.sent, now)
		if action == holder.Extend {
			m.renewAt = req.sent.Add(m.cfg.RenewInterval)
		}
		m.reclaimEpoch = 0

	case table.KindReserve:
		m.blockSize = req.Op.Count
		m.exhausted = nil
	}
	return resp.Block
}

// failed is Handle for an error. It delays the next request, unless that is an urgent reclaim.
func (m *Machine) failed(req *Request, err error, now clock.Instant) {
	definite := !errors.Is(err, leases.ErrUnknownOutcome)

	if req.Op.Kind == table.KindDelegate {
		m.notGranted(err, now)
		m.backOff(now)
		return
	}
	if definite && errors.Is(err, leases.ErrNotHeld) {
		m.lease.Rejected(err, now)
		m.backOff(now)
		return
	}

	// After a takeover, the cluster may not know the delegation, and asks for a reclaim. If the
	// request was already a reclaim for that epoch, another would not help.
	if grace, ok := errors.AsType[*leases.GraceError](err); ok && grace.Epoch > req.Op.Epoch {
		action := m.lease.Reclaim(grace.Epoch, now)
		if action == holder.SendReclaim {
			m.reclaimEpoch = grace.Epoch
			return
		}
	}

	outOfTokens := definite && req.Op.Kind == table.KindReserve && errors.Is(err, leases.ErrExhausted)
	if outOfTokens {
		m.exhausted = err
		m.reserveAt = now.Add(m.cfg.RenewInterval)
	} else {
		m.lease.RenewFailed(err)
		m.reclaimEpoch = 0 // a renewal finds out whether a reclaim is still needed
	}
	m.backOff(now)
}

// backOff delays the next request after a failure.
func (m *Machine) backOff(now clock.Instant) {
	m.retryAt = now.Add(m.cfg.RenewInterval / retriesPerInterval)
}

// notGranted handles a failed Delegate request. It gives up after a refusal, or after trying for a
// TTL. It never withdraws the attempt, because a replacement that was granted must outlast the leases
// that it inherited (D4).
func (m *Machine) notGranted(err error, now clock.Instant) {
	if m.lease.Stage() != holder.Waiting {
		return
	}

	refused := errs.IsAny(err, leases.ErrHeld, leases.ErrNotHeld, leases.ErrInvalid, leases.ErrExhausted)
	timedOut := now.Sub(m.lease.SentAt()) > m.cfg.TTL
	if refused || timedOut {
		m.lease.Abandon(err)
	}
}

// Covers returns nil if the delegation stays valid for ttl after now (D2). The delegate calls it
// before it responds to a client. A grant or renewal needs its TTL, and any other definite response
// needs 0. now must have been read after the request arrived. The error matches leases.ErrUnavailable.
func (m *Machine) Covers(now clock.Instant, ttl time.Duration) error {
	if !m.cfg.Rules.On(rules.Coverage) {
		ttl = 0
	}
	if !m.cfg.Rules.On(rules.DelegationValid) && ttl == 0 {
		return nil
	}

	remaining := m.lease.Deadline().Sub(now)
	if m.Held() && remaining > ttl {
		return nil
	}
	return errs.Errorf(leases.ErrUnavailable, "%s cannot renew domain %s; run coordd status",
		m.cfg.Owner.Label, m.cfg.Domain)
}

// Stop ends serving and renewals permanently, so that the leases can be handed over to another node (D5).
func (m *Machine) Stop() {
	if m.cfg.Rules.On(rules.DelegateStops) {
		m.lease.Abandon(errStopped)
	}
}

// Release stops the delegate and returns the request that frees the domain. held is the number of
// leases in the domain. Unless it is 0, Release does nothing and returns nil, because the next delegate
// could grant those names again while they are still held (D4).
func (m *Machine) Release(held int) *Request {
	if m.cfg.Rules.On(rules.ReleaseEmpty) && held > 0 {
		return nil
	}

	m.lease.Abandon(errStopped)
	return m.request(table.KindRelease, 0) // only a renewal or reclaim needs its time
}
