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

// Holder tracks one attempt to acquire a lease, and the resulting lease.
//
// In the simple design, a lease would be valid for its TTL from the arrival of each grant or renewal.
// But the cluster starts counting earlier, and a response can be delayed for any time. So a Holder
// counts from when the request was sent, and shortens the TTL by the possible drift between clocks.
// Its deadline thus always precedes the cluster's. All instants are from the client's clock.
//
// It keeps these invariants:
//
//   - The stage never goes back. In particular, no response revives a lease that has ended here,
//     because the cluster may since have granted it to another client (S13, S47).
//   - The lease is valid only in the stage Held, and only before the deadline. That never decreases.
//   - A failed request does not end a valid lease. Only a definite rejection, the deadline or the
//     client itself does.
//
// Callers must serialize access, so that a late response is ordered either before or after the
// request that invalidates it (S47).
type Holder struct {
	name  string
	ttl   time.Duration
	rules rules.Set // lets a test disable a safety rule

	stage    Stage
	sent     bool          // an acquire request has been sent
	sentAt   clock.Instant // when the first one was; valid if sent
	token    tokens.Token  // zero until granted
	epoch    uint32        // highest epoch that required a reclaim; 0 if none has
	deadline clock.Instant // first instant at which the lease is invalid; 0 if it was never held
	renewErr error         // last transient renewal error; nil after a success

	// Set only in the stage Ended.
	err          error // why it ended
	needsRelease bool  // the cluster may still reserve the name, until a release frees it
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

	if !h.sent || !h.rules.On(rules.FirstSend) {
		h.sent = true
		h.sentAt = now
	}
	return Send
}

// Granted handles a grant. It returns Extend if the lease is valid now, or Send if a renewal must
// confirm it first.
func (h *Holder) Granted(grant leases.Grant, now clock.Instant) Action {
	if h.stage != Waiting {
		return Ignore
	}

	h.token = grant.Token
	deadline := h.deadlineFrom(h.sentAt)

	// If the request waited in the queue, the cluster's first deadline may be shorter than the TTL
	// (S45). A grant that has less than half of its TTL left is confirmed too.
	waited := h.rules.On(rules.Confirm) && grant.Waited
	late := deadline.Sub(now) < h.ttl/2
	if waited || late {
		h.stage = Confirming
		return Send
	}

	return h.extend(deadline)
}

// deadlineFrom returns the deadline that a successful request gives, if it was sent at the given time.
func (h *Holder) deadlineFrom(sent clock.Instant) clock.Instant {
	return sent.Add(leases.SubDrift(h.ttl))
}

// extend makes the lease valid until deadline.
func (h *Holder) extend(deadline clock.Instant) Action {
	h.stage = Held
	h.deadline = deadline
	return Extend
}

// end ends the attempt or lease for the given reason.
func (h *Holder) end(cause error) {
	h.stage = Ended
	h.err = cause
}

// Renew returns Send if a renewal may be sent now, that is, if the lease is valid or awaits its
// confirmation. Otherwise it returns the result of CheckExpiry. The response to a renewal counts
// under the same condition, so the methods that handle one call Renew first.
func (h *Holder) Renew(now clock.Instant) Action {
	if action := h.CheckExpiry(now); action != Ignore {
		return action
	}
	if h.stage != Confirming && h.stage != Held {
		return Ignore
	}
	return Send
}

// Renewed handles a successful renewal or reclaim. sent is when the request was sent.
func (h *Holder) Renewed(sent, now clock.Instant) Action {
	deadline := h.deadlineFrom(sent)
	if h.revives(deadline, now) {
		h.err = nil
		return h.extend(deadline)
	}

	// A late response must not revive an ended lease (S13, S47).
	if action := h.Renew(now); action != Send {
		return action
	}

	h.renewErr = nil
	switch {
	case h.stage == Confirming && !now.Before(deadline):
		return Send // the response took longer than the TTL, so it confirms nothing
	case h.stage == Held && deadline <= h.deadline:
		return Ignore // a request that was sent no earlier has succeeded already
	}
	return h.extend(deadline)
}

// revives reports whether a response with the given deadline restores an expired lease. That is
// unsafe, and happens only when a test disables the rule LateResponse.
func (h *Holder) revives(deadline, now clock.Instant) bool {
	if h.rules.On(rules.LateResponse) {
		return false
	}
	if !h.pastDeadline(now) || !now.Before(deadline) {
		return false
	}

	// The lease must not have ended for another reason.
	return h.stage == Held || errors.Is(h.err, leases.ErrExpired)
}

// pastDeadline reports whether the lease was once held, and its deadline has passed.
func (h *Holder) pastDeadline(now clock.Instant) bool {
	return h.deadline != 0 && !now.Before(h.deadline)
}

// Reclaim handles a response that reports a takeover in epoch. After a takeover, the cluster may not
// know the lease, and its holder restores it by sending a reclaim. Reclaim returns SendReclaim only if
// the lease is valid. It ignores responses from outdated epochs.
func (h *Holder) Reclaim(epoch uint32, now clock.Instant) Action {
	if action := h.Renew(now); action != Send {
		return action
	}

	outdated := epoch < h.epoch || epoch <= h.token.Epoch()
	if outdated {
		return Ignore
	}

	h.epoch = epoch
	if h.stage == Held {
		return SendReclaim
	}

	// The grant is unconfirmed, so it must end. The name may since have been granted to another
	// client, which also reclaims it (S46).
	if !h.rules.On(rules.ReclaimValid) && now.Before(h.deadlineFrom(h.sentAt)) {
		return SendReclaim
	}

	h.end(fmt.Errorf("%w: %q (token %v) was not confirmed before the takeover in epoch %d",
		leases.ErrLost, h.name, h.token, epoch))
	h.needsRelease = true // the cluster may still carry the grant over into the new epoch
	return End
}

// Rejected handles a definite response that the lease is not held.
func (h *Holder) Rejected(err error, now clock.Instant) Action {
	if action := h.Renew(now); action != Send {
		return action
	}

	h.end(fmt.Errorf("%w: %w", leases.ErrLost, err))

	// A lease that an operator has broken cannot be renewed, but blocks its name until it is
	// released or expires.
	var notHeld *leases.NotHeldError
	h.needsRelease = errors.As(err, &notHeld) && notHeld.Reason == leases.ReasonBroken
	return End
}

// Gone handles a notification that the cluster has freed the lease. It is like Rejected, except that
// there is nothing left to release.
func (h *Holder) Gone(err error, now clock.Instant) Action {
	action := h.Rejected(err, now)
	if action == Ignore {
		return h.settle()
	}

	h.needsRelease = false
	return action
}

// settle records that no release is needed. It returns Settle if one was needed until now.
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
	if !h.pastDeadline(now) {
		return Ignore
	}

	// If the lease has ended earlier, a release is no longer worthwhile, because the cluster is about
	// to expire it.
	if h.stage != Held {
		return h.settle()
	}

	err := fmt.Errorf("%w: %q (token %v) was not renewed in time", leases.ErrExpired, h.name, h.token)
	if h.renewErr != nil {
		err = fmt.Errorf("%w: %w", err, h.renewErr)
	}
	h.end(err)
	return End
}

// Withdraw ends the attempt before a withdrawal is sent, which cancels the acquire and frees any
// lease that it was granted. It returns false and changes nothing if the lease is already held.
func (h *Holder) Withdraw(cause error) bool {
	if h.stage == Held {
		return false
	}

	if h.rules.On(rules.AttemptFinal) && h.stage != Ended {
		h.end(cause)
	}
	h.needsRelease = false // the withdrawal does that
	return true
}

// Release ends the lease before a release or transfer is sent. From then on, the cluster may grant
// the name to another client at any time (S47, S48). It returns false if there is nothing to release;
// Err then gives the reason.
func (h *Holder) Release(now clock.Instant) bool {
	h.CheckExpiry(now)
	if h.stage == Ended {
		needed := h.needsRelease
		h.needsRelease = false
		return needed
	}

	if h.rules.On(rules.AttemptFinal) {
		h.end(leases.ErrReleased)
	}
	return true
}

// Abandon ends the attempt or lease without notifying the cluster.
func (h *Holder) Abandon(cause error) Action {
	if h.stage == Ended {
		return h.settle()
	}

	h.end(cause)
	return End
}
