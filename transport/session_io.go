package transport

import (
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

// sendQueued sends up to limit messages, unless another goroutine is sending. The sender goroutine
// gets whatever remains.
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
			continue
		}
		s.mu.Unlock()
		err := s.stream.Send(msg)
		s.mu.Lock()
		if err != nil {
			return // receive gets the error
		}
	}

	s.sending = false
	if s.hasUnsent() {
		s.wakeSender()
	}
}

// hasUnsent requires mu to be held.
func (s *session) hasUnsent() bool { return len(s.urgent)+len(s.unsent) > 0 || s.token != "" }

// nextMessage batches queued calls and marks them in flight. The caller must hold mu.
func (s *session) nextMessage() *coorddv1.SessionRequest {
	msg := &coorddv1.SessionRequest{
		Calls: make([]*coorddv1.Call, 0, min(len(s.urgent)+len(s.unsent), wire.MaxCalls)),
	}

	size := 0
	msg.AuthToken = s.token
	s.token = ""
	for _, queue := range []*[]*call{&s.urgent, &s.unsent} {
		n := 0
		for ; n < len(*queue) && len(msg.Calls) < wire.MaxCalls && size < wire.FullMessage; n++ {
			c := (*queue)[n]
			if c.abandoned {
				continue
			}
			s.lastID++
			c.msg.Id = s.lastID
			s.inFlight[c.msg.Id] = c
			size += wire.CallSize(c.msg)
			msg.Calls = append(msg.Calls, c.msg)
		}
		*queue = wire.Dequeue(*queue, n)
	}
	return msg
}

func (s *session) receive() {
	for {
		msg, err := s.stream.Recv()
		if err == nil {
			for _, e := range msg.Events {
				if e := wire.FromEvent(e); e != nil && s.on != nil {
					s.on(e)
				}
			}
			s.deliver(msg.Replies)
			err = wire.FromStatus(msg.Status)
		} else {
			err = s.streamError(err)
		}
		if err != nil {
			s.end(err)
			return
		}
	}
}

func (s *session) deliver(replies []*coorddv1.Reply) {
	if len(replies) == 0 {
		return
	}

	s.mu.Lock()
	s.replies, s.concurrent = s.replies+uint64(len(replies)), len(replies) > 1
	for _, r := range replies {
		s.delivering = append(s.delivering, s.inFlight[r.Id])
		delete(s.inFlight, r.Id)
	}

	s.mu.Unlock()
	for i, c := range s.delivering {
		if c != nil {
			c.complete(callResult{replies[i], wire.FromStatus(replies[i].Status)})
		}
	}

	s.delivering = wire.Dequeue(s.delivering, len(replies))
}

// streamError describes a stream that ended without a status from the node.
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

// end ends the session with err, unless it has already ended. Calls in flight may have arrived, so
// their outcome is unknown.
func (s *session) end(err error) {
	s.mu.Lock()
	if s.err != nil {
		s.mu.Unlock()
		return
	}

	s.err = err
	sent := s.inFlight
	unsent := append(s.unsent, s.urgent...)
	s.inFlight = nil
	s.unsent = nil
	s.urgent = nil
	s.mu.Unlock()

	s.cancel(err)
	for _, c := range sent {
		c.complete(callResult{err: errs.Errorf(leases.ErrUnknownOutcome, "%v: %v", leases.ErrUnknownOutcome, err)})
	}

	for _, c := range unsent {
		c.complete(callResult{err: errs.Errorf(leases.ErrUnavailable, "%v", err)})
	}

	s.conn.sessionEnded(s, err) // first, so that the next Open knows which member to avoid
	close(s.done)
}
