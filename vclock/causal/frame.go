package causal

import (
	"encoding/binary"
	"fmt"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/vclock"
)

// Protocol limits.
const (
	MaxPayload = 64 << 10  // bytes in a payload
	MaxFrame   = 128 << 10 // bytes in a frame
	MaxActors  = 1024      // actors in a clock; each process start adds one
	MaxKeep    = 1 << 20   // messages that a process retains for peers
)

// A frame is a version byte, a kind byte and a canonically encoded body.
const (
	version      = 1
	kindMessages = 1
	kindDigest   = 2

	batchBytes     = 64 << 10 // target size of a response frame; one message may exceed it
	minMessageSize = 19       // a dot, an empty clock and an empty payload
)

// frame is a decoded frame. Depending on kind, either floor and messages or digest is set.
type frame struct {
	kind     byte
	floor    vclock.Clock // the sender's floor, if the requester is skipping to it
	messages []Message
	digest   digest
}

// digest summarizes the sender's state and can request missing messages from one peer.
type digest struct {
	sender vclock.Actor
	target vclock.Actor // the peer that should respond; zero for none
	skip   bool         // skip to that peer's floor
	seen   vclock.Clock // delivered or missed
	floor  vclock.Clock // the discarded part of seen
	missed vclock.Clock // within floor; everything seen above it was delivered
}

func appendDigest(b []byte, d digest) []byte {
	b = append(b, version, kindDigest)
	b = append(b, d.sender[:]...)
	b = append(b, d.target[:]...)
	return d.missed.AppendBinary(d.floor.AppendBinary(d.seen.AppendBinary(binenc.AppendBool(b, d.skip))))
}

func readDigest(b []byte) (d digest, err error) {
	r := binenc.NewReader(b, vclock.ErrMalformed)
	copy(d.sender[:], r.Fixed("sender", len(d.sender)))
	copy(d.target[:], r.Fixed("target", len(d.target)))
	d.skip = r.Bool("skip flag")
	if d.skip && d.target.IsZero() {
		r.Failf("skip request has no target")
	}
	d.seen, d.floor, d.missed = readClock(&r), readClock(&r), readClock(&r)
	return d, r.Finish()
}

func readClock(r *binenc.Reader) vclock.Clock {
	return binenc.Read(r, func(b []byte) (vclock.Clock, []byte, error) {
		return vclock.ReadClock(b, MaxActors)
	})
}

func appendMessages(b []byte, floor vclock.Clock, messages ...Message) []byte {
	b = floor.AppendBinary(append(b, version, kindMessages))
	b = binary.AppendUvarint(b, uint64(len(messages)))
	for _, m := range messages {
		b = m.Clock.AppendBinary(m.Dot.AppendBinary(b))
		b = binary.AppendUvarint(b, uint64(len(m.Payload)))
		b = append(b, m.Payload...)
	}
	return b
}

// batches splits a response into frames. Each carries the floor, because they may be reordered.
func batches(floor vclock.Clock, messages []Message) (frames [][]byte) {
	if len(messages) == 0 && floor.Len() > 0 {
		return [][]byte{appendMessages(nil, floor)}
	}

	for len(messages) > 0 {
		n := 1
		total := size(messages[0])
		for n < len(messages) && total+size(messages[n]) <= batchBytes {
			total += size(messages[n])
			n++
		}
		frames = append(frames, appendMessages(nil, floor, messages[:n]...))
		messages = messages[n:]
	}
	return frames
}

func readMessages(b []byte) (floor vclock.Clock, messages []Message, err error) {
	r := binenc.NewReader(b, vclock.ErrMalformed)
	floor = readClock(&r)
	n := r.Uvarint("message count", uint64(r.Len()/minMessageSize))
	if n == 0 && floor.Len() == 0 {
		r.Failf("no messages and no floor")
	}

	messages = make([]Message, n)
	for i := range messages {
		m := &messages[i]
		m.Dot, m.Clock = binenc.Read(&r, vclock.ReadDot), readClock(&r)
		m.Payload = append([]byte{}, r.Bytes("payload", MaxPayload)...) // the caller owns b
	}
	return floor, messages, r.Finish()
}

func readFrame(b []byte) (f frame, err error) {
	switch {
	case len(b) < 2 || len(b) > MaxFrame:
		err = fmt.Errorf("%w: %d bytes, want 2 to %d", vclock.ErrMalformed, len(b), MaxFrame)
	case b[0] != version:
		err = fmt.Errorf("%w: unsupported version %d, want %d", vclock.ErrMalformed, b[0], version)
	case b[1] == kindMessages:
		f.floor, f.messages, err = readMessages(b[2:])
	case b[1] == kindDigest:
		f.digest, err = readDigest(b[2:])
	default:
		err = fmt.Errorf("%w: unknown kind %d", vclock.ErrMalformed, b[1])
	}
	if err != nil {
		return frame{}, fmt.Errorf("frame: %w", err)
	}

	f.kind = b[1]
	return f, nil
}
