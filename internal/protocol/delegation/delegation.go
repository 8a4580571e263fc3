// Package delegation is the state machine of a node that holds a domain (section 9 of
// docs/design/protocol.md). It acquires, renews and reclaims the domain like any client, requests
// token blocks, and decides what the node may grant. It does no I/O, so the node and the simulator
// can share it.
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

// Config describes one delegation.
type Config struct {
	Domain        string
	TTL           time.Duration
	RenewInterval time.Duration
	Owner         leases.Owner
	Attributes    []byte
	Replaces      tokens.Token // the delegation that was handed over (D5), or 0
	NewID         func() leases.ID
	Rules         rules.Set
}

// Request is an op on the domain, for whichever node is serving. Its kind is Delegate, Renew,
// Reclaim, Reserve or Release.
type Request struct {
	Op    table.Op
	Proof leases.Proof // for a reclaim
	sent  clock.Instant
}

// Response is the result of a Request. The errors are those of leases.Session.
type Response struct {
	Grant leases.Grant // for Delegate
	Block table.Block  // for Delegate and Reserve
	Err   error
}

// Machine tracks one delegation from its first request to its end. It is not safe for concurrent
// use.
type Machine struct {
	cfg              Config
	session, attempt leases.ID
	lease            holder.Holder
	grant            leases.Grant

	renewAt, retryAt, reserveAt clock.Instant
	reclaimEpoch                uint32 // not 0 while a reclaim is due
	blockSize                   uint32 // of the last request
	exhausted                   error  // why the last Reserve got no tokens, or nil
}

var errStopped = errors.New("the delegate has stopped")

// New returns a Machine that has not requested its domain yet.
func New(c Config) *Machine {
	// The IDs exist only in memory, so a restarted node waits like any other (D1).
	m := &Machine{
		cfg: c, session: c.NewID(), attempt: c.NewID(), lease: holder.New(c.Domain, c.TTL, c.Rules),
		blockSize: table.FirstBlock,
	}
	if !c.Rules.On(rules.DelegationAttempt) {
		m.session = leases.ID{1}
		copy(m.session[1:], c.Owner.Label)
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
// is set. Call Handle, with an error if necessary, before calling Next again.
func (m *Machine) Next(now clock.Instant, needTokens bool) (*Request, clock.Instant) {
	m.lease.CheckExpiry(now)
	switch {
	case m.Err() != nil:
		return nil, now
	case now.Before(m.retryAt):
		return nil, m.retryAt
	case m.lease.Stage() == holder.Waiting:
		m.lease.Attempted(now)
		r := m.request(table.KindDelegate, now)
		r.Op.Token = m.cfg.Replaces
		return r, now
	case m.reclaimEpoch != 0:
		r := m.request(table.KindReclaim, now)
		r.Op.Epoch = m.reclaimEpoch
		r.Op.AcquiredAt = m.grant.AcquiredAt
		r.Proof = m.grant.Proof
		return r, now
	case !now.Before(m.renewAt):
		return m.request(table.KindRenew, now), now
	case !needTokens:
		return nil, m.renewAt
	case now.Before(m.reserveAt):
		return nil, min(m.renewAt, m.reserveAt)
	}

	r := m.request(table.KindReserve, now)
	r.Op.Count = min(4*m.blockSize, table.MaxBlock) // a busy domain soon needs few requests
	return r, now
}

func (m *Machine) request(kind table.Kind, now clock.Instant) *Request {
	op := table.Op{Kind: kind, Name: m.cfg.Domain, Session: m.session, Token: m.lease.Token()}
	if kind == table.KindDelegate || kind == table.KindReclaim {
		op.Attempt = m.attempt
		op.TTL = m.cfg.TTL
		op.Owner = m.cfg.Owner
		op.Attributes = m.cfg.Attributes
	}
	return &Request{Op: op, sent: now}
}

// Handle records the response to a request, which may be late or duplicated. It returns a block
// for the domain's table, which may be empty.
func (m *Machine) Handle(r *Request, resp Response, now clock.Instant) table.Block {
	grace, inGrace := errors.AsType[*leases.GraceError](resp.Err)
	definite := !errors.Is(resp.Err, leases.ErrUnknownOutcome)
	switch {
	case resp.Err == nil:
		return m.succeeded(r, resp, now)
	case r.Op.Kind == table.KindDelegate:
		m.notGranted(resp.Err, now)
	case definite && errors.Is(resp.Err, leases.ErrNotHeld):
		m.lease.Rejected(resp.Err, now)
	case inGrace && grace.Epoch > r.Op.Epoch && m.lease.Reclaim(grace.Epoch, now) == holder.SendReclaim:
		m.reclaimEpoch = grace.Epoch
		return table.Block{}
	case definite && r.Op.Kind == table.KindReserve && errors.Is(resp.Err, leases.ErrExhausted):
		m.exhausted, m.reserveAt = resp.Err, now.Add(m.cfg.RenewInterval)
	default:
		m.lease.RenewFailed(resp.Err)
		m.reclaimEpoch = 0 // a renewal finds out whether the grace period has ended
	}

	m.retryAt = now.Add(m.cfg.RenewInterval / 10)
	return table.Block{}
}

func (m *Machine) succeeded(r *Request, resp Response, now clock.Instant) table.Block {
	switch r.Op.Kind {
	case table.KindDelegate:
		switch m.lease.Granted(resp.Grant, now) {
		case holder.Ignore:
			return table.Block{} // the block may belong to another grant of this attempt
		case holder.Extend:
			m.renewAt = m.lease.SentAt().Add(m.cfg.RenewInterval)
		}
		m.grant = resp.Grant
	case table.KindRenew, table.KindReclaim:
		if m.lease.Renewed(r.sent, now) == holder.Extend {
			m.renewAt = r.sent.Add(m.cfg.RenewInterval)
		}
		m.reclaimEpoch = 0
	case table.KindReserve:
		m.blockSize = r.Op.Count
		m.exhausted = nil
	}
	return resp.Block
}

// notGranted gives up after a refusal, or after trying for a TTL. It never withdraws the attempt,
// because a replacement that was granted must outlast the leases that it inherited (D4).
func (m *Machine) notGranted(err error, now clock.Instant) {
	refused := errors.Is(err, leases.ErrHeld) || errors.Is(err, leases.ErrNotHeld) ||
		errors.Is(err, leases.ErrInvalid) || errors.Is(err, leases.ErrExhausted)
	if m.lease.Stage() == holder.Waiting && (refused || now.Sub(m.lease.SentAt()) > m.cfg.TTL) {
		m.lease.Abandon(err)
	}
}

// Covers returns nil if the delegation stays valid for ttl after now (D2). A grant or renewal needs
// its TTL, and any other definite response needs 0. now must have been read after the request
// arrived. The error matches leases.ErrUnavailable.
func (m *Machine) Covers(now clock.Instant, ttl time.Duration) error {
	if !m.cfg.Rules.On(rules.Coverage) {
		ttl = 0
	}
	left := m.lease.Deadline().Sub(now)
	if !m.cfg.Rules.On(rules.DelegationValid) && ttl == 0 {
		return nil
	}
	if m.Held() && left > ttl {
		return nil
	}
	return errs.Errorf(leases.ErrUnavailable, "%s cannot renew domain %s; run coordd status",
		m.cfg.Owner.Label, m.cfg.Domain)
}

// Stop ends serving and renewals permanently, so that the leases can be handed over (D5).
func (m *Machine) Stop() {
	if m.cfg.Rules.On(rules.DelegateStops) {
		m.lease.Abandon(errStopped)
	}
}

// Release stops the delegate and returns the request that frees the domain. held is the number of
// leases in the domain. Unless it is 0, Release does nothing and returns nil (D4).
func (m *Machine) Release(held int) *Request {
	if m.cfg.Rules.On(rules.ReleaseEmpty) && held > 0 {
		return nil
	}
	m.lease.Abandon(errStopped)
	return m.request(table.KindRelease, 0)
}
