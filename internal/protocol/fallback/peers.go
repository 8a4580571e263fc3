package fallback

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases/clock"
)

// This file chooses each shard's preferred member, to which the others forward the shard's renewals.
// Any member can write any shard in the arbiter, but writers make each other's compare-and-swaps
// fail, so one regular writer is much cheaper (V17). route.go does the forwarding.
//
// There is no election. Each member pings the others and hashes the shards over those that answer.
// Members that see the same set agree. If they do not, that only causes more conflicts.

// A member loses its shards as soon as it misses a ping.
const (
	pingInterval = 250 * time.Millisecond
	pingTimeout  = 500 * time.Millisecond
)

// Peers connects a Replicator to those of the other members. It must be safe for concurrent use.
type Peers interface {
	// Addresses returns the addresses of this member and of the others. It leaves out those whose
	// link to the arbiter is much slower than another's, so self may be empty.
	Addresses() (self string, others []string)

	// Extend calls ExtendForPeer and then RoundTrip on the member at address. ops is empty for a
	// ping, and otherwise as for Replicator.Extend.
	Extend(ctx context.Context, address string, ops []table.Op) (extended []bool, roundTrip time.Duration, err error)
}

// peer is another member that renewals can be forwarded to.
type peer struct {
	address string
	ctx     context.Context // for the calls to it; a peerTracker cancels it when it drops the member
	cancel  context.CancelFunc
}

// peerTracker assigns the shards to the members that answer pings. Right after a takeover from
// Raft, all holders restore their leases at once, and those ops are the most likely to conflict. So
// it pings at once, and gives a member its shards as soon as that member answers, without waiting
// for silent ones.
type peerTracker struct {
	r *Replicator

	mu      sync.Mutex      // guards the fields below; acquired before Replicator.mu
	self    string          // this member's address, or empty if it is too slow to take any shards
	live    []*peer         // the members that answered their latest ping
	pinging map[string]bool // the addresses with a ping in flight
}

// trackPeers runs a peerTracker until the Replicator is closed.
func (r *Replicator) trackPeers() {
	t := &peerTracker{r: r, pinging: map[string]bool{}}

	// The shards may not be served yet, so assume at first that they will be shared.
	anyShared := true
	for {
		t.update(anyShared)

		if err := clock.Wait(r.ctx, r.cfg.Clock, r.cfg.Clock.Now().Add(pingInterval)); err != nil {
			return
		}
		anyShared = slices.ContainsFunc(r.drivers, (*shardDriver).shared)
	}
}

// shared is Shard.shared for a caller that does not hold mu.
func (d *shardDriver) shared() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.shard.shared()
}

// update refreshes the list of members and starts the next pings. anyShared is whether renewals can
// conflict with each other in any shard.
func (t *peerTracker) update(anyShared bool) {
	self, others := t.r.cfg.Peers.Addresses()

	// Give up this member's shards as soon as another reaches the arbiter much faster. Addresses
	// needs seconds to notice a slow link.
	if t.r.load.outpaced(t.r.cfg.Clock.Now()) {
		self = ""
	}
	slowLink := self == ""
	t.r.load.slowLink.Store(slowLink)

	t.mu.Lock()
	defer t.mu.Unlock()

	if self != t.self {
		t.self = self
		t.assign(t.live)
	}

	// If there is nothing to forward, save the pings. The others still share the rate limits.
	if !anyShared && !slowLink {
		t.r.flows.peers.Store(int32(len(others)))
		others = nil
	}

	t.drop(func(p *peer) bool { return !slices.Contains(others, p.address) })
	for _, address := range others {
		if !t.pinging[address] {
			started := t.r.spawn(func() { t.ping(address) })
			t.pinging[address] = started
		}
	}
}

// ping gives a member its shards if it responds, and otherwise takes them away.
func (t *peerTracker) ping(address string) {
	ctx, cancel := context.WithTimeout(t.r.ctx, pingTimeout)
	defer cancel()

	// A call without ops is a ping. It returns the member's round trip to the arbiter, which shows
	// whether that member is much faster than this one.
	_, roundTrip, err := t.r.cfg.Peers.Extend(ctx, address, nil)
	now := t.r.cfg.Clock.Now()
	t.r.load.recordPeer(roundTrip, t.r.oldestRequest(now), now)

	t.mu.Lock()
	defer t.mu.Unlock()

	delete(t.pinging, address)

	isPinged := func(p *peer) bool { return p.address == address }
	if err != nil {
		t.drop(isPinged)
	} else if !slices.ContainsFunc(t.live, isPinged) {
		t.add(address)
	}
	t.r.flows.peers.Store(int32(len(t.live)))
}

// add gives a member its shards. The caller must hold mu.
func (t *peerTracker) add(address string) {
	p := &peer{address: address}
	p.ctx, p.cancel = context.WithCancel(t.r.ctx)
	t.assign(append(t.live, p))
}

// drop takes the shards from the members that match. The caller must hold mu.
func (t *peerTracker) drop(match func(*peer) bool) {
	old := t.live
	if !slices.ContainsFunc(old, match) {
		return
	}

	remaining := slices.DeleteFunc(slices.Clone(old), match)
	t.assign(remaining)

	// End the calls to those members, so that their pending renewals continue on this node.
	for _, p := range old {
		if match(p) {
			p.cancel()
		}
	}
}

// assign divides the shards among this member and live. The caller must hold mu.
func (t *peerTracker) assign(live []*peer) {
	t.live = live
	for _, d := range t.r.drivers {
		d.preferred.Store(preferred(d.index, t.self, live))
	}
}

// preferred returns a shard's preferred member, or nil for self. If self is empty, this member is
// chosen only if there is no other. It uses rendezvous hashing (Thaler and Ravishankar, 1998): the
// member with the highest hash wins, so the loss of a member moves only that member's shards.
func preferred(shard uint32, self string, peers []*peer) *peer {
	weightOf := func(address string) uint64 {
		sum := sha256.Sum256(binary.BigEndian.AppendUint32([]byte(address), shard))
		return binary.BigEndian.Uint64(sum[:])
	}

	var best *peer
	var highest uint64
	if self != "" {
		highest = weightOf(self)
	}

	for _, p := range peers {
		if weight := weightOf(p.address); weight > highest {
			best = p
			highest = weight
		}
	}
	return best
}
