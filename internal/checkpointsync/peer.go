package checkpointsync

import (
	"encoding/binary"
	"fmt"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// peer is another member.
type peer struct {
	peers.Member
	actor vclock.Actor // of the process that the newest stream goes to; zero: there was none yet

	// Within an era, by events here: the beginning of the last exchange with it; and, for
	// each bucket, of the last in which it has shown nothing unsettled of what is settled here.
	exchanged uint64
	clean     [numBuckets]uint64

	heard []known // its members at the last exchange; nil: there was none

	due, earliest clock.Instant // of the next exchange, and of one in a hurry
	hurry         bool

	stream
}

// stream is what belongs to a stream, and ends with it.
type stream struct {
	connected bool

	dirty   sending // to be pushed, in order, each once
	isDirty map[checkpoints.Key]bool
	pushes  []pushed // sent and not acknowledged
	sent    uint64   // pushes
	got     uint64   // pushes of the other's
	gotTold uint64   // of these that were acknowledged

	asks []ask          // the other's, to be answered
	told vclock.Context // the versions that were sent in answer to the first
	open int            // own ones without an answer

	out *outgoing // the exchange that was begun here
	in  *incoming // and there
}

// pushed is a push on its way.
type pushed struct {
	key checkpoints.Key
	seq uint64 // here, when it was sent; 0: it was a part, and more follow
}

func newPeer(m peers.Member) *peer { return &peer{Member: m} }

// Bounds of what waits on one stream.
const (
	maxDirty  = 1024 // keys; with more an exchange is cheaper
	maxPushes = 256
	maxAsks   = 64
)

// push lets a key be sent to all.
func (r *Replica) push(k checkpoints.Key) {
	for _, p := range r.order {
		switch {
		case !p.connected || p.isDirty[k]:
		case len(p.dirty.keys) == maxDirty:
			p.hurry = true
		default:
			if p.isDirty == nil {
				p.isDirty = map[checkpoints.Key]bool{}
			}
			p.dirty.keys, p.isDirty[k] = append(p.dirty.keys, k), true
		}
	}
}

func (r *Replica) nextPush(p *peer) []byte {
	for len(p.dirty.keys) > 0 && len(p.pushes) < maxPushes {
		c := p.dirty.next(r)
		push := pushed{key: c.Key}
		if p.dirty.went(c) {
			push.seq = r.seq
			delete(p.isDirty, c.Key)
		}
		if c.State.IsZero() {
			continue
		}
		p.pushes = append(p.pushes, push)
		p.sent++
		return c.append([]byte{byte(kindPush)})
	}
	return nil
}

func (r *Replica) pushed(p *peer, b []byte) error {
	c, err := readCarried(b)
	if err == nil {
		err = r.check(c)
	}
	if err != nil {
		return err
	}
	p.got++
	r.take(p, c)
	r.progressReads(c.Key)
	return nil
}

func (r *Replica) nextAck(p *peer) []byte {
	if p.got == p.gotTold {
		return nil
	}
	p.gotTold = p.got
	return binary.AppendUvarint([]byte{byte(kindAck)}, p.got)
}

// acked takes the number of pushes that the other has joined.
func (r *Replica) acked(p *peer, b []byte) error {
	n, err := readNumber(b)
	if err != nil {
		return err
	}
	first := p.sent - uint64(len(p.pushes)) // acknowledged before
	if n <= first || n > p.sent {
		return fmt.Errorf("%w: of push %d, %d to %d are expected", errOrder, n, first+1, p.sent)
	}
	joined := map[checkpoints.Key]uint64{}
	for _, q := range p.pushes[:n-first] {
		joined[q.key] = max(joined[q.key], q.seq)
	}
	p.pushes = p.pushes[n-first:]
	r.joined(p, func(c *claim) bool { return c.seq <= joined[c.key] })
	return nil
}
