package k8slock

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/tools/leaderelection/resourcelock"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/client/k8slock/internal/testhook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// requestTimeout limits each request, so that leaderelection can log the failure and retry.
const requestTimeout = 5 * time.Second

// stoppedLeading is the event that leaderelection records before it calls OnStoppedLeading. It is
// the only way to distinguish the end of a term from a failed renewal.
const stoppedLeading = "stopped leading"

// Lock implements resourcelock.Interface for one candidate. Only one LeaderElector at a time may
// call Get, Create, Update and RecordEvent. The other methods are safe for concurrent use.
type Lock struct {
	client         *client.Client
	name, identity string
	events         resourcelock.EventRecorder // may be nil
	object         runtime.Object
	clock          clock.Clock // must match the client's clock

	mu          sync.Mutex    // guards the fields below
	term        *term         // nil unless leading
	latest      *client.Lease // nil before the first term
	previous    *client.Lease // the previous term's lease, which may still need a release
	transitions int           // highest LeaderTransitions seen
	loss        context.Context
	cancelLoss  context.CancelCauseFunc // cancels loss when the current or next term's lease ends
}

var _ resourcelock.Interface = (*Lock)(nil)

func init() { testhook.SetClock = func(l any, c clock.Clock) { l.(*Lock).clock = c } }

// Option configures a Lock.
type Option func(*Lock)

// Identity sets the candidate's name, such as its pod name: 1 to leases.MaxLabel bytes of printable
// UTF-8. The default is the hostname plus a random ID. Unlike with a Lease object, two candidates
// with the same identity never lead at the same time.
func Identity(id string) Option { return func(l *Lock) { l.identity = id } }

// Events records leadership changes with r as events on object, such as the candidate's pod.
func Events(r resourcelock.EventRecorder, object runtime.Object) Option {
	return func(l *Lock) {
		l.events = r
		l.object = object
	}
}

// New returns one candidate's lock on the named lease. The client must use the default clock, and
// the caller must close it after the election. New returns leases.ErrInvalid for an invalid name or
// identity.
func New(c *client.Client, name string, opts ...Option) (*Lock, error) {
	l := &Lock{client: c, name: name, identity: defaultIdentity(), clock: clock.System()}
	for _, opt := range opts {
		opt(l)
	}
	if l.identity == "" {
		return nil, leases.Invalidf("identity", "", "1 to %d bytes of printable UTF-8", leases.MaxLabel)
	}

	req := leases.AcquireRequest{
		Name: name, Attempt: leases.NewID(), TTL: client.DefaultTTL, Owner: leases.Owner{Label: l.identity},
	}
	if err := req.Validate(); err != nil {
		return nil, err
	}

	l.loss, l.cancelLoss = context.WithCancelCause(context.Background())
	return l, nil
}

func defaultIdentity() string {
	host, _ := os.Hostname() // optional: the ID alone is unique
	return fmt.Sprintf("%s_%v", host, leases.NewID())
}

// Get returns the election record. While this candidate leads, that is the record it last wrote.
// After it loses the lease, Get fails until the term ends. Otherwise Get queries the cluster.
func (l *Lock) Get(ctx context.Context) (*resourcelock.LeaderElectionRecord, []byte, error) {
	if t := l.current(); t != nil {
		if err := t.err(); err != nil {
			return nil, nil, err
		}
		return encode(t.record)
	}

	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	s, err := l.client.Get(ctx, l.name)
	if err != nil {
		return nil, nil, err
	}

	r, err := l.observe(s)
	if err != nil {
		return nil, nil, err
	}
	return encode(r)
}

// Create is the same as Update.
func (l *Lock) Create(ctx context.Context, r resourcelock.LeaderElectionRecord) error {
	return l.Update(ctx, r)
}

// Update acquires, renews or releases the lease. If this candidate is not leading, it tries to
// acquire the lease for LeaseDurationSeconds. If it is, Update waits until the lease will outlast
// leaderelection's next deadline. An empty HolderIdentity releases the lease.
//
// If another candidate holds the lease, the error matches both leases.ErrHeld and
// apierrors.IsConflict. If this candidate's lease has ended, it matches leases.ErrLost, ErrExpired,
// ErrReleased or ErrClosed. Other errors come from TryAcquire, Release or ctx.
func (l *Lock) Update(ctx context.Context, r resourcelock.LeaderElectionRecord) error {
	t := l.current()
	switch {
	case r.HolderIdentity == "":
		return t.release(ctx)
	case r.HolderIdentity != l.identity:
		return leases.Invalidf("holder identity", r.HolderIdentity, "the lock's identity, %s", l.identity)
	case t == nil:
		return l.acquire(ctx, r)
	default:
		return l.renew(ctx, t, r)
	}
}

// RecordEvent records a leadership change.
func (l *Lock) RecordEvent(event string) {
	if event == stoppedLeading {
		l.stop()
	}
	if l.events != nil {
		l.events.Eventf(l.object, corev1.EventTypeNormal, "LeaderElection", "%s %s", l.identity, event)
	}
}

// Identity returns the candidate's name.
func (l *Lock) Identity() string { return l.identity }

// Describe returns the lock's name for logs.
func (l *Lock) Describe() string { return "coordd/" + l.name }

// Token returns the fencing token of the latest term, or 0 before the first. Read it once at the
// start of OnStartedLeading, because a later call may return a later term's token.
func (l *Lock) Token() tokens.Token {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.latest == nil {
		return 0
	}
	return l.latest.Token()
}

// Context returns the latest lease's context (see client.Lease.Context). It usually ends before
// leaderelection notices the loss. Before the first term it is already canceled, with
// leases.ErrNotHeld.
func (l *Lock) Context() context.Context {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.latest == nil {
		ctx, cancel := context.WithCancelCause(context.Background())
		cancel(&leases.NotHeldError{Name: l.name})
		return ctx
	}
	return l.latest.Context()
}

// Bind returns a context for one call of leaderelection's Run. It is canceled as soon as the lease
// acquired in that call ends, with the same cause. Call the cancel function after Run returns.
func (l *Lock) Bind(ctx context.Context) (context.Context, context.CancelFunc) {
	l.mu.Lock()
	loss := l.loss
	l.mu.Unlock()
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(loss, func() { cancel(context.Cause(loss)) })
	return ctx, func() { stop(); cancel(nil) }
}

// current returns the current term, or nil.
func (l *Lock) current() *term {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.term
}
