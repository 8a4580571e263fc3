package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// An acquire can wait for hours, so excess acquires are rejected. Other calls finish quickly, so at
// their limits the server stops reading the stream instead.
const (
	maxOtherCalls   = 16384           // releases, transfers, withdrawals and rejections
	openTimeout     = 5 * time.Second // for the first message of a stream
	drainTimeout    = 200 * time.Millisecond
	shutdownTimeout = time.Second // for final calls and messages
)

var errClientClosed = errors.New("client closed the session")

func (s *Service) serveSession(
	stream grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse],
) error {
	ctx, end := context.WithCancelCause(stream.Context())
	c := &serverStream{
		Service: s, stream: stream, caller: callOf(ctx), ctx: ctx, end: end,
		first: make(chan *coorddv1.SessionRequest, 1), opened: make(chan struct{}),
		out:      newOutbox(),
		acquires: make(chan struct{}, s.maxAcquires), renews: make(chan struct{}, wire.MaxRenews),
		others: make(chan struct{}, maxOtherCalls), pausing: make(chan struct{}, 1),
		idle: make(chan struct{}),
	}
	defer end(nil)
	c.quota = c.caller.quota()
	c.overQuota = c.quota.CheckRoom(quotas.CountSessions, s.maxSessions)
	if c.overQuota == nil {
		c.quota.Add(quotas.CountSessions, 1)
		defer c.quota.Add(quotas.CountSessions, -1)
	} else { // it may be a holder that must renew
		reason := &leases.UnavailableError{Reason: c.overQuota.Error()}
		defer time.AfterFunc(admission.OverQuotaLifetime, func() { end(reason) }).Stop()
	}
	if c.throttled() && admission.CheckPausedRoom(c.quota, s.maxSessions) != nil {
		admission.AwaitRejectionBatch(ctx, c.quota) // or clients would replace the ended sessions at once
	}

	isNew := metadata.ValueFromIncomingContext(ctx, wire.NewClientHeader) != nil
	var err error
	if c.client, err = admission.BeginSession(localAddr(ctx), isNew); err == nil {
		defer c.client.End()
		s.running.Go(c.read)
		err = c.open()
	}
	if err == nil {
		err = c.run()
	} else {
		stream.Send(&coorddv1.SessionResponse{Status: wire.ToStatus(err)})
	}

	// Otherwise a client could replace each session before it must pause.
	admission.AddFailures(localAddr(ctx), c.out.rejections.Load()/admission.UnaryRejection)
	if err == errClientClosed {
		return nil
	}
	return wire.ToGRPC(err)
}

// serverStream is the server side of a Session stream. One goroutine reads, one writes, and the
// handler waits for the end. Each call gets a goroutine unless it can complete by callback. If
// that happens at once, as at a delegate, the reader also sends the reply.
type serverStream struct {
	*Service
	stream    grpc.BidiStreamingServer[coorddv1.SessionRequest, coorddv1.SessionResponse]
	caller    call
	client    *admission.Session
	quota     *quotas.Quota   // the caller's own
	overQuota error           // if set, the session rejects acquires and ends soon
	ctx       context.Context // canceled when the stream ends
	end       context.CancelCauseFunc

	first   chan *coorddv1.SessionRequest // passes the first message from read to open
	opened  chan struct{}                 // closed when session is set
	domain  string
	session leases.Session
	async   asyncSession // session, if it supports callbacks

	// held while taking messages from out and sending them; never unlocked after the last
	sendMu                   sync.Mutex
	out                      *outbox
	acquires, renews, others chan struct{} // semaphores, held until the reply leaves the outbox
	pausing                  chan struct{} // lets either the reader or startQueued wait in throttle
	takingPlaces             atomic.Bool   // for one batch of rejections
	lastID                   uint64        // used only by the reader

	mu       sync.Mutex    // guards the fields below
	calls    int           // calls in progress
	draining bool          // no new calls may start
	idle     chan struct{} // closed when draining and calls is 0
	queued   []queuedCall  // calls that hold a slot in others, and wait for one of their rule
}

// open waits for the first message and opens the backend session.
func (ss *serverStream) open() error {
	ctx, cancel := context.WithTimeout(ss.ctx, openTimeout)
	defer cancel()
	var msg *coorddv1.SessionRequest
	select {
	case msg = <-ss.first:
	case <-ss.closing.Done():
		return ErrClosing
	case <-ctx.Done():
		if ss.ctx.Err() != nil {
			return context.Cause(ss.ctx)
		}
		return &leases.InvalidError{
			Field: "first message", Value: "none", Want: fmt.Sprintf("an Open within %v", openTimeout),
		}
	}
	if msg.Open == nil || len(msg.Calls) > 0 {
		return &leases.InvalidError{
			Field: "first message", Value: "missing Open, or Open with calls", Want: "only an Open",
		}
	}

	id, err := leases.IDFromBytes("session", msg.Open.Session)
	if err != nil {
		return err
	}
	if id.IsZero() {
		return &leases.InvalidError{Field: "session", Value: "zeros", Want: "16 random bytes"}
	}

	var pinned leases.ID
	if len(msg.Open.Cluster) > 0 {
		if pinned, err = leases.IDFromBytes("cluster", msg.Open.Cluster); err != nil {
			return err
		}
	}
	if err := leases.ValidateDomain(msg.Open.Domain); msg.Open.Domain != "" && err != nil {
		return err
	}

	ss.domain = msg.Open.Domain
	if ss.domain != "" { // opening takes a free domain
		if err := ss.caller.requirePart(auth.Acquire, msg.Open.Domain+"/"); err != nil {
			return err
		}
	}

	session, err := ss.beginSession(ctx, id, msg.Open.Domain)
	if err != nil {
		return err
	}
	if got := session.Info().Cluster; !pinned.IsZero() && pinned != got {
		session.Close()
		return &leases.WrongClusterError{Want: pinned, Got: got}
	}

	ss.session = session
	ss.async, _ = session.(asyncSession)
	return nil
}

func (ss *serverStream) beginSession(ctx context.Context, id leases.ID, domain string) (s leases.Session, err error) {
	defer func() {
		if p := recover(); p != nil {
			s, err = nil, panicError(ss.log, "Open", p)
		}
	}()

	mayQueue := slices.Contains(metadata.ValueFromIncomingContext(ctx, wire.ForwardHeader), wire.ForwardIfBusy)
	if mayQueue && domain != "" {
		if ss.opens.MayReject() { // the client's search knows who should take a free domain
			return nil, &leases.UnavailableError{Reason: "search for the delegate of " + domain}
		}
		_ = ss.stream.SendHeader(nil) // as below, because finding the delegate may wait for the leader
	}

	backend := ss.backend
	if WantsForwarding(ctx) {
		backend = ss.cluster
	}

	s, err = backend.Open(ctx, id, domain, ss.out.event)
	if mayQueue && admission.NotServed(err) && (domain != "" || !ss.opens.MayReject()) {
		_ = ss.stream.SendHeader(nil) // tells the client that the connection works
		waiting, stop := ss.untilClosed(ctx, 0)
		defer stop()
		err = ss.opens.Wait(waiting, domain, func(ctx context.Context) (err error) {
			s, err = ss.cluster.Open(ctx, id, domain, ss.out.event)
			return err
		})
	}

	switch {
	case errors.Is(err, leases.ErrClosed):
		return nil, ErrClosing
	case err != nil && ctx.Err() != nil && ss.ctx.Err() == nil:
		// No call has started, so the outcome is not unknown.
		return nil, &leases.UnavailableError{Reason: fmt.Sprintf("opening the session timed out after %v", openTimeout)}
	}
	return s, err
}

// run serves the stream until it ends and returns the reason.
func (ss *serverStream) run() error {
	info := ss.session.Info() // the leader's, if the session is forwarded
	info.ReconnectTime = max(info.ReconnectTime, admission.ReconnectTime(localAddr(ss.ctx)))
	opened := wire.ToOpened(info)
	opened.RenewIntervalMs = ss.renewIntervalMs(ss.domain)
	opened.ReconnectTicket = admission.TicketFor(localAddr(ss.ctx))
	if ss.members != nil {
		opened.Members, opened.Standbys = ss.members()
	}

	written := make(chan struct{})
	ss.sendMu.Lock() // for write, whose first message must precede all replies
	ss.running.Go(func() {
		defer close(written)
		ss.write(&coorddv1.SessionResponse{Opened: opened})
	})

	ss.client.Touch(false)
	close(ss.opened)

	var err error
	select {
	case <-ss.session.Done():
		if err = ss.session.Err(); err == nil || errors.Is(err, leases.ErrClosed) {
			err = ErrClosing
		}
		// Let the backend finish its calls, because it knows their outcomes.
		ss.awaitCalls(drainTimeout)
	case <-ss.closing.Done():
		err = ErrClosing
	case <-ss.ctx.Done():
		err = context.Cause(ss.ctx)
	}

	ss.session.Close()
	ss.end(err)
	ss.awaitCalls(shutdownTimeout)
	last := &coorddv1.SessionResponse{}
	if err != errClientClosed {
		last.Status = wire.ToStatus(err)
	}

	ss.out.close(last)
	select {
	case <-written:
	case <-ss.stream.Context().Done():
	case <-time.After(shutdownTimeout):
	}
	if dropped := ss.out.droppedEvents(); dropped > 0 {
		ss.log.Warn("dropped events for a slow client", "dropped", dropped)
	}
	return err
}

// freeSharedSlot frees the slot of its rule that a call holds together with slot, if any. A forwarded
// call has one at the other member, and two members could wait for each other.
func (ss *serverStream) freeSharedSlot(slot chan struct{}) {
	if slot == ss.others && ss.throttled() {
		<-ss.quota.Releases
	}
}

// beginCall reports whether a call may start. If so, the caller must call endCall.
func (ss *serverStream) beginCall() bool {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	if !ss.draining {
		ss.calls++
	}
	return !ss.draining
}

func (ss *serverStream) endCall() {
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.calls--
	if ss.draining && ss.calls == 0 {
		close(ss.idle)
	}
}

// awaitCalls rejects new calls and waits up to d for those in progress.
func (ss *serverStream) awaitCalls(d time.Duration) {
	ss.mu.Lock()
	if !ss.draining && ss.calls == 0 {
		close(ss.idle)
	}
	ss.draining = true
	ss.mu.Unlock()
	select {
	case <-ss.idle:
	case <-time.After(d):
	}
}

func (ss *serverStream) read() {
	for {
		msg, err := ss.stream.Recv()
		switch {
		case errors.Is(err, io.EOF), err != nil && ss.stream.Context().Err() != nil:
			ss.end(errClientClosed)
			return
		case err != nil: // gRPC has already sent the error, such as an oversized message
			ss.end(wire.FromGRPC(err))
			return
		}
		select {
		case <-ss.opened:
			ss.out.hold(true)
			err = ss.dispatch(msg)
			ss.flush()
		default:
			err = ss.dispatchFirst(msg)
		}
		if err != nil {
			ss.end(err)
			return
		}
	}
}

// dispatchFirst passes the first message to open and waits for the result.
func (ss *serverStream) dispatchFirst(msg *coorddv1.SessionRequest) error {
	ss.first <- msg
	select {
	case <-ss.opened:
		return nil
	case <-ss.ctx.Done():
		return context.Cause(ss.ctx)
	}
}

// flush sends the replies that were queued during dispatch, or leaves them to a busy writer.
func (ss *serverStream) flush() {
	switch {
	case !ss.out.hold(false):
	// A reader that blocks here would not count against its rule's throttled sessions.
	case !(ss.throttled() && ss.quota.Partial()) && ss.sendMu.TryLock():
		defer ss.sendMu.Unlock()
		ss.sendQueued()
	default:
		ss.out.signal()
	}
}

// write sends messages until the last one. The caller must have locked sendMu.
func (ss *serverStream) write(first *coorddv1.SessionResponse) {
	for ok := ss.send(first); ok; ss.sendMu.Lock() {
		last, sent := ss.sendQueued()
		if last != nil {
			ss.send(last)
		}
		if last != nil || !sent {
			return
		}
		ss.sendMu.Unlock()
		select {
		case <-ss.out.wake:
		case <-ss.stream.Context().Done():
			ok = false
		}
	}
}

// sendQueued empties the outbox and returns its final message, if any. It returns false if the
// stream is broken. The caller must hold sendMu.
func (ss *serverStream) sendQueued() (last *coorddv1.SessionResponse, ok bool) {
	for {
		msg, last := ss.out.next()
		if msg == nil || !ss.send(msg) {
			return last, msg == nil
		}
	}
}

func (ss *serverStream) send(msg *coorddv1.SessionResponse) bool {
	err := ss.stream.Send(msg)
	if err != nil {
		ss.end(errClientClosed)
	}
	return err == nil
}
