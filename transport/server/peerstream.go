package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// Channel tells apart the sequences of messages that share a PeerStream. Each has
// an order of its own.
type Channel uint32

// The channels. Their numbers are the wire's.
const (
	Checkpoints Channel = 1
	Topics      Channel = 2

	lastChannel = Topics
)

// MaxPeerMessage bounds a message of a PeerStream, in bytes.
const MaxPeerMessage = 32 << 20

// maxFragment is how much of a message goes in one frame, in bytes: what a short
// message of the other channel waits for.
const maxFragment = 64 << 10

// PeerStream is the one ordered stream of two members, the same at both ends. What
// is sent on a channel comes in whole, in order and once, or the stream ends: what
// was under way then is lost.
//
// Send and SendEpoch may be called by any number of goroutines, Receive by one,
// which must do so until the stream has ended: its end is noticed there. Of what
// was sent and not received, this end holds a few hundred KiB, then Send blocks; of
// what has come in, at most MaxPeerMessage for each channel, and 1 MiB.
type PeerStream struct {
	frames frameStream
	remote PeerHandshake
	ctx    context.Context // ends with the stream; the cause says why
	end    context.CancelCauseFunc
	parts  reassembler // Receive's

	// Each of these holds an element while somebody has it. Who waits for one gets it in
	// the order of coming, so two channels take turns.
	sendLock     chan struct{}                  // to hand a frame to gRPC
	channelLocks [lastChannel + 1]chan struct{} // with a message of the channel
}

// frameStream is either end of gRPC's stream.
type frameStream interface {
	Send(*peerv1.StreamFrame) error
	Recv() (*peerv1.StreamFrame, error)
}

// errPeerClosed is how a stream ends that the other side has ended without a word.
var errPeerClosed = &leases.UnavailableError{Reason: "the other member has ended the stream"}

var errHandshakeTimeout = &leases.UnavailableError{Reason: fmt.Sprintf("the other member did not open the stream within %v", openTimeout)}

// OpenPeerStream calls a member over conn, which stays the caller's, and introduces
// itself by mine. The stream ends with ctx at the latest. It returns an error within
// 5 s if the other does not answer: *leases.UnavailableError, or the other's own,
// such as *leases.WrongClusterError or *leases.InvalidError.
func OpenPeerStream(ctx context.Context, conn grpc.ClientConnInterface, mine PeerHandshake) (*PeerStream, error) {
	if err := mine.Validate(); err != nil {
		return nil, err
	}
	ctx, end := context.WithCancelCause(ctx)
	late := time.AfterFunc(openTimeout, func() { end(errHandshakeTimeout) })
	defer late.Stop()
	stream, err := peerv1.NewPeerClient(conn).Stream(ctx)
	s := newPeerStream(ctx, end, stream)
	if err != nil {
		return nil, s.fail(err)
	}
	_ = stream.Send(mine.frame()) // what failed is for Recv to say
	if s.remote, err = s.readHandshake(); err == nil {
		err = mine.checkResponse(s.remote)
	}
	if err != nil {
		return nil, s.fail(err)
	}
	return s, nil
}

// AcceptPeerStream answers a member that has called, by mine, of which To is left
// out. It asks admit, which may do no more than look, about an opening that is meant
// for this node; admit's error is the other's answer. The handler of the call returns
// what AcceptPeerStream fails with; else, once Done is closed, Err.
func AcceptPeerStream(stream peerv1.Peer_StreamServer, mine PeerHandshake, admit func(theirs PeerHandshake) error) (*PeerStream, error) {
	ctx, end := context.WithCancelCause(stream.Context())
	late := time.AfterFunc(openTimeout, func() { end(errHandshakeTimeout) })
	defer late.Stop()
	s := newPeerStream(ctx, end, stream)
	theirs, err := s.readHandshake()
	if err == nil {
		err = mine.checkRequest(theirs)
	}
	if err == nil {
		err = admit(theirs)
	}
	if err == nil {
		s.remote, mine.To = theirs, theirs.From
		err = stream.Send(mine.frame())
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

// readHandshake reads the first frame. At the accepting end only the handler's return ends
// a Recv, so there it needs a goroutine of its own.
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

// Peer is how the other member has introduced itself.
func (s *PeerStream) Peer() PeerHandshake { return s.remote }

// Send sends a message of 1 to MaxPeerMessage bytes, and returns once gRPC has taken
// all of it, which it does as far as the other end receives. The message is not kept.
// The error is an *leases.InvalidError, and nothing was sent, or that of the stream's
// end.
func (s *PeerStream) Send(c Channel, message []byte) error {
	if err := c.validate(); err != nil {
		return err
	}
	if len(message) == 0 || len(message) > MaxPeerMessage {
		return &leases.InvalidError{Field: "message", Value: fmt.Sprintf("%d bytes", len(message)), Want: fmt.Sprintf("1 to %d bytes", MaxPeerMessage)}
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

// SendEpoch tells the other member of an authority epoch. Otherwise it is as Send.
func (s *PeerStream) SendEpoch(epoch uint32) error {
	if err := validateEpoch(epoch); err != nil {
		return err
	}
	return s.send(&peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Epoch{Epoch: epoch}})
}

// lock waits for its turn.
func (s *PeerStream) lock(turn chan struct{}) error {
	select {
	case turn <- struct{}{}:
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
	case io.EOF: // why the other end has ended it is for Receive to find
		<-s.ctx.Done()
		return s.Err()
	default:
		return s.fail(err)
	}
}

// Receive returns the next message, which is the caller's to keep. It calls heard, in
// its own goroutine, with each epoch that comes before. The error is that of the
// stream's end; what breaks a rule of the stream ends it.
func (s *PeerStream) Receive(heard func(epoch uint32)) (Channel, []byte, error) {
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
			heard(f.Epoch)
		case *peerv1.StreamFrame_Opening:
			return 0, nil, s.fail(&leases.InvalidError{Field: "frame", Value: "opening", Want: "one opening, which comes first"})
		default:
			return 0, nil, s.fail(&leases.InvalidError{Field: "frame", Value: "unknown", Want: "a fragment or an epoch, which is all that this release reads"})
		}
	}
}

// Close ends the stream for a reason, nil being leases.ErrClosed, which the other end
// is told if it has called. Only the first reason counts. Close does not wait.
func (s *PeerStream) Close(why error) {
	if why == nil {
		why = leases.ErrClosed
	}
	s.end(why)
}

// Done is closed when the stream has ended.
func (s *PeerStream) Done() <-chan struct{} { return s.ctx.Done() }

// Err tells why the stream has ended; nil while it has not.
func (s *PeerStream) Err() error {
	switch cause := context.Cause(s.ctx); cause {
	case context.Canceled, context.DeadlineExceeded: // gRPC's own doing
		return errPeerClosed
	default:
		return cause
	}
}

// fail ends the stream because of err, if it has not ended yet, and returns why it has.
func (s *PeerStream) fail(err error) error {
	if errors.Is(err, io.EOF) {
		err = errPeerClosed
	}
	s.end(wire.ReadError(wire.FromGRPC(err)))
	return s.Err()
}

// reassembler has, by channel, what has come in of a message that is not whole yet.
type reassembler [lastChannel + 1][]byte

// add returns the message that a fragment completes; nil if there is more to come.
func (a *reassembler) add(f *peerv1.StreamFragment) (Channel, []byte, error) {
	c := Channel(f.GetChannel())
	if err := c.validate(); err != nil {
		return 0, nil, err
	}
	data := f.GetData()
	if len(data) == 0 || len(data) > maxFragment {
		return 0, nil, &leases.InvalidError{Field: "fragment", Value: fmt.Sprintf("%d bytes", len(data)), Want: fmt.Sprintf("1 to %d bytes", maxFragment)}
	}
	if len(a[c])+len(data) > MaxPeerMessage {
		return 0, nil, &leases.InvalidError{Field: "message", Value: fmt.Sprintf("%d bytes and more", len(a[c])+len(data)), Want: fmt.Sprintf("at most %d bytes", MaxPeerMessage)}
	}
	if a[c] == nil {
		a[c] = data
	} else {
		a[c] = append(a[c], data...)
	}
	if f.GetMore() {
		return c, nil, nil
	}
	message := a[c]
	a[c] = nil
	return c, message, nil
}

func (c Channel) validate() error {
	if c < 1 || c > lastChannel {
		return &leases.InvalidError{Field: "channel", Value: fmt.Sprint(uint32(c)), Want: fmt.Sprintf("1 to %d", lastChannel)}
	}
	return nil
}
