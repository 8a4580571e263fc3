// Package holder is the state machine that decides when a client may consider a lease valid
// (section 3 of docs/design/protocol.md). It takes events and clock readings, returns actions and
// does no I/O, so the client and the simulator can share it.
package holder

import (
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Stage is the state of one attempt to acquire a lease.
type Stage uint8

// The stages, in order.
const (
	Waiting    Stage = iota // not granted yet
	Confirming              // granted, but not valid until a renewal succeeds
	Held                    // valid until the deadline
	Ended                   // only the final release or withdrawal may still be sent
)

// Action is what the caller must do after an event.
type Action uint8

// The actions.
const (
	Ignore      Action = iota // do nothing
	Send                      // send the acquire request or renewal now
	SendReclaim               // send a reclaim now
	Extend                    // the lease is valid until a new deadline
	End                       // the lease has ended; see Err
	Settle                    // the lease ended earlier and no longer needs a release
)

// Holder tracks one attempt and the resulting lease. All instants are from the client's clock.
// Callers must serialize access, so that a late response is ordered either before or after the
// request that invalidates it (S47).
type Holder struct {
	name  string
	ttl   time.Duration
	rules rules.Set

	stage        Stage
	sent         bool
	sentAt       clock.Instant // when the first acquire request was sent
	token        tokens.Token  // zero until granted
	epoch        uint32        // highest epoch that required a reclaim
	deadline     clock.Instant // first instant at which the lease is invalid
	renewErr     error         // last transient renewal error
	err          error         // why it ended
	needsRelease bool
}

// New returns a Holder in the Waiting stage.
func New(name string, ttl time.Duration, r rules.Set) Holder {
	return Holder{name: name, ttl: ttl, rules: r}
}

// Stage returns the stage as of the last event.
func (h *Holder) Stage() Stage { return h.stage }

// Token returns the granted token, or zero.
func (h *Holder) Token() tokens.Token { return h.token }

// Ref returns the lease's name and token.
func (h *Holder) Ref() leases.Ref { return leases.Ref{Name: h.name, Token: h.token} }

// SentAt returns when the first acquire request was sent, or zero.
func (h *Holder) SentAt() clock.Instant { return h.sentAt }

// Deadline returns the first instant at which the lease is invalid, or zero if it was never held.
func (h *Holder) Deadline() clock.Instant { return h.deadline }

// Err returns why the attempt or lease ended, or nil.
func (h *Holder) Err() error { return h.err }

// NeedsRelease reports whether the lease has ended locally but may still be reserved in the
// cluster.
func (h *Holder) NeedsRelease() bool { return h.needsRelease }

// Attempted records that an acquire request is about to be sent. The TTL counts from the first
// request, because a retry returns the same token without extending the lease (S40).
func (h *Holder) Attempted(now clock.Instant) Action {
	if h.stage != Waiting {
		return Ignore
	}
	if !h.rules.On(rules.FirstSend) || !h.sent {
		h.sent = true
		h.sentAt = now
	}
	return Send
}

// Granted handles a grant. A grant from the queue may have an initial deadline shorter than its
// TTL, so a renewal must confirm it first (S45). The same applies if half the TTL has already
// passed.
func (h *Holder) Granted(g leases.Grant, now clock.Instant) Action {
	if h.stage != Waiting {
		return Ignore
	}

	h.token = g.Token
	deadline := h.sentAt.Add(leases.SubDrift(h.ttl))
	queued := h.rules.On(rules.Confirm) && g.Waited
	if queued || deadline.Sub(now) < h.ttl/2 {
		h.stage = Confirming
		return Send
	}

	h.stage = Held
	h.deadline = deadline
	return Extend
}

// Renew returns Send if a renewal may be sent now.
func (h *Holder) Renew(now clock.Instant) Action {
	if v := h.CheckExpiry(now); v != Ignore {
		return v
	}
	if h.stage != Confirming && h.stage != Held {
		return Ignore
	}
	return Send
}

// Renewed handles a successful renewal or reclaim. sent is when the request was sent.
func (h *Holder) Renewed(sent, now clock.Instant) Action {
	deadline := sent.Add(leases.SubDrift(h.ttl))
	if h.revives(deadline, now) {
		h.stage = Held
		h.deadline = deadline
		h.err = nil
		return Extend
	}
	if v := h.Renew(now); v != Send {
		return v // a late response must not revive an ended lease (S13, S47)
	}

	h.renewErr = nil
	switch {
	case h.stage == Confirming && !now.Before(deadline):
		return Send // the response took longer than the TTL
	case h.stage == Held && deadline <= h.deadline:
		return Ignore
	}

	h.stage = Held
	h.deadline = deadline
	return Extend
}

// revives reports whether a response restores an expired lease. That happens only when a test
// disables the rule.
func (h *Holder) revives(deadline, now clock.Instant) bool {
	if h.rules.On(rules.LateResponse) {
		return false
	}
	expired := h.deadline != 0 && !now.Before(h.deadline)
	return expired && now.Before(deadline) && (h.stage == Held || errors.Is(h.err, leases.ErrExpired))
}

// Reclaim handles a response that reports a takeover in epoch. It returns SendReclaim only if the
// lease is valid. An unconfirmed grant ends instead, because the name may since have been granted
// to another client that also reclaims it (S46). Responses from outdated epochs are ignored.
func (h *Holder) Reclaim(epoch uint32, now clock.Instant) Action {
	if v := h.Renew(now); v != Send {
		return v
	}
	if epoch < h.epoch || epoch <= h.token.Epoch() {
		return Ignore
	}

	h.epoch = epoch
	if h.stage == Held {
		return SendReclaim
	}
	if !h.rules.On(rules.ReclaimValid) && now.Before(h.sentAt.Add(leases.SubDrift(h.ttl))) {
		return SendReclaim
	}

	h.stage = Ended
	h.needsRelease = true // a handover may still carry the grant over
	h.err = fmt.Errorf("%w: %q (token %v) was not confirmed before the takeover in epoch %d",
		leases.ErrLost, h.name, h.token, epoch)
	return End
}

// Rejected handles a definite response that the lease is not held. A broken lease ends locally but
// still needs a release.
func (h *Holder) Rejected(err error, now clock.Instant) Action {
	if v := h.Renew(now); v != Send {
		return v
	}
	h.stage, h.err = Ended, fmt.Errorf("%w: %w", leases.ErrLost, err)
	var notHeld *leases.NotHeldError
	h.needsRelease = errors.As(err, &notHeld) && notHeld.Reason == leases.ReasonBroken
	return End
}

// Gone handles a notification that the cluster has freed the lease.
func (h *Holder) Gone(err error, now clock.Instant) Action {
	v := h.Rejected(err, now)
	if v == Ignore {
		return h.settle()
	}
	h.needsRelease = false
	return v
}

// settle records that no release is needed.
func (h *Holder) settle() Action {
	if !h.needsRelease {
		return Ignore
	}
	h.needsRelease = false
	return Settle
}

// RenewFailed records a transient renewal or reclaim error. It never ends the lease.
func (h *Holder) RenewFailed(err error) { h.renewErr = err }

// RenewErr returns the error of the last renewal, or nil if it succeeded.
func (h *Holder) RenewErr() error { return h.renewErr }

// CheckExpiry ends the lease if its deadline has passed.
func (h *Holder) CheckExpiry(now clock.Instant) Action {
	switch {
	case h.deadline == 0 || now.Before(h.deadline):
		return Ignore
	case h.stage != Held:
		return h.settle()
	}
	h.stage = Ended
	h.err = fmt.Errorf("%w: %q (token %v) was not renewed in time", leases.ErrExpired, h.name, h.token)
	if h.renewErr != nil {
		h.err = fmt.Errorf("%w: %w", h.err, h.renewErr)
	}
	return End
}

// Withdraw ends the attempt before a withdrawal is sent. It returns false and changes nothing if
// the lease is already held.
func (h *Holder) Withdraw(cause error) bool {
	if h.stage == Held {
		return false
	}
	if h.rules.On(rules.AttemptFinal) && h.stage != Ended {
		h.stage = Ended
		h.err = cause
	}
	h.needsRelease = false
	return true
}

// Release ends the lease before a release or transfer is sent (S47, S48). It returns false if there
// is nothing to release; Err then gives the reason.
func (h *Holder) Release(now clock.Instant) bool {
	h.CheckExpiry(now)
	switch {
	case h.stage == Ended:
		return h.settle() == Settle
	case h.rules.On(rules.AttemptFinal):
		h.stage = Ended
		h.err = leases.ErrReleased
	}
	return true
}

// Abandon ends the attempt or lease without notifying the cluster.
func (h *Holder) Abandon(cause error) Action {
	if h.stage == Ended {
		return h.settle()
	}
	h.stage = Ended
	h.err = cause
	return End
}
