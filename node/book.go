package node

import (
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
)

// addressBook tracks the addresses and liveness of other members by server ID. Its entries are
// hints. An address from a later start of a server replaces an earlier one.
type book struct {
	clock clock.Clock

	mu      sync.Mutex // guards what follows
	self    string     // this node's server ID
	entries map[string]entry
	conns   map[string]*grpc.ClientConn // by address
}

type entry struct {
	name, id, address, site string
	sited                   bool
	gossip                  string // IP:port, if known
	starts                  uint64
	heard                   clock.Instant // last direct contact, or 0
	roundTrip               time.Duration // 0 until measured
	far                     int           // consecutive slow round trips
	reads                   uint32        // 0 if unknown
	applied                 uint64        // Raft index
	group                   leases.ID     // its Raft group
	led                     bool          // it knows a leader of that group
	unsynced                bool          // as reported by the peer
}

func newBook(self string, c clock.Clock) *book {
	return &book{self: self, clock: c, entries: map[string]entry{}, conns: map[string]*grpc.ClientConn{}}
}

// hint records an address learned from a third party or from the data directory.
func (b *book) hint(m identity.Member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	e, known := b.entries[m.ServerID]
	if m.ServerID == b.self || m.ServerID == "" || m.Address == "" || known && e.starts >= m.Starts {
		return
	}
	before := e.address
	e.id, e.name, e.address, e.starts = m.ServerID, identity.NameOf(m.ServerID), m.Address, m.Starts
	if m.Sited {
		e.site, e.sited = m.Site, true
	}
	b.entries[m.ServerID] = e
	b.hangUp(before)
}

// recordContact records what a server reported about itself, and applies change to its entry.
func (b *book) heard(n *peerv1.Node, change func(*entry)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if n.GetServerId() == "" || n.GetServerId() == b.self {
		return
	}
	e := b.entries[n.GetServerId()]
	before := e.address
	if n.GetStartCount() >= e.starts {
		e.id, e.name, e.address, e.site, e.sited, e.starts = n.GetServerId(), n.GetName(), n.GetAddress(), n.GetSite(), true, n.GetStartCount()
		e.gossip = n.GetGossip()
	}
	e.heard = b.clock.Now()
	change(&e)
	b.entries[e.id] = e
	b.hangUp(before)
}

func (b *book) get(id string) (entry, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	e, ok := b.entries[id]
	return e, ok
}

// forget deletes the entries that match.
func (b *book) forget(gone func(entry) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for id, e := range b.entries {
		if gone(e) {
			delete(b.entries, id)
			b.hangUp(e.address)
		}
	}
}

// closeUnused closes the connection to an address that no entry uses. The caller must hold mu.
func (b *book) hangUp(address string) {
	for _, e := range b.entries {
		if e.address == address {
			return
		}
	}
	if conn := b.conns[address]; conn != nil {
		_ = conn.Close()
		delete(b.conns, address)
	}
}

// alive reports whether a server was in contact within the given time.
func (b *book) alive(id string, within time.Duration) (entry, bool) {
	e, ok := b.get(id)
	return e, ok && e.heard != 0 && b.clock.Now().Sub(e.heard) <= within
}

// setSelf records this node's new server ID.
func (b *book) renamed(self string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.self = self
	delete(b.entries, self)
}

// liveNames returns own and the names of recently contacted nodes. It also reports whether one of
// those nodes knows a leader of the group.
func (b *book) seen(own string, group leases.ID, within time.Duration) (names []string, led bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := b.clock.Now()
	names = append(names, own)
	for _, e := range b.entries {
		if e.heard != 0 && now.Sub(e.heard) <= within && e.name != own {
			names = append(names, e.name)
			led = led || e.led && e.group == group
		}
	}
	slices.Sort(names)
	return slices.Compact(names), led
}

// members returns the entries in the form that is persisted and sent to peers.
func (b *book) members() []identity.Member {
	b.mu.Lock()
	defer b.mu.Unlock()
	members := make([]identity.Member, 0, len(b.entries))
	for _, e := range b.entries {
		members = append(members, identity.Member{ServerID: e.id, Address: e.address, Starts: e.starts, Site: e.site, Sited: e.sited})
	}
	identity.SortMembers(members)
	return members
}

func (b *book) gossips() (addresses []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range b.entries {
		if e.gossip != "" {
			addresses = append(addresses, e.gossip)
		}
	}
	return addresses
}

// dial returns a shared client for the peer service at an address. The book owns the connection.
func (b *book) dial(address string, t *transport.TLS, network transport.Network) (peerv1.PeerClient, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	conn := b.conns[address]
	if conn == nil {
		var err error
		if conn, err = transport.NewClientConn(address, t, network); err != nil {
			return nil, err
		}
		b.conns[address] = conn
	}
	return peerv1.NewPeerClient(conn), nil
}

func (b *book) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for address, conn := range b.conns {
		_ = conn.Close()
		delete(b.conns, address)
	}
}
