package transport

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// promptRenewal is a response time that shows that a member has no backlog.
const promptRenewal = 500 * time.Millisecond

// session implements leases.Session: it acquires, renews and releases a client's leases at one node.
//
// One RPC per request would be simpler. But a client may hold or wait for thousands of leases, and
// the node must be able to send it events, so all requests share one gRPC stream. Each is a call with
// an ID, and replies arrive in any order. The methods in this file validate a request and make the
// call. session_io.go queues, batches and completes calls, and session_open.go opens the stream.
//
// A queued call is completed at most once: by its reply or by the end of the session. Only a caller
// that has stopped waiting gets no result. A session that has ended is never used again.
type session struct {
	conn   *Conn
	link   *link  // the session holds a reference until it ends
	domain string // empty in a session at the serving node
	stream sessionStream
	cancel context.CancelCauseFunc // ends the stream
	info   leases.Info             // from the first response
	on     func(leases.Event)      // may be nil
	wake   chan struct{}           // wakes the sender; capacity 1
	sent   chan struct{}           // wakes leaveIfStalled; capacity 1, or nil if that does not run
	done   chan struct{}           // closed after err is set

	balanced bool        // the link may lead through a load balancer
	settled  atomic.Bool // the member has no backlog: a lease has been renewed or reclaimed within promptRenewal

	renewInterval atomic.Uint32 // in milliseconds, from the latest response that had one

	delivering []*call // a buffer for deliver, which only the receiving goroutine calls

	mu         sync.Mutex       // guards the fields below
	err        error            // why the session ended; nil while it is open
	acquires   []*call          // unsent acquires
	urgent     []*call          // all other unsent calls; they go first, so that no renewal waits
	token      string           // a new OIDC token to send, or empty
	inFlight   map[uint64]*call // by ID, the calls that were sent and whose callers still wait
	lastID     uint64           // of the latest call, and so the number of calls sent
	replies    uint64           // the number of replies received
	sending    bool             // a goroutine is in sendQueued, or a send has failed
	concurrent bool             // the latest response with replies had several
}

var _ leases.Session = (*session)(nil)

// Info implements leases.Session.
func (s *session) Info() leases.Info {
	info := s.info
	info.RenewInterval = wire.FromMillis(s.renewInterval.Load())
	if info.ReconnectTime == 0 || !s.balanced || !s.settled.Load() {
		return info
	}

	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()

	// ReconnectTime is how long the node expects all its clients to need for reconnecting, and the
	// client extends its timeouts by it. But a balancer may lead to a silent site several times in a
	// row, so its clients have no time for a long wait.
	if s.dependsOnBalancer() {
		info.ReconnectTime = 0
	}
	return info
}

// inFallbackMode reports whether the node stores leases in the arbiter instead of the Raft log.
func (s *session) inFallbackMode() bool { return s.info.Shards > 0 }

// Done implements leases.Session.
func (s *session) Done() <-chan struct{} { return s.done }

// Err implements leases.Session.
func (s *session) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.err
}

// Close ends the session without waiting for the node.
func (s *session) Close() error {
	s.end(fmt.Errorf("%w: session with node %s", leases.ErrClosed, s.info.Node))
	return nil
}

// Acquire implements leases.Session.
func (s *session) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	var msg wire.AcquireCall
	if err := msg.Set(req); err != nil {
		return leases.Grant{}, err
	}

	reply, err := s.do(ctx, &msg.Call)
	if err != nil {
		return leases.Grant{}, err
	}
	return wire.FromGranted(reply.Granted)
}

// StartAcquire is a non-blocking Acquire. If it returns true, done is called exactly once, at the
// latest when the session ends, and must not block. If it returns false, nothing was started and
// Acquire returns the reason.
func (s *session) StartAcquire(req leases.AcquireRequest, done func(leases.Grant, error)) bool {
	m := new(struct { // one allocation for the call and its message
		call
		wire.AcquireCall
	})
	if err := m.Set(req); err != nil {
		return false
	}

	m.call = call{msg: &m.Call, onAcquired: done}
	return s.enqueue(context.Background(), &m.call) == nil
}

// StartRelease is a non-blocking Release, with the same contract as StartAcquire.
func (s *session) StartRelease(held leases.Ref, done func(error)) bool {
	m := new(struct {
		call
		wire.ReleaseCall
	})
	if err := m.Set(held); err != nil {
		return false
	}

	m.call = call{msg: &m.Call, onReleased: done}
	return s.enqueue(context.Background(), &m.call) == nil
}

// Withdraw implements leases.Session.
func (s *session) Withdraw(ctx context.Context, name string, id leases.ID) error {
	if err := wire.ValidateAttempt(name, id); err != nil {
		return err
	}

	withdraw := &coorddv1.Withdraw{Name: name, Attempt: id[:]}
	_, err := s.do(ctx, &coorddv1.Call{Call: &coorddv1.Call_Withdraw{Withdraw: withdraw}})
	return err
}

// Release implements leases.Session.
func (s *session) Release(ctx context.Context, held leases.Ref) error {
	var msg wire.ReleaseCall
	if err := msg.Set(held); err != nil {
		return err
	}

	_, err := s.do(ctx, &msg.Call)
	return err
}

// Transfer implements leases.Session.
func (s *session) Transfer(ctx context.Context, held leases.Ref, to leases.ID) (bool, error) {
	if err := held.Validate(); err != nil {
		return false, err
	}
	if err := wire.ValidateSuccessor(to); err != nil {
		return false, err
	}

	reply, err := s.do(ctx, &coorddv1.Call{Call: &coorddv1.Call_Transfer{Transfer: wire.ToTransfer(held, to)}})
	if err != nil {
		return false, err
	}
	return reply.Transferred, nil
}

// Renew implements leases.Session. It splits a large batch into several calls, and returns no
// results if any of them fails.
func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	var msgs []*coorddv1.Call
	for part := range slices.Chunk(held, wire.MaxRenewLeases) {
		renew := &coorddv1.Renew{Leases: make([]*coorddv1.LeaseRef, len(part))}
		for i, ref := range part {
			if err := ref.Validate(); err != nil {
				return nil, err
			}
			renew.Leases[i] = wire.ToRef(ref)
		}
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: renew}})
	}

	// In fallback mode, an empty renewal is a ping, whose error says whether the arbiter is slow.
	if len(held) == 0 && s.inFallbackMode() {
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: &coorddv1.Renew{}}})
	}

	return s.extend(ctx, msgs)
}

// Reclaim implements leases.Session. A reclaim restores leases that the cluster may not know after a
// failover to the arbiter. It splits batches as Renew does.
func (s *session) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	if err := wire.ValidateReclaimEpoch(epoch); err != nil {
		return nil, err
	}

	var msgs []*coorddv1.Call
	for part := range slices.Chunk(held, wire.MaxReclaimLeases) {
		reclaim := &coorddv1.Reclaim{Epoch: epoch, Leases: make([]*coorddv1.ReclaimLease, len(part))}
		for i, req := range part {
			if err := wire.ValidateReclaim(req); err != nil {
				return nil, err
			}
			reclaim.Leases[i] = wire.ToReclaimLease(req)
		}
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Reclaim{Reclaim: reclaim}})
	}

	return s.extend(ctx, msgs)
}

// extend sends renewals or reclaims, and returns a result for each lease.
func (s *session) extend(ctx context.Context, msgs []*coorddv1.Call) ([]error, error) {
	if len(msgs) == 0 {
		return nil, nil
	}

	// If the node knows how long the client waits, it can delay the calls to share a write at the arbiter.
	start := time.Now()
	if deadline, ok := ctx.Deadline(); ok && s.inFallbackMode() {
		for _, msg := range msgs {
			msg.TimeoutMs = wire.MillisUp(max(deadline.Sub(start), time.Millisecond))
		}
	}

	results, err := s.doBatch(ctx, msgs)
	if err != nil {
		return nil, err
	}

	anyExtended := slices.Contains(results, nil)
	if anyExtended && time.Since(start) < promptRenewal {
		s.settled.Store(true)
	}
	return results, nil
}

// doBatch makes the calls and returns their per-lease results in order, or the first call error.
func (s *session) doBatch(ctx context.Context, msgs []*coorddv1.Call) ([]error, error) {
	calls := make([]*call, len(msgs))
	for i, msg := range msgs {
		calls[i] = newCall(msg)
	}
	if err := s.enqueue(ctx, calls...); err != nil {
		return nil, err
	}

	var results []error
	for i, c := range calls {
		reply, err := s.wait(ctx, c)
		if err != nil {
			for _, rest := range calls[i:] {
				s.abandon(rest)
			}
			return nil, err
		}

		got := len(reply.Renewed)
		want := len(c.msg.GetRenew().GetLeases()) + len(c.msg.GetReclaim().GetLeases())
		if got != want {
			return nil, &wire.InternalError{
				Reason: fmt.Sprintf("node %s returned %d results for %d leases", s.info.Node, got, want),
			}
		}

		s.renewInterval.Store(reply.RenewIntervalMs)
		for _, st := range reply.Renewed {
			results = append(results, wire.FromStatus(st))
		}
	}
	return results, nil
}

// do makes one call and waits for its reply.
func (s *session) do(ctx context.Context, msg *coorddv1.Call) (*coorddv1.Reply, error) {
	c := newCall(msg)
	if err := s.enqueue(ctx, c); err != nil {
		return nil, err
	}
	return s.wait(ctx, c)
}
