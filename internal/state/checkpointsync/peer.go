package checkpointsync

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// This file has what a Replica knows about each other member, and the fast path of replication.
// After a client's write, the member pushes the key's state to every connected peer. The peer merges
// it and responds with an ack, which counts toward the write's confirmation. A push is never
// repeated. If one is lost, the next exchange, in which two members compare all their keys, makes
// up for it (see exchange.go).

// peer is another member.
type peer struct {
	peers.Member
	actor vclock.Actor // identifies the process of the latest stream; zero if never connected

	// The peer's progress, as values of keyTracker.seq, the logical clock of local changes. Zero means
	// none. Both fields reset when any member restarts or the set of members changes.
	//
	// exchanged is when the last completed exchange began, so the peer has all changes up to it. clean
	// is the same for each bucket of keys, but counts only the exchanges in which the peer had no
	// unstable copy of the bucket's stable garbage. Garbage, such as a deleted key, is stable at a member
	// that knows that all others have it (see compact.go).
	exchanged uint64
	clean     [numBuckets]uint64

	members []memberInfo // its member list in the last exchange; nil before the first

	due      clock.Instant // when the next periodic exchange starts
	urgent   bool          // the push queue has overflowed, so an exchange should start sooner
	earliest clock.Instant // no urgent exchange starts before this

	stream
}

// hasExchanged reports whether an exchange with p has ever completed.
func (p *peer) hasExchanged() bool { return p.members != nil }

// lists reports whether p had the given member in its configuration at the last exchange.
func (p *peer) lists(id string) bool {
	return slices.ContainsFunc(p.members, func(m memberInfo) bool { return m.ID == id })
}

// resetProgress forgets what earlier exchanges have proved about p's keys.
func (p *peer) resetProgress() {
	p.exchanged = 0
	p.clean = [numBuckets]uint64{}
}

// stream holds the state that is discarded when a stream closes. It is zero while none is open.
type stream struct {
	connected bool

	// Pushes to the peer.
	dirty   sendQueue                // keys to push, without duplicates
	isDirty map[checkpoints.Key]bool // the keys in dirty
	pushes  []pendingPush            // sent but not acknowledged, oldest first
	sent    uint64                   // number of pushes sent

	// Pushes from the peer.
	received uint64 // number of pushes received
	lastAck  uint64 // value of received in the last ack

	// Reads; see read.go.
	queries     []query        // queries from the peer, awaiting a response
	partsSent   vclock.Context // versions already sent in response to queries[0]
	outstanding int            // queries sent to the peer, awaiting a response

	// Exchanges; nil if none is in progress.
	out *outgoing // initiated by this member
	in  *incoming // initiated by the peer
}

// pendingPush is a push that awaits its ack.
type pendingPush struct {
	key checkpoints.Key

	// seq is keyTracker.seq when the push was sent: its ack covers the key's changes up to then. It
	// is zero, which covers none, if the state was too large for one push and more parts follow.
	seq uint64
}

// Queue limits per stream.
const (
	maxDirty   = 1024 // keys waiting to be pushed; above this, an exchange is cheaper
	maxPushes  = 256  // pushes awaiting an ack
	maxQueries = 64   // queries awaiting a response, in each direction
)

// push queues k for all connected peers. The queue holds only the key, so several writes to it can
// share one push.
func (r *Replica) push(k checkpoints.Key) {
	for _, p := range r.sortedPeers {
		if !p.connected || p.isDirty[k] {
			continue
		}
		if len(p.dirty.keys) == maxDirty {
			p.urgent = true
			continue
		}

		if p.isDirty == nil {
			p.isDirty = map[checkpoints.Key]bool{}
		}
		p.dirty.keys = append(p.dirty.keys, k)
		p.isDirty[k] = true
	}
}

// nextPush returns the next push for p, or nil.
func (r *Replica) nextPush(p *peer) []byte {
	for len(p.dirty.keys) > 0 && len(p.pushes) < maxPushes {
		ks := p.dirty.next(r)
		push := pendingPush{key: ks.Key}
		keyFinished := p.dirty.markSent(ks)
		if keyFinished {
			push.seq = r.tracker.seq
			delete(p.isDirty, ks.Key)
		}
		if ks.State.IsZero() {
			continue // the key is absent, as after compaction
		}

		p.pushes = append(p.pushes, push)
		p.sent++
		return ks.append([]byte{byte(kindPush)})
	}
	return nil
}

func (r *Replica) handlePush(p *peer, b []byte) error {
	ks, err := readKeyState(b)
	if err != nil {
		return err
	}
	if err := r.checkOwnVersions(ks); err != nil {
		return err
	}

	p.received++
	r.merge(p, ks)
	r.progressReads(ks.Key)
	return nil
}

// nextAck returns an ack for all pushes received from p so far, or nil if p has been sent that one.
func (r *Replica) nextAck(p *peer) []byte {
	if p.received == p.lastAck {
		return nil
	}

	p.lastAck = p.received
	return binary.AppendUvarint([]byte{byte(kindAck)}, p.received)
}

// handleAck handles a cumulative count of the pushes that the peer has merged.
func (r *Replica) handleAck(p *peer, b []byte) error {
	count, err := readNumber(b)
	if err != nil {
		return err
	}

	prevCount := p.sent - uint64(len(p.pushes)) // the count in the previous ack
	if count <= prevCount || count > p.sent {
		return fmt.Errorf("%w: ack for push %d, want %d to %d", errUnexpected, count, prevCount+1, p.sent)
	}

	// Find up to which change the peer now has each key. It has the pending writes up to that change.
	newlyAcked := count - prevCount
	ackedSeq := map[checkpoints.Key]uint64{}
	for _, push := range p.pushes[:newlyAcked] {
		ackedSeq[push.key] = max(ackedSeq[push.key], push.seq)
	}
	p.pushes = p.pushes[newlyAcked:]

	r.markAcked(p, func(w *pendingWrite) bool { return w.seq <= ackedSeq[w.key] })
	return nil
}
