package client

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// A Lease wraps a holder.Holder, the state machine that decides from the client's clock whether the
// lease is valid. Responses, notifications and timers reach it through Lease.step, which carries out
// its decision. A Lease exists from the start of an attempt, but the application sees it only once it
// is held.
//
// A lease ends when the application must stop working, and never becomes valid again. It settles when
// the client has no more requests to send for it, which may be later.
//
// A lease is untracked if a member in this process has just granted it, and the client has not yet
// set up its timers (direct.go). A reclaim restores a lease that the cluster has lost in a takeover,
// and the proof is the secret that shows that it was granted.

// Lease is an acquired lease. The client renews it until it is released or lost. It is safe for
// concurrent use.
type Lease struct {
	client   *Client
	sessions *sessionKeeper // for the name's domain; set by register or acquireDirect
	req      leases.AcquireRequest
	values   context.Context // supplies the values of ctx

	renewInterval  time.Duration // before jitter
	releaseOnClose atomic.Bool   // Acquire has returned it, without WithManualRelease
	slot           int32         // index in directPath.untracked, whose mutex guards it
	forWork        bool          // acquired by Run or Elect

	// mu guards the fields below. Responses are accepted under mu, and the lease is ended under mu
	// before a Withdraw, Release or Transfer is sent, so a late response cannot revive it.
	mu        sync.Mutex
	releasing bool // a release or transfer has begun, and is responsible for settling
	holder    holder.Holder
	renewed   chan struct{}   // created on first use
	ctx       context.Context // created on first use
	cancel    context.CancelCauseFunc
	cause     error         // why ctx ended; set even if ctx is nil
	direct    directSession // the session that granted it, while it is untracked
	*tracking               // nil while it is untracked, and constant afterwards
}

// tracking is the state that a lease needs for requests and timers. See directPath.
type tracking struct {
	wake chan struct{} // signaled when the inbox or stage may have changed, or the client closes

	// Client.mu guards the fields below until the lease has settled. They are constant afterwards.
	ref         leases.Ref    // key in Client.granted; zero before the grant
	settled     bool          // no more requests need to be sent
	settledWait chan struct{} // see whenSettled
	outcome     error         // result of the release
	transferred bool          // a successor got the lease; set by the release before it settles

	// Lease.mu guards the fields below.
	proof      leases.Proof
	acquiredAt time.Time // for reclaims; zero after a direct grant, which is never reclaimed
	inbox      inbox
	buffer     [1]response // saves an allocation for the inbox
	unresolved bool        // an acquire request was still unresolved at the time of the grant

	// These are guarded by the mutexes of Client.deadlines, timeouts and renewer, respectively.
	expiry  timerEntry
	timeout timerEntry
	renewal renewal
}

type leaseKey struct{}

// FromContext returns the lease if ctx derives from [Lease.Context], as it does inside Run.
func FromContext(ctx context.Context) (*Lease, bool) {
	l, ok := ctx.Value(leaseKey{}).(*Lease)
	return l, ok
}

// newLease returns the state for a new attempt. The lease's context inherits values.
func newLease(values context.Context, c *Client, req leases.AcquireRequest) *Lease {
	both := new(struct { // saves an allocation
		lease    Lease
		tracking tracking
	})

	l := &both.lease
	l.client = c
	l.req = req
	l.values = values
	l.holder = holder.New(req.Name, req.TTL, rules.Set{}) // all safety rules on; only tests disable any
	l.initTracking(&both.tracking)
	return l
}

func (l *Lease) initTracking(t *tracking) {
	t.wake = make(chan struct{}, 1)
	t.inbox.responses = t.buffer[:0]
	t.expiry.lease = l
	t.timeout.lease = l
	t.renewal.lease = l
	l.tracking = t
}

// Name returns the lease's name.
func (l *Lease) Name() string { return l.req.Name }

// TTL returns how long the lease lasts after its last renewal.
func (l *Lease) TTL() time.Duration { return l.req.TTL }

// Token returns the fencing token, which is higher than that of every earlier grant of the name. It
// stays the same across leader changes and takeovers.
func (l *Lease) Token() tokens.Token {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.holder.Token()
}

// Proof returns the secret that another process needs for CheckpointOf. Unlike the token, it must
// not be logged or sent to data stores.
func (l *Lease) Proof() leases.Proof {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.direct != nil {
		return l.direct.Prove(l.holder.Ref())
	}
	return l.proof
}

// Deadline returns when the lease expires unless it is renewed, on the client's clock.
func (l *Lease) Deadline() clock.Instant {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.holder.Deadline()
}

// Renewed returns a channel that is signaled when Deadline advances. It supports one receiver and
// is never closed, so also select on Done.
func (l *Lease) Renewed() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.renewed == nil {
		l.renewed = make(chan struct{}, 1)
		signal(l.renewed) // for the deadlines so far
	}
	return l.renewed
}

// Context returns a context that is canceled when the holder must stop working. It carries the values
// of the context passed to Acquire, and the lease's fence (see [guard.From]).
//
// The cause matches [leases.ErrReleased] after Release, ErrClosed after [Client.Close], and otherwise
// ErrLost. It also matches ErrExpired if the deadline passed. Expiry needs no network, and is
// detected within 500ms of resuming from suspend.
//
// If an operator broke the lease (a [*leases.NotHeldError] with ReasonBroken), the name is still
// reserved, so call Release once the work has stopped.
func (l *Lease) Context() context.Context {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.ctx == nil {
		values := context.WithValue(context.WithoutCancel(l.values), leaseKey{}, l)
		values = guard.With(values, guard.Fence{Scope: l.req.Name, Token: l.holder.Token()})
		l.ctx, l.cancel = context.WithCancelCause(values)
		if l.cause != nil {
			l.cancel(l.cause)
		}
	}
	return l.ctx
}

// end cancels the context. The caller must hold mu.
func (l *Lease) end(cause error) {
	if l.cause != nil {
		return
	}

	l.cause = cause
	if l.ctx != nil {
		l.cancel(cause)
	}
}

// Done is shorthand for Context().Done().
func (l *Lease) Done() <-chan struct{} { return l.Context().Done() }

// renewErr returns why the last renewal failed, or nil if it succeeded. The client keeps retrying, and
// the lease is valid until Err says otherwise.
func (l *Lease) renewErr() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.holder.RenewErr()
}

// Err returns the cause of Context, or nil if it has not ended. It reads the clock, so it reports
// expiry even if the timer has not fired yet.
func (l *Lease) Err() error {
	l.step((*holder.Holder).CheckExpiry)
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.cause
}

// step feeds an event to the holder and performs the resulting action. Sending renewals and
// reclaims is left to the caller.
func (l *Lease) step(event func(*holder.Holder, clock.Instant) holder.Action) holder.Action {
	l.mu.Lock()
	defer l.mu.Unlock()

	action := event(&l.holder, l.client.clock.Now())
	if action != holder.Ignore && l.direct != nil {
		l.track() // every action needs the state that the direct path left out
	}

	switch action {
	case holder.Extend: // the lease is valid until a new deadline
		l.arm()
	case holder.End: // the application must stop
		l.finish()
	case holder.Settle: // it had ended already, and now needs no release either
		l.settle()
	}
	return action
}

// arm schedules expiry at the new deadline. The caller must hold mu.
func (l *Lease) arm() {
	l.client.deadlines.schedule(&l.expiry, l.holder.Deadline())
	signal(l.wake)
	signal(l.renewed)
}

// finish cancels the context and stops renewals. The caller must hold mu.
func (l *Lease) finish() {
	signal(l.wake)
	l.end(l.holder.Err())
	l.client.renewer.remove(l)
	if !l.holder.NeedsRelease() {
		l.settle()
	}
}

// whenSettled returns a channel that is closed once no more requests need to be sent.
func (l *Lease) whenSettled() <-chan struct{} {
	l.client.mu.Lock()
	defer l.client.mu.Unlock()

	if l.settled {
		return closedChannel
	}
	if l.settledWait == nil {
		l.settledWait = make(chan struct{})
	}
	return l.settledWait
}

var closedChannel = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// settle cleans up once nothing is left to release. If the lease was never held, attempt.quit
// cleans up instead. The caller must hold mu.
func (l *Lease) settle() {
	if !l.wasHeld() {
		return
	}

	l.client.deadlines.cancel(&l.expiry)
	if !l.releasing {
		l.client.settle(l, nil)
	}
}

// wasHeld reports whether the lease has ever been valid. Only then does it have a deadline. The
// caller must hold mu.
func (l *Lease) wasHeld() bool { return l.holder.Deadline() != 0 }

// attempted records and returns the send time of an acquire request.
func (l *Lease) attempted() (sent clock.Instant) {
	l.step(func(h *holder.Holder, now clock.Instant) holder.Action {
		sent = now

		// These refer to an earlier request.
		l.inbox.position = 0
		l.inbox.timedOut = false

		return h.Attempted(now)
	})
	return sent
}

// renewFailed records a transient renewal or reclaim error.
func (l *Lease) renewFailed(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// One try that times out must not hide a refusal, which needs an operator.
	wasRefused := errs.IsAny(l.holder.RenewErr(), leases.ErrDenied, leases.ErrUnauthenticated)
	if wasRefused && errors.Is(err, leases.ErrUnknownOutcome) {
		return
	}

	l.holder.RenewFailed(err)
}

// stage returns the holder's stage and, if it has ended, the reason.
func (l *Lease) stage() (holder.Stage, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.holder.Stage(), l.holder.Err()
}

// reclaimRequest describes the lease to a cluster that has lost its record of it in a takeover.
func (l *Lease) reclaimRequest() leases.ReclaimRequest {
	l.mu.Lock()
	defer l.mu.Unlock()

	return leases.ReclaimRequest{
		Ref: l.holder.Ref(), Proof: l.proof, TTL: l.req.TTL, Owner: l.req.Owner, Attributes: l.req.Attributes,
		AcquiredAt: l.acquiredAt,
	}
}
