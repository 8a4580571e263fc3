package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// Channel identifies one of the independently ordered message sequences of a PeerStream.
type Channel uint32

// The channel numbers are part of the wire format.
const (
	Checkpoints Channel = 1
	Topics      Channel = 2

	lastChannel = Topics
)

// MaxPeerMessage is the size limit of a PeerStream message in bytes.
const MaxPeerMessage = 32 << 20

// maxFragment limits a frame's data, and thus how long one channel can delay the other.
const maxFragment = 64 << 10

// PeerStream is the symmetric stream between two members. Each channel delivers whole messages once
// and in order. Messages in flight are lost when the stream ends.
//
// Send and SendEpoch are safe for concurrent use. Exactly one goroutine must call Receive until it
// fails, because Receive detects the end of the stream. Send blocks once a few hundred KiB are
// buffered locally. The receiver buffers at most MaxPeerMessage per channel, plus 1 MiB.
type PeerStream struct {
	frames frameStream
	remote PeerHandshake
	ctx    context.Context // canceled with the reason when the stream ends
	end    context.CancelCauseFunc
	parts  reassembler // used only by Receive

	// These locks are Go channels because those are FIFO, so concurrent messages interleave fairly.
	sendLock     chan struct{}                  // held while sending one frame
	channelLocks [lastChannel + 1]chan struct{} // held while sending one message
}

// frameStream is either end of the gRPC stream.
type frameStream interface {
	Send(*peerv1.StreamFrame) error
	Recv() (*peerv1.StreamFrame, error)
}

var errPeerClosed = &leases.UnavailableError{Reason: "peer closed the stream"}

var errHandshakeTimeout = &leases.UnavailableError{
	Reason: fmt.Sprintf("peer handshake timed out after %v", openTimeout),
}

// OpenPeerStream opens a stream over conn, which the caller still owns. Canceling ctx ends the
// stream. It returns a *leases.UnavailableError if the peer does not respond within 5s, or the
// peer's error, such as a *leases.WrongClusterError or *leases.InvalidError.
func OpenPeerStream(ctx context.Context, conn grpc.ClientConnInterface, local PeerHandshake) (*PeerStream, error) {
	if err := local.Validate(); err != nil {
		return nil, err
	}

	ctx, end := context.WithCancelCause(ctx)
	timer := time.AfterFunc(openTimeout, func() { end(errHandshakeTimeout) })
	defer timer.Stop()
	stream, err := peerv1.NewPeerClient(conn).Stream(ctx)
	s := newPeerStream(ctx, end, stream)
	if err != nil {
		return nil, s.fail(err)
	}

	_ = stream.Send(local.frame()) // Recv reports any error
	if s.remote, err = s.readHandshake(); err == nil {
		err = local.checkResponse(s.remote)
	}
	if err != nil {
		return nil, s.fail(err)
	}
	return s, nil
}

// AcceptPeerStream completes the handshake of an incoming stream, filling in local.To. It calls
// verify, which must have no side effects, if the handshake is addressed to this node. The gRPC
// handler should return AcceptPeerStream's error, or else wait for Done and return Err.
func AcceptPeerStream(
	stream peerv1.Peer_StreamServer, local PeerHandshake, verify func(remote PeerHandshake) error,
) (*PeerStream, error) {
	ctx, end := context.WithCancelCause(stream.Context())
	timer := time.AfterFunc(openTimeout, func() { end(errHandshakeTimeout) })
	defer timer.Stop()
	s := newPeerStream(ctx, end, stream)
	remote, err := s.readHandshake()
	if err == nil {
		err = local.checkRequest(remote)
	}
	if err == nil {
		err = verify(remote)
	}
	if err == nil {
		s.remote, local.To = remote, remote.From
		err = stream.Send(local.frame())
	}
	if err != nil {
		return nil, s.fail(err)
	}
	return s, nil
}

func newPeerStream(ctx context.Context, end context.CancelCauseFunc, f frameStream) *PeerStream {
	s := &PeerStream{frames: f, ctx: ctx, end: end, sendLock: make(chan struct{}, 1)}
	for c := range s.channelLocks {
		s.channelLocks[c] = make(chan struct{}, 1)
	}
	return s
}

// readHandshake reads the first frame. It needs a goroutine because on the server side only the
// handler's return interrupts Recv.
func (s *PeerStream) readHandshake() (PeerHandshake, error) {
	type received struct {
		frame *peerv1.StreamFrame
		err   error
	}

	first := make(chan received, 1)
	go func() {
		f, err := s.frames.Recv()
		first <- received{f, err}
	}()

	select {
	case r := <-first:
		if r.err != nil {
			return PeerHandshake{}, r.err
		}
		return fromHandshake(r.frame)
	case <-s.ctx.Done():
		return PeerHandshake{}, s.Err()
	}
}

// Peer returns the other member's handshake.
func (s *PeerStream) Peer() PeerHandshake { return s.remote }

// Send sends a message of 1 to MaxPeerMessage bytes and does not retain it. It blocks until gRPC
// has accepted all of it. The error is a *leases.InvalidError, in which case nothing was sent, or
// the reason why the stream ended.
func (s *PeerStream) Send(c Channel, message []byte) error {
	if err := c.validate(); err != nil {
		return err
	}
	if len(message) == 0 || len(message) > MaxPeerMessage {
		return &leases.InvalidError{
			Field: "message", Value: fmt.Sprintf("%d bytes", len(message)), Want: fmt.Sprintf("1 to %d bytes",
				MaxPeerMessage),
		}
	}
	if err := s.lock(s.channelLocks[c]); err != nil {
		return err
	}
	defer func() { <-s.channelLocks[c] }()
	for len(message) > 0 {
		n := min(len(message), maxFragment)
		err := s.send(&peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Fragment{Fragment: &peerv1.StreamFragment{
			Channel: uint32(c), Data: message[:n], More: n < len(message),
		}}})
		if err != nil {
			return err
		}
		message = message[n:]
	}
	return nil
}

// SendEpoch reports an epoch to the peer. It blocks and fails like Send.
func (s *PeerStream) SendEpoch(epoch uint32) error {
	if err := validateEpoch(epoch); err != nil {
		return err
	}
	return s.send(&peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Epoch{Epoch: epoch}})
}

func (s *PeerStream) lock(sem chan struct{}) error {
	select {
	case sem <- struct{}{}:
		return nil
	case <-s.ctx.Done():
		return s.Err()
	}
}

func (s *PeerStream) send(f *peerv1.StreamFrame) error {
	if err := s.lock(s.sendLock); err != nil {
		return err
	}
	defer func() { <-s.sendLock }()
	if err := s.Err(); err != nil {
		return err
	}

	switch err := s.frames.Send(f); err {
	case nil:
		return nil
	case io.EOF: // Receive will find the reason
		<-s.ctx.Done()
		return s.Err()
	default:
		return s.fail(err)
	}
}

// Receive returns the next message, which the caller may keep. It calls onEpoch synchronously for
// each epoch that arrives first. It skips unknown kinds of frames, which a later release may send as
// hints. Any error, including a protocol violation, ends the stream.
func (s *PeerStream) Receive(onEpoch func(epoch uint32)) (Channel, []byte, error) {
	for {
		f, err := s.frames.Recv()
		if err == nil {
			err = s.Err()
		}
		if err != nil {
			return 0, nil, s.fail(err)
		}
		switch f := f.Frame.(type) {
		case *peerv1.StreamFrame_Fragment:
			c, message, err := s.parts.add(f.Fragment)
			switch {
			case err != nil:
				return 0, nil, s.fail(err)
			case message != nil:
				return c, message, nil
			}
		case *peerv1.StreamFrame_Epoch:
			if err := validateEpoch(f.Epoch); err != nil {
				return 0, nil, s.fail(err)
			}
			onEpoch(f.Epoch)
		case *peerv1.StreamFrame_Handshake:
			return 0, nil, s.fail(&leases.InvalidError{
				Field: "frame", Value: "handshake", Want: "a handshake only in the first frame",
			})
		}
	}
}

// Close ends the stream without waiting. A nil reason means leases.ErrClosed. The first reason is
// kept, and is sent to the peer if the peer opened the stream.
func (s *PeerStream) Close(reason error) {
	if reason == nil {
		reason = leases.ErrClosed
	}
	s.end(reason)
}

// Done is closed when the stream has ended.
func (s *PeerStream) Done() <-chan struct{} { return s.ctx.Done() }

// Err returns the reason why the stream ended, or nil while it is open.
func (s *PeerStream) Err() error {
	switch cause := context.Cause(s.ctx); cause {
	case context.Canceled, context.DeadlineExceeded: // canceled by gRPC
		return errPeerClosed
	default:
		return cause
	}
}

// fail ends the stream with err, unless it has already ended, and returns Err.
func (s *PeerStream) fail(err error) error {
	if errors.Is(err, io.EOF) {
		err = errPeerClosed
	}
	s.end(wire.ReadError(wire.FromGRPC(err)))
	return s.Err()
}

// reassembler holds each channel's partial message.
type reassembler [lastChannel + 1][]byte

// add appends a fragment and returns the message if it is now complete.
func (r *reassembler) add(f *peerv1.StreamFragment) (Channel, []byte, error) {
	c := Channel(f.GetChannel())
	if err := c.validate(); err != nil {
		return 0, nil, err
	}

	data := f.GetData()
	if len(data) == 0 || len(data) > maxFragment {
		return 0, nil, &leases.InvalidError{
			Field: "fragment", Value: fmt.Sprintf("%d bytes", len(data)), Want: fmt.Sprintf("1 to %d bytes",
				maxFragment),
		}
	}
	if len(r[c])+len(data) > MaxPeerMessage {
		return 0, nil, &leases.InvalidError{
			Field: "message", Value: fmt.Sprintf("at least %d bytes", len(r[c])+len(data)),
			Want: fmt.Sprintf("at most %d bytes", MaxPeerMessage),
		}
	}
	if r[c] == nil {
		r[c] = data
	} else {
		r[c] = append(r[c], data...)
	}
	if f.GetMore() {
		return c, nil, nil
	}

	message := r[c]
	r[c] = nil
	return c, message, nil
}

func (c Channel) validate() error {
	if c < 1 || c > lastChannel {
		return &leases.InvalidError{
			Field: "channel", Value: fmt.Sprint(uint32(c)), Want: fmt.Sprintf("1 to %d", lastChannel),
		}
	}
	return nil
}
