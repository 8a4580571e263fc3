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
	actor vclock.Actor // actor of the latest stream; zero if never connected

	// keyTracker.seq at the start of the last exchange and, per bucket, of the last exchange in which
	// the peer had no unstable copy of stable garbage. Both reset with each generation.
	exchanged uint64
	clean     [numBuckets]uint64

	members []memberInfo // its member list in the last exchange; nil before the first

	due, earliest clock.Instant // times of the next periodic and the next urgent exchange
	urgent        bool

	stream
}

// stream holds the state that is discarded when a stream closes.
type stream struct {
	connected bool

	dirty    sendQueue // keys to push, without duplicates
	isDirty  map[checkpoints.Key]bool
	pushes   []pendingPush // sent but not acknowledged
	sent     uint64        // number of pushes sent
	received uint64        // number of pushes received
	lastAck  uint64        // value of received in the last ack

	queries     []query        // queries from the peer, awaiting a response
	partsSent   vclock.Context // versions already sent in response to queries[0]
	outstanding int            // queries sent to the peer, awaiting a response

	out *outgoing // exchange initiated by this member
	in  *incoming // exchange initiated by the peer
}

type pendingPush struct {
	key checkpoints.Key
	seq uint64 // keyTracker.seq when it was sent; 0 if more parts follow
}

func newPeer(m peers.Member) *peer { return &peer{Member: m} }

// Queue limits per stream.
const (
	maxDirty   = 1024 // above this, an exchange is cheaper
	maxPushes  = 256
	maxQueries = 64
)

// push queues k for all connected peers.
func (r *Replica) push(k checkpoints.Key) {
	for _, p := range r.sortedPeers {
		switch {
		case !p.connected || p.isDirty[k]:
		case len(p.dirty.keys) == maxDirty:
			p.urgent = true
		default:
			if p.isDirty == nil {
				p.isDirty = map[checkpoints.Key]bool{}
			}
			p.dirty.keys = append(p.dirty.keys, k)
			p.isDirty[k] = true
		}
	}
}

func (r *Replica) nextPush(p *peer) []byte {
	for len(p.dirty.keys) > 0 && len(p.pushes) < maxPushes {
		c := p.dirty.next(r)
		push := pendingPush{key: c.Key}
		if p.dirty.markSent(c) {
			push.seq = r.tracker.seq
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

func (r *Replica) handlePush(p *peer, b []byte) error {
	c, err := readKeyState(b)
	if err == nil {
		err = r.check(c)
	}
	if err != nil {
		return err
	}
	p.received++
	r.merge(p, c)
	r.progressReads(c.Key)
	return nil
}

func (r *Replica) nextAck(p *peer) []byte {
	if p.received == p.lastAck {
		return nil
	}
	p.lastAck = p.received
	return binary.AppendUvarint([]byte{byte(kindAck)}, p.received)
}

// handleAck handles a cumulative count of the pushes that the peer has merged.
func (r *Replica) handleAck(p *peer, b []byte) error {
	n, err := readNumber(b)
	if err != nil {
		return err
	}

	first := p.sent - uint64(len(p.pushes)) // already acknowledged
	if n <= first || n > p.sent {
		return fmt.Errorf("%w: ack for push %d, want %d to %d", errUnexpected, n, first+1, p.sent)
	}

	acked := map[checkpoints.Key]uint64{}
	for _, q := range p.pushes[:n-first] {
		acked[q.key] = max(acked[q.key], q.seq)
	}

	p.pushes = p.pushes[n-first:]
	r.markAcked(p, func(c *pendingWrite) bool { return c.seq <= acked[c.key] })
	return nil
}
