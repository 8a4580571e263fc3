package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// maxUnsent limits the send queue of a session.
const maxUnsent = 131072

// promptRenewal is a response time that shows that a member has no backlog.
const promptRenewal = 500 * time.Millisecond

// session is the client side of a Session stream. One goroutine sends the queued calls in batches,
// and another receives. On an idle session the caller sends, which saves a change of goroutine.
type session struct {
	conn   *Conn
	link   *link
	domain string
	stream grpc.BidiStreamingClient[coorddv1.SessionRequest, coorddv1.SessionResponse]
	cancel context.CancelCauseFunc // ends the stream
	info   leases.Info
	on     func(leases.Event)
	wake   chan struct{} // wakes the sender
	done   chan struct{} // closed when err is set

	balanced bool        // it leads through a load balancer
	settled  atomic.Bool // it has renewed or reclaimed a lease within promptRenewal

	renewInterval atomic.Uint32 // in milliseconds, from the latest response that had one

	// Only receive uses these.
	delivering []*call // buffer for deliver

	mu         sync.Mutex // guards the fields below
	err        error      // why the session ended
	lastID     uint64
	replies    uint64  // number received
	sending    bool    // a goroutine is in sendQueued
	concurrent bool    // the last response had several replies
	token      string  // a new OIDC token to send
	unsent     []*call // acquires
	urgent     []*call // all other calls, which are sent first
	inFlight   map[uint64]*call
}

var _ leases.Session = (*session)(nil)

// call is a request and the destination of its result.
type call struct {
	msg       *coorddv1.Call // the ID is assigned when it is sent
	abandoned bool           // the caller stopped waiting; guarded by session.mu

	// Exactly one of these is set. The functions must not block.
	result   chan callResult // capacity 1
	done     func(leases.Grant, error)
	released func(error)
}

func (c *call) complete(a callResult) {
	switch {
	case c.result != nil:
		c.result <- a
	case c.released != nil:
		c.released(a.err)
	case a.err != nil:
		c.done(leases.Grant{}, a.err)
	default:
		c.done(wire.FromGranted(a.reply.Granted))
	}
}

type callResult struct {
	reply *coorddv1.Reply
	err   error
}

func (c *Conn) open(
	ctx context.Context, l *link, id leases.ID, domain string, on func(leases.Event),
) (*session, error) {
	return c.openFor(ctx, l, id, domain, func() func(leases.Event) { return on })
}

// openFor opens a session. Once the node has responded, it calls claim for the event handler. claim may
// block until ctx ends.
func (c *Conn) openFor(
	ctx context.Context, l *link, id leases.ID, domain string, claim func() func(leases.Event),
) (_ *session, err error) {
	if second := c.acquireSessionLink(l); second != nil {
		l = second
		defer func() { c.releaseLink(l, err != nil && l.needsRedial(c.suspect(l))) }()
	}

	// ctx limits only the handshake. The stream outlives it.
	streamCtx, cancel := context.WithCancelCause(c.ctx)
	stop := context.AfterFunc(ctx, func() { cancel(context.Cause(ctx)) })
	token := c.cfg.TLS.token() // at most as new as the one that opens the stream
	stream, opened, err := c.openStream(withHeaders(streamCtx, ctx), l, id, domain)
	var on func(leases.Event)
	if err == nil {
		on = claim()
	}
	if !stop() || err != nil || ctx.Err() != nil {
		cancel(nil)
		return nil, l.openError(ctx, err)
	}

	s := &session{
		conn: c, link: l, domain: domain, stream: stream, cancel: cancel, on: on,
		wake: make(chan struct{}, 1), done: make(chan struct{}), inFlight: make(map[uint64]*call),
	}
	if s.info, err = wire.FromOpened(opened); err == nil {
		err = c.checkCluster(s.info.Cluster, true)
	}
	if err != nil {
		cancel(nil)
		return nil, err
	}

	s.renewInterval.Store(opened.RenewIntervalMs)
	c.learnMembers(opened.Members)
	if opened.ReconnectTicket != "" || c.isNew() {
		c.ticket.Store(&opened.ReconnectTicket)
	}
	if !c.startSession(s, token, opened.Standbys) {
		cancel(nil)
		return nil, errConnClosed
	}
	return s, nil
}

// openStream opens the stream and reads the first response.
func (c *Conn) openStream(
	ctx context.Context, l *link, id leases.ID, domain string,
) (grpc.BidiStreamingClient[coorddv1.SessionRequest, coorddv1.SessionResponse], *coorddv1.Opened, error) {
	if c.isNew() {
		ctx = metadata.AppendToOutgoingContext(ctx, wire.NewClientHeader, "true")
	}

	stream, err := coorddv1.NewCoorddClient(l.cc).Session(ctx)
	if err != nil {
		return nil, nil, err
	}

	// A failed Send returns only EOF. Recv returns the real error.
	stream.Send(&coorddv1.SessionRequest{
		Open: &coorddv1.Open{Session: id[:], Cluster: c.pinnedCluster(), Domain: domain},
	})

	first, err := stream.Recv()
	switch {
	case err != nil:
		return nil, nil, err
	case first.GetStatus().GetCode() != coorddv1.Code_CODE_UNSPECIFIED:
		return nil, nil, wire.FromStatus(first.Status)
	case first.Opened == nil:
		return nil, nil, &leases.UnavailableError{Reason: "malformed response: session was not opened"}
	}
	return stream, first.Opened, nil
}

// openError converts an error from opening a stream. A nil err means that ctx was done first.
func (l *link) openError(ctx context.Context, err error) error {
	if errors.Is(err, leases.ErrClosed) || errors.Is(err, leases.ErrUnknownOutcome) {
		// It is the node that closed, not this client, and opening has no side effects.
		return errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	if _, fromGRPC := status.FromError(err); err != nil && !fromGRPC {
		return err // already decoded
	}
	return l.connectError(ctx, err)
}

// Info implements leases.Session.
func (s *session) Info() leases.Info {
	info := s.info
	info.RenewInterval = wire.FromMillis(s.renewInterval.Load())
	if info.ReconnectTime == 0 || !s.balanced || !s.settled.Load() {
		return info
	}
	s.conn.mu.Lock()
	defer s.conn.mu.Unlock()
	if s.dependsOnBalancer() {
		// A balancer may lead to a silent site several times in a row, so its clients have no time for a long wait.
		info.ReconnectTime = 0
	}
	return info
}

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
func (s *session) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	var m wire.AcquireCall
	if err := m.Set(c); err != nil {
		return leases.Grant{}, err
	}
	r, err := s.do(ctx, &m.Call)
	if err != nil {
		return leases.Grant{}, err
	}
	return wire.FromGranted(r.Granted)
}

// StartAcquire is a non-blocking Acquire. If it returns true, done is called exactly once, at the
// latest when the session ends, and must not block. If it returns false, nothing was started and
// Acquire returns the reason.
func (s *session) StartAcquire(req leases.AcquireRequest, done func(leases.Grant, error)) bool {
	m := new(struct { // one allocation for everything
		call
		wire.AcquireCall
	})
	if m.Set(req) != nil {
		return false
	}
	m.call = call{msg: &m.Call, done: done}
	return s.enqueue(context.Background(), &m.call) == nil
}

// StartRelease is a non-blocking Release, with the same contract as StartAcquire.
func (s *session) StartRelease(h leases.Ref, done func(error)) bool {
	m := new(struct {
		call
		wire.ReleaseCall
	})
	if m.Set(h) != nil {
		return false
	}
	m.call = call{msg: &m.Call, released: done}
	return s.enqueue(context.Background(), &m.call) == nil
}

// Withdraw implements leases.Session.
func (s *session) Withdraw(ctx context.Context, name string, id leases.ID) error {
	if err := wire.ValidateAttempt(name, id); err != nil {
		return err
	}
	_, err := s.do(ctx,
		&coorddv1.Call{Call: &coorddv1.Call_Withdraw{Withdraw: &coorddv1.Withdraw{Name: name, Attempt: id[:]}}})
	return err
}

// Release implements leases.Session.
func (s *session) Release(ctx context.Context, h leases.Ref) error {
	var m wire.ReleaseCall
	if err := m.Set(h); err != nil {
		return err
	}
	_, err := s.do(ctx, &m.Call)
	return err
}

// Transfer implements leases.Session.
func (s *session) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	if err := h.Validate(); err != nil {
		return false, err
	}
	if err := wire.ValidateSuccessor(to); err != nil {
		return false, err
	}
	r, err := s.do(ctx, &coorddv1.Call{Call: &coorddv1.Call_Transfer{Transfer: wire.ToTransfer(h, to)}})
	if err != nil {
		return false, err
	}
	return r.Transferred, nil
}

// Renew implements leases.Session. It splits a large batch into several calls, and returns no
// results if any of them fails.
func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	var msgs []*coorddv1.Call
	for part := range slices.Chunk(held, wire.MaxRenewLeases) {
		renew := &coorddv1.Renew{Leases: make([]*coorddv1.LeaseRef, len(part))}
		for i, h := range part {
			if err := h.Validate(); err != nil {
				return nil, err
			}
			renew.Leases[i] = wire.ToRef(h)
		}
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: renew}})
	}
	if len(held) == 0 && s.info.Shards > 0 { // a ping
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Renew{Renew: &coorddv1.Renew{}}})
	}
	return s.extend(ctx, msgs)
}

// extend sends renewals or reclaims.
func (s *session) extend(ctx context.Context, msgs []*coorddv1.Call) ([]error, error) {
	if len(msgs) == 0 {
		return nil, nil
	}

	start := time.Now()
	if deadline, ok := ctx.Deadline(); ok && s.info.Shards > 0 {
		for _, msg := range msgs {
			msg.TimeoutMs = wire.MillisUp(max(deadline.Sub(start), time.Millisecond))
		}
	}

	results, err := s.doBatch(ctx, msgs)
	if err == nil && slices.Contains(results, nil) && time.Since(start) < promptRenewal {
		s.settled.Store(true)
	}
	return results, err
}

// Reclaim implements leases.Session. It splits batches as Renew does.
func (s *session) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	if err := wire.ValidateReclaimEpoch(epoch); err != nil {
		return nil, err
	}

	var msgs []*coorddv1.Call
	for part := range slices.Chunk(held, wire.MaxReclaimLeases) {
		reclaim := &coorddv1.Reclaim{Epoch: epoch, Leases: make([]*coorddv1.ReclaimLease, len(part))}
		for i, c := range part {
			if err := wire.ValidateReclaim(c); err != nil {
				return nil, err
			}
			reclaim.Leases[i] = wire.ToReclaimLease(c)
		}
		msgs = append(msgs, &coorddv1.Call{Call: &coorddv1.Call_Reclaim{Reclaim: reclaim}})
	}
	return s.extend(ctx, msgs)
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

	var each []error
	for i, c := range calls {
		r, err := s.wait(ctx, c)
		if err != nil {
			for _, c := range calls[i:] {
				s.abandon(c)
			}
			return nil, err
		}
		want := len(c.msg.GetRenew().GetLeases()) + len(c.msg.GetReclaim().GetLeases())
		if len(r.Renewed) != want {
			return nil, &wire.InternalError{
				Reason: fmt.Sprintf("node %s returned %d results for %d leases", s.info.Node, len(r.Renewed), want),
			}
		}
		s.renewInterval.Store(r.RenewIntervalMs)
		for _, st := range r.Renewed {
			each = append(each, wire.FromStatus(st))
		}
	}
	return each, nil
}

func newCall(msg *coorddv1.Call) *call { return &call{msg: msg, result: make(chan callResult, 1)} }

func (s *session) do(ctx context.Context, msg *coorddv1.Call) (*coorddv1.Reply, error) {
	c := newCall(msg)
	if err := s.enqueue(ctx, c); err != nil {
		return nil, err
	}
	return s.wait(ctx, c)
}

// enqueue queues all of the calls for sending, or none.
func (s *session) enqueue(ctx context.Context, calls ...*call) error {
	if ctx.Err() != nil {
		return noResponseError(ctx, s.info.Node)
	}
	idle, err := s.push(calls)
	switch {
	case idle:
		s.sendQueued(1)
	case err == nil:
		s.wakeSender()
	}
	return err
}

// push adds calls to the queues. It reports whether the caller may send them itself. That cannot
// block if they are small and the node has responded to everything else.
func (s *session) push(calls []*call) (idle bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return false, errs.Errorf(leases.ErrUnavailable, "session with node %s ended: %v", s.info.Node, s.err)
	}
	if len(s.unsent)+len(s.urgent)+len(calls) > maxUnsent {
		return false, &leases.ExhaustedError{Resource: "calls queued for node " + s.info.Node, Limit: maxUnsent}
	}

	for _, c := range calls {
		if c.msg.GetAcquire() != nil {
			s.unsent = append(s.unsent, c)
		} else {
			s.urgent = append(s.urgent, c)
		}
	}
	return len(s.unsent)+len(s.urgent) == 1 && s.replies == s.lastID && !s.concurrent && calls[0].result == nil, nil
}

func (s *session) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

func (s *session) wait(ctx context.Context, c *call) (*coorddv1.Reply, error) {
	select {
	case a := <-c.result:
		return a.reply, a.err
	case <-ctx.Done():
		s.abandon(c)
		return nil, noResponseError(ctx, s.info.Node)
	}
}

func noResponseError(ctx context.Context, node string) error {
	return fmt.Errorf("%w: no response from node %s: %w", leases.ErrUnknownOutcome, node, context.Cause(ctx))
}

// abandon discards c's response, or skips c if it has not been sent.
func (s *session) abandon(c *call) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.abandoned = true
	delete(s.inFlight, c.msg.Id)
}
