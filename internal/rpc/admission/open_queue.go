package admission

import (
	"context"
	"errors"
	"hash/crc32"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
)

// Recovery says where a node that does not serve expects service to resume.
type Recovery int

const (
	// RecoveryUnknown queues reconnecting clients only if there are many.
	RecoveryUnknown Recovery = iota
	// RecoveryHere queues them all. Behind a load balancer, their next connection could only be worse.
	RecoveryHere
	// RecoveryElsewhere rejects them all, so that they look for another node.
	RecoveryElsewhere
)

// OpenQueue holds the sessions of clients that reconnect at once, until a node serves. A client that
// is rejected or redirected dials other members, and thousands of handshakes would outlast the leases.
// Only a member can tell how many clients there are. Each entry is a stream, so the limits on streams
// and on the time to open one apply. It is safe for concurrent use.
type OpenQueue struct {
	recovery func() Recovery
	// turns[0] is for the serving node. Domains are hashed to the rest, so that one without a delegate
	// holds up few others.
	turns [openTurns]openTurn

	mu      sync.Mutex // guards emptyAt
	emptyAt time.Time  // of the leaky bucket of rejections
}

type openTurn struct {
	turn      chan struct{} // held by the one session that retries; guards succeeded
	succeeded time.Time     // when a retry last opened a session
}

// NewOpenQueue returns an empty queue. recovery may be nil.
func NewOpenQueue(recovery func() Recovery) *OpenQueue {
	if recovery == nil {
		recovery = func() Recovery { return RecoveryUnknown }
	}
	q := &OpenQueue{recovery: recovery}
	for i := range q.turns {
		q.turns[i].turn = make(chan struct{}, 1)
	}
	return q
}

// MayReject reports whether another client may be turned away, and counts it if so.
func (q *OpenQueue) MayReject() bool {
	if r := q.recovery(); r != RecoveryUnknown {
		return r == RecoveryElsewhere
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	level := max(time.Until(q.emptyAt), 0) + redirectInterval
	if level <= redirectBurst {
		q.emptyAt = time.Now().Add(level)
	}
	return level <= redirectBurst
}

// Wait calls open until it no longer fails for want of a serving node, only other nodes can serve, or
// ctx ends. One caller retries, and its success releases all the others.
func (q *OpenQueue) Wait(ctx context.Context, domain string, open func(context.Context) error) error {
	t := &q.turns[0]
	if domain != "" {
		t = &q.turns[1+crc32.ChecksumIEEE([]byte(domain))%uint32(len(q.turns)-1)]
	}

	for {
		arrived := time.Now()
		select {
		case t.turn <- struct{}{}:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if !t.succeeded.After(arrived) {
			defer func() { <-t.turn }()
			return q.retry(ctx, t, open)
		}
		<-t.turn
		if err := open(ctx); !NotServed(err) {
			return err
		}
	}
}

// retry requires the turn.
func (q *OpenQueue) retry(ctx context.Context, t *openTurn, open func(context.Context) error) error {
	for {
		try, cancel := context.WithTimeout(ctx, openTryTimeout) // the leader may be frozen
		err := open(try)
		cancel()
		if err == nil {
			t.succeeded = time.Now()
		}
		if !NotServed(err) || q.recovery() == RecoveryElsewhere {
			return err
		}
		select {
		case <-time.After(openRetryDelay):
		case <-ctx.Done():
			return err
		}
	}
}

// Queued returns a backend for unary calls that holds them in a queue if many fail for want of a serving
// node. Otherwise the clients' retries would use the CPU that the failover needs. b must forward calls.
// recovery may be nil.
func Queued(b leases.Backend, recovery func() Recovery) leases.Backend {
	return queuedBackend{b, NewOpenQueue(recovery)}
}

type queuedBackend struct {
	leases.Backend
	queue *OpenQueue
}

func (b queuedBackend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (s leases.Session, err error) {
	open := func(ctx context.Context) (err error) {
		s, err = b.Backend.Open(ctx, id, domain, on)
		return err
	}
	if err = open(ctx); !NotServed(err) || b.queue.MayReject() {
		return s, err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, maxHold, err)
	defer cancel()
	err = b.queue.Wait(ctx, domain, open)
	return s, err
}

// NotServed reports whether err means that the session did not reach a serving node.
func NotServed(err error) bool {
	return errors.Is(err, leases.ErrNotLeader) || errors.Is(err, leases.ErrNoQuorum) ||
		errors.Is(err, leases.ErrUnavailable)
}
