package fallback

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

// Peers connects a Replicator to those of the other members. It must be safe for concurrent use.
type Peers interface {
	// Addresses returns the addresses of this member and of the others.
	Addresses() (self string, others []string)
	// Renew calls RenewForPeer on the member at address.
	Renew(ctx context.Context, address string, session leases.ID, held []leases.Ref) ([]bool, error)
}

const (
	// A member loses its shards as soon as it misses a ping.
	pingInterval = 250 * time.Millisecond
	pingTimeout  = 500 * time.Millisecond
	// maxForwardTimeout applies while the arbiter is under strain, which a second writer would make
	// worse.
	maxForwardTimeout = 5 * time.Second
	// forwardRoundTrips is the least wait for the preferred member, in round trips to the arbiter. It may
	// need that many to become a shard's writer in a replicated arbiter, and a second writer starves both.
	forwardRoundTrips = 8
	// minForwardTTL excludes leases that cannot afford to wait for a silent member.
	minForwardTTL = 5 * time.Second
	// starvedAfter is the number of consecutive conflicts after which a node asks the others to renew.
	starvedAfter = 3
)

// forwardTimeout returns how long a renewal normally waits for the preferred member. That member may
// have a slow link to the arbiter, or lose every CAS to a closer one. The timeout lies between
// writeInterval and the client's request timeout.
func (r *Replicator) forwardTimeout(held []leases.Ref, batch []int) time.Duration {
	timeout := time.Second
	for _, i := range batch {
		if l := r.Find(held[i].Name); l != nil {
			timeout = min(timeout, l.TTL/12)
		}
	}
	return timeout
}

// peer is a member that has answered every ping since ctx was created.
type peer struct {
	address string
	ctx     context.Context
	cancel  context.CancelFunc
}

// Renew renews the held leases without blocking. It calls done once with the index of each,
// possibly before it returns. done must not block, and held must not change. The result may lack
// its Lease.
//
// A renewal goes to its shard's preferred member first, so that the shard has one regular writer
// (V17). Unless that member reports success, this node renews the lease itself. Safety does not
// depend on the route, because a client may send the same renewal to any number of members.
func (r *Replicator) Renew(session leases.ID, held []leases.Ref, done func(int, table.Result, error)) {
	batches := map[*peer][]int{}
	for i, h := range held {
		p := r.route(h.Name)
		batches[p] = append(batches[p], i)
	}
	for p, batch := range batches {
		finish := func(renewed []bool) {
			var rest []int
			for j, i := range batch {
				if renewed != nil && renewed[j] {
					done(i, table.Result{Outcome: table.Renewed}, nil)
				} else {
					rest = append(rest, i)
				}
			}
			r.renewHedged(session, held, rest, done)
		}
		if p == nil || !r.spawn(func() { finish(r.forward(p, session, held, batch)) }) {
			finish(nil)
		}
	}
}

// forward sends the leases with the indexes in batch to p. It returns nil if the call fails.
func (r *Replicator) forward(p *peer, session leases.ID, held []leases.Ref, batch []int) []bool {
	refs := make([]leases.Ref, len(batch))
	for j, i := range batch {
		refs[j] = held[i]
	}
	ctx, cancel := context.WithTimeout(p.ctx, maxForwardTimeout)
	defer cancel()
	defer time.AfterFunc(max(r.forwardTimeout(held, batch), forwardRoundTrips*r.flows.roundTrip()), func() {
		if !r.load.strained(r.cfg.Clock.Now()) {
			cancel()
		}
	}).Stop()
	renewed, err := r.cfg.Peers.Renew(ctx, p.address, session, refs)
	if err != nil || len(renewed) != len(batch) {
		return nil
	}
	return renewed
}

// renewHedged renews the leases with the indexes in batch on this node. If their shard keeps losing
// its CAS, it also sends them to all other members, one of which is winning.
func (r *Replicator) renewHedged(
	session leases.ID, held []leases.Ref, batch []int, done func(int, table.Result, error),
) {
	finished := make([]atomic.Bool, len(held))
	finish := func(i int, res table.Result, err error) {
		if !finished[i].Swap(true) {
			done(i, res, err)
		}
	}
	for _, i := range batch {
		r.renewLocally(session, held[i], func(res table.Result, err error) { finish(i, res, err) })
	}
	if len(batch) == 0 || r.cfg.Peers == nil {
		return
	}
	hedge := func() {
		starved := slices.DeleteFunc(batch, func(i int) bool { return finished[i].Load() || !r.starved(held[i].Name) })
		if len(starved) == 0 {
			return
		}
		_, others := r.cfg.Peers.Addresses()
		for _, address := range others {
			r.spawn(func() {
				for j, renewed := range r.forward(&peer{address: address, ctx: r.ctx}, session, held, starved) {
					if renewed {
						finish(starved[j], table.Result{Outcome: table.Renewed}, nil)
					}
				}
			})
		}
	}
	time.AfterFunc(r.forwardTimeout(held, batch)/2, func() { r.spawn(hedge) })
}

// starved reports whether this node keeps losing the CAS on name's shard at a healthy arbiter.
func (r *Replicator) starved(name string) (losing bool) {
	d := r.driverFor(name)
	d.inspect(func() { losing = d.shard.conflicts >= starvedAfter })
	return losing && !r.load.strained(r.cfg.Clock.Now())
}

func (r *Replicator) renewLocally(session leases.ID, h leases.Ref, done Callback) {
	if err := r.Propose(table.Op{Kind: table.KindRenew, Name: h.Name, Session: session, Token: h.Token},
		done); err != nil {
		done(table.Result{}, err)
	}
}

// RenewForPeer renews leases without forwarding them and reports which were renewed. It fails
// immediately if this node cannot write to the arbiter, so a call without leases is a ping.
func (r *Replicator) RenewForPeer(ctx context.Context, session leases.ID, held []leases.Ref) ([]bool, error) {
	if r.load.failing(r.cfg.Clock.Now()) {
		return nil, &leases.UnavailableError{Reason: "this node cannot reach the arbiter"}
	}
	renewed := make([]bool, len(held))
	finished := make(chan struct{}, len(held))
	for i, h := range held {
		r.renewLocally(session, h, func(res table.Result, err error) {
			renewed[i] = err == nil && res.Outcome == table.Renewed
			finished <- struct{}{}
		})
	}
	for range held {
		select {
		case <-finished:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
		}
	}
	return renewed, nil
}

// route returns the member that should renew a lease, or nil for this one.
func (r *Replicator) route(name string) (p *peer) {
	if r.starved(name) {
		return nil // renewHedged asks all members
	}
	d := r.driverFor(name)
	d.inspect(func() {
		if l := d.shard.Find(name); l != nil && l.TTL >= minForwardTTL && d.shard.shared() {
			p = d.preferred.Load()
		}
	})
	return p
}

// shared reports whether renewals in the shard can conflict with each other.
func (s *Shard) shared() bool { return len(s.view.Leases) > 1 }

// trackPeers assigns the shards to the members that answer pings, until the Replicator is closed.
func (r *Replicator) trackPeers() {
	var live []*peer
	for clock.Wait(r.ctx, r.cfg.Clock, r.cfg.Clock.Now().Add(pingInterval)) == nil {
		self, others := r.cfg.Peers.Addresses()
		peers := len(others)
		if !slices.ContainsFunc(r.drivers, func(d *shardDriver) (shared bool) {
			d.inspect(func() { shared = d.shard.shared() })
			return shared
		}) {
			others = nil // nothing to route
		}
		next := r.ping(others, live)
		r.flows.peers.Store(int32(peers - len(others) + len(next))) // those that were not asked count too
		if slices.Equal(next, live) {
			continue
		}
		for _, d := range r.drivers {
			d.preferred.Store(preferred(d.index, self, next))
		}
		for _, p := range live {
			if !slices.Contains(next, p) {
				p.cancel() // its pending renewals continue on this node
			}
		}
		live = next
	}
}

// ping returns the members that respond. It reuses the entries in live.
func (r *Replicator) ping(addresses []string, live []*peer) []*peer {
	ctx, cancel := context.WithTimeout(r.ctx, pingTimeout)
	defer cancel()
	peers := make([]*peer, len(addresses))
	var pings sync.WaitGroup
	for i, address := range addresses {
		pings.Go(func() {
			if _, err := r.cfg.Peers.Renew(ctx, address, leases.ID{}, nil); err != nil {
				return
			}
			if j := slices.IndexFunc(live, func(p *peer) bool { return p.address == address }); j >= 0 {
				peers[i] = live[j]
				return
			}
			peers[i] = &peer{address: address}
			peers[i].ctx, peers[i].cancel = context.WithCancel(r.ctx)
		})
	}
	pings.Wait()
	return slices.DeleteFunc(peers, func(p *peer) bool { return p == nil })
}

// preferred returns a shard's preferred member, or nil for self. It uses rendezvous hashing (Thaler
// and Ravishankar, 1998), so the loss of a member moves only that member's shards.
func preferred(shard uint32, self string, peers []*peer) (best *peer) {
	weight := func(address string) uint64 {
		sum := sha256.Sum256(binary.BigEndian.AppendUint32([]byte(address), shard))
		return binary.BigEndian.Uint64(sum[:])
	}
	highest := weight(self)
	for _, p := range peers {
		if w := weight(p.address); w > highest {
			best, highest = p, w
		}
	}
	return best
}
