package transport

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime"

	"google.golang.org/grpc/status"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// This file moves a session's calls, such as acquires and renewals, over its gRPC stream. Callers
// add them to a queue. One goroutine, the sender, batches the queued calls into messages, and gives
// each an ID. Another receives the replies, and completes the calls with those IDs. See session for
// the fields.

// maxUnsent limits the send queue of a session.
const maxUnsent = 131072

// call is a request and the destination of its result.
type call struct {
	msg       *coorddv1.Call // the ID is assigned when it is sent
	abandoned bool           // the caller stopped waiting; guarded by session.mu

	// Exactly one of these is set. The functions must not block.
	result     chan callResult // for a caller that waits; capacity 1
	onAcquired func(leases.Grant, error)
	onReleased func(error)
}

type callResult struct {
	reply *coorddv1.Reply
	err   error
}

func newCall(msg *coorddv1.Call) *call { return &call{msg: msg, result: make(chan callResult, 1)} }

// hasCallback reports whether c comes from StartAcquire or StartRelease.
func (c *call) hasCallback() bool { return c.result == nil }

func (c *call) complete(r callResult) {
	switch {
	case c.result != nil:
		c.result <- r
	case c.onReleased != nil:
		c.onReleased(r.err)
	case r.err != nil:
		c.onAcquired(leases.Grant{}, r.err)
	default:
		c.onAcquired(wire.FromGranted(r.reply.Granted))
	}
}

// enqueue queues all of the calls for sending, or none.
func (s *session) enqueue(ctx context.Context, calls ...*call) error {
	if ctx.Err() != nil {
		return noResponseError(ctx, s.info.Node)
	}

	sendNow, err := s.push(calls)
	if err != nil {
		return err
	}

	if sendNow {
		s.sendQueued(1) // one message only, because a second Send could block the caller
	} else {
		s.wakeSender()
	}
	return nil
}

// push adds calls to the queues. It reports whether the caller should send them itself, which saves
// a change of goroutine.
func (s *session) push(calls []*call) (sendNow bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.err != nil {
		return false, errs.Errorf(leases.ErrUnavailable, "session with node %s ended: %v", s.info.Node, s.err)
	}
	if s.queueLen()+len(calls) > maxUnsent {
		return false, &leases.ExhaustedError{Resource: "calls queued for node " + s.info.Node, Limit: maxUnsent}
	}

	for _, c := range calls {
		if c.msg.GetAcquire() != nil {
			s.acquires = append(s.acquires, c)
		} else {
			s.urgent = append(s.urgent, c)
		}
	}

	// Sending cannot block if the node has responded to everything else and the call is small, as
	// those with a callback are. Concurrent callers are better served by the sender's batches.
	allAnswered := s.replies == s.lastID // IDs count the calls sent, and each gets one reply
	idle := s.queueLen() == 1 && allAnswered && !s.concurrent
	return idle && calls[0].hasCallback(), nil
}

// queueLen returns the number of unsent calls. The caller must hold mu.
func (s *session) queueLen() int { return len(s.urgent) + len(s.acquires) }

// hasUnsent reports whether there is anything to send. The caller must hold mu.
func (s *session) hasUnsent() bool { return s.queueLen() > 0 || s.token != "" }

// wait returns the result of a call from newCall, or abandons the call when ctx ends.
func (s *session) wait(ctx context.Context, c *call) (*coorddv1.Reply, error) {
	select {
	case r := <-c.result:
		return r.reply, r.err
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

func (s *session) wakeSender() { signal(s.wake) }

// signal wakes the receiver of c without blocking. c may be nil.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// send is the sender goroutine. It runs until the session ends.
func (s *session) send() {
	for {
		select {
		case <-s.wake:
			// Callers whose replies arrived together are about to call again. Yield to batch them.
			runtime.Gosched()
			s.sendQueued(math.MaxInt)
		case <-s.done:
			return
		}
	}
}

// sendQueued sends up to limit messages, unless another goroutine is sending, because a gRPC stream
// allows only one Send at a time. The sender goroutine gets whatever remains.
func (s *session) sendQueued(limit int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.sending {
		return
	}

	s.sending = true
	for ; limit > 0 && s.hasUnsent(); limit-- {
		msg := s.nextMessage()
		if len(msg.Calls) == 0 && msg.AuthToken == "" {
			continue // all of its calls were abandoned
		}

		// Send can block, and callers must be able to queue or abandon calls meanwhile.
		s.mu.Unlock()
		signal(s.sent)
		err := s.stream.Send(msg)
		s.mu.Lock()
		if err != nil {
			return // the stream is broken, so sending stays set, and receive gets the error
		}
	}
	s.sending = false

	if s.hasUnsent() {
		s.wakeSender()
	}
}

// nextMessage takes as many queued calls as fit in a message, and marks them in flight. The caller
// must hold mu.
func (s *session) nextMessage() *coorddv1.SessionRequest {
	msg := &coorddv1.SessionRequest{
		Calls:     make([]*coorddv1.Call, 0, min(s.queueLen(), wire.MaxCalls)),
		AuthToken: s.token,
	}
	s.token = ""

	size := 0
	for _, queue := range []*[]*call{&s.urgent, &s.acquires} {
		taken := 0
		for _, c := range *queue {
			if len(msg.Calls) >= wire.MaxCalls || size >= wire.FullMessage {
				break
			}

			taken++
			if c.abandoned {
				continue
			}

			s.lastID++
			c.msg.Id = s.lastID
			s.inFlight[c.msg.Id] = c
			size += wire.CallSize(c.msg)
			msg.Calls = append(msg.Calls, c.msg)
		}
		*queue = wire.Dequeue(*queue, taken)
	}
	return msg
}

// receive is the receiving goroutine. It ends the session when the stream fails, or when the node
// sends an error status.
func (s *session) receive() {
	for {
		msg, err := s.stream.Recv()
		if err != nil {
			s.end(s.streamError(err))
			return
		}

		for _, encoded := range msg.Events {
			if event := wire.FromEvent(encoded); event != nil && s.on != nil {
				s.on(event)
			}
		}
		s.deliver(msg.Replies)

		if err := wire.FromStatus(msg.Status); err != nil {
			s.end(err)
			return
		}
	}
}

// deliver completes the calls that replies belong to.
func (s *session) deliver(replies []*coorddv1.Reply) {
	if len(replies) == 0 {
		return
	}

	s.mu.Lock()
	s.replies += uint64(len(replies))
	s.concurrent = len(replies) > 1
	for _, reply := range replies {
		s.delivering = append(s.delivering, s.inFlight[reply.Id]) // nil if it was abandoned
		delete(s.inFlight, reply.Id)
	}
	s.mu.Unlock()

	// The callbacks run without the lock, because they take their callers' locks.
	for i, c := range s.delivering {
		if c != nil {
			c.complete(callResult{reply: replies[i], err: wire.FromStatus(replies[i].Status)})
		}
	}
	s.delivering = wire.Dequeue(s.delivering, len(replies))
}

// streamError describes a stream that ended without a status in one of its messages.
func (s *session) streamError(err error) error {
	if s.conn.ctx.Err() != nil {
		return errConnClosed
	}
	if remote := wire.FromGRPC(err); policyChanged(remote) {
		return remote
	}
	if errors.Is(err, io.EOF) {
		return &leases.UnavailableError{Reason: fmt.Sprintf("node %s closed the session", s.info.Node)}
	}
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("lost connection to node %s: %s", s.info.Node, status.Convert(err).Message()),
	}
}

// end ends the session with err and fails its calls, unless it has already ended.
func (s *session) end(err error) {
	s.mu.Lock()
	if s.err != nil {
		s.mu.Unlock()
		return
	}

	s.err = err
	sent := s.inFlight
	unsent := append(s.acquires, s.urgent...)
	s.inFlight = nil
	s.acquires = nil
	s.urgent = nil
	s.mu.Unlock()

	s.cancel(err)

	// The calls in flight may have arrived, so their outcome is unknown. The others had no effect.
	for _, c := range sent {
		c.complete(callResult{err: errs.Errorf(leases.ErrUnknownOutcome, "%v: %v", leases.ErrUnknownOutcome, err)})
	}
	for _, c := range unsent {
		c.complete(callResult{err: errs.Errorf(leases.ErrUnavailable, "%v", err)})
	}

	// Closing done makes the client call Open, which must already know which member to avoid.
	s.conn.sessionEnded(s, err)
	close(s.done)
}
