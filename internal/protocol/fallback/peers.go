package fallback

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// A member loses its shards as soon as it misses a ping.
const pingInterval, pingTimeout = 250 * time.Millisecond, 500 * time.Millisecond

// peer is a member that has answered every ping since ctx was created.
type peer struct {
	address string
	ctx     context.Context
	cancel  context.CancelFunc
}

// peerTracker assigns the shards to the members that answer pings. It starts at once, and no member waits for a
// silent one, because the reclaims after a takeover are the most likely ops to conflict.
type peerTracker struct {
	r *Replicator

	mu      sync.Mutex // guards the fields below; acquired before Replicator.mu
	self    string     // as in Peers.Addresses
	live    []*peer
	pinging map[string]bool // by address
}

// trackPeers runs a peerTracker until the Replicator is closed.
func (r *Replicator) trackPeers() {
	t := &peerTracker{r: r, pinging: map[string]bool{}}
	t.update(true) // the shards may not be served yet
	for clock.Wait(r.ctx, r.cfg.Clock, r.cfg.Clock.Now().Add(pingInterval)) == nil {
		t.update(slices.ContainsFunc(r.drivers, func(d *shardDriver) (shared bool) {
			d.inspect(func() { shared = d.shard.shared() })
			return shared
		}))
	}
}

// update starts the next pings, unless there is nothing to route. shared is whether any shard is shared.
func (t *peerTracker) update(shared bool) {
	self, others := t.r.cfg.Peers.Addresses()
	if t.r.load.outpaced(t.r.cfg.Clock.Now()) { // Addresses needs seconds to notice a change
		self = ""
	}

	t.r.load.slowLink.Store(self == "")
	t.mu.Lock()
	defer t.mu.Unlock()
	if self != t.self {
		t.self = self
		t.assign(t.live)
	}
	if !shared && self != "" {
		t.r.flows.peers.Store(int32(len(others))) // those that are not asked count too
		others = nil
	}

	t.drop(func(p *peer) bool { return !slices.Contains(others, p.address) })
	for _, address := range others {
		if !t.pinging[address] {
			t.pinging[address] = t.r.spawn(func() { t.ping(address) })
		}
	}
}

// ping gives a member its shards if it responds, and otherwise takes them away.
func (t *peerTracker) ping(address string) {
	ctx, cancel := context.WithTimeout(t.r.ctx, pingTimeout)
	defer cancel()
	_, roundTrip, err := t.r.cfg.Peers.Extend(ctx, address, nil)
	now := t.r.cfg.Clock.Now()
	t.r.load.recordPeer(roundTrip, t.r.oldestRequest(now), now)
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.pinging, address)
	if same := func(p *peer) bool { return p.address == address }; err != nil {
		t.drop(same)
	} else if !slices.ContainsFunc(t.live, same) {
		p := &peer{address: address}
		p.ctx, p.cancel = context.WithCancel(t.r.ctx)
		t.assign(append(t.live, p))
	}

	t.r.flows.peers.Store(int32(len(t.live)))
}

// drop takes the shards from the members that match. The caller must hold mu.
func (t *peerTracker) drop(match func(*peer) bool) {
	if old := t.live; slices.ContainsFunc(old, match) {
		t.assign(slices.DeleteFunc(slices.Clone(old), match))
		for _, p := range old {
			if match(p) {
				p.cancel() // its pending renewals continue on this node
			}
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

// preferred returns a shard's preferred member, or nil for self. It uses rendezvous hashing (Thaler
// and Ravishankar, 1998), so the loss of a member moves only that member's shards.
func preferred(shard uint32, self string, peers []*peer) (best *peer) {
	weight := func(address string) uint64 {
		sum := sha256.Sum256(binary.BigEndian.AppendUint32([]byte(address), shard))
		return binary.BigEndian.Uint64(sum[:])
	}

	var highest uint64
	if self != "" {
		highest = weight(self)
	}

	for _, p := range peers {
		if w := weight(p.address); w > highest {
			best = p
			highest = w
		}
	}
	return best
}
