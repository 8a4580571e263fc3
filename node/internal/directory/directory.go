// Package directory tracks the other members of a cluster: their addresses, their liveness and the
// connections to them.
package directory

import (
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Config configures a Directory. Only TLS is optional.
type Config struct {
	// ProbeInterval is how often the members contact each other. A member is alive for two intervals
	// after a contact.
	ProbeInterval time.Duration
	TLS           *transport.TLS
	Network       transport.Network
	Clock         clock.Clock
	Log           *slog.Logger
}

// Directory holds the members by server ID. Its entries are hints: an address from a later start of a
// server replaces an earlier one. It is safe for concurrent use.
type Directory struct {
	cfg        Config
	duplicates *duplicateDetector

	mu      sync.Mutex // guards the fields below
	self    string     // this node's server ID
	entries map[string]Peer
	conns   map[string]*grpc.ClientConn // for the peer service, by address
	forward map[string]*forwardConn     // for client requests, by address; nil after StopForwarding
}

// Peer is what this node knows about another member.
type Peer struct {
	Name, ID, Address, Site        string
	SiteKnown                      bool
	Gossip                         string // IP:port, if known
	StartCount                     uint64
	LastContact                    clock.Instant    // last direct contact, or 0
	ProbeFailed                    bool             // a probe has failed since LastContact
	Stopping, Leaving              bool             // see peerv1.Node
	RecentlyStarted                bool             // see peerv1.Node
	RoundTrip                      time.Duration    // 0 until measured
	SlowProbes                     int              // consecutive slow round trips
	Release                        string           // empty until the first contact
	MaxLevel, AcceptedLevel, Level uint32           // see peerv1.Node
	Applied                        uint64           // Raft index
	Group                          leases.ID        // its Raft group
	HasLeader                      bool             // it knows a leader of that group
	HasLeaderAt                    clock.Instant    // when it last said so, or 0
	Unsynced                       bool             // as reported by the peer
	NoArbiter                      bool             // as reported by the peer
	ArbiterRoundTrip               time.Duration    // as reported by the peer; 0 if unknown
	ClockBase, AgreedClockBase     time.Duration    // its times in Hello, as of Config.Clock's zero; 0 if unknown
	ShortOfCPU                     bool             // as reported by the peer
	DataDirError                   string           // as reported by the peer
	Clients, ClientCapacity        int              // as reported by the peer
	Duplicates                     []*peerv1.Node   // as reported by the peer; read-only
	FailedStores                   []string         // likewise
	StoreErrors                    []string         // likewise
	Domains                        []*peerv1.Domain // likewise
	Security                       *peerv1.Security // likewise
	GrantingAt                     clock.Instant    // time of its last response if it was a serving leader, or 0

	DomainQuotas []*coorddv1.QuotaUse // as reported by the peer; read-only
	Settings     map[string]string    // likewise
	RuleClients  map[uint64]uint32    // likewise

	RequestedDomains, UsedDomains []string // likewise

	DiskDelay      time.Duration          // as reported by the peer; see faults.Monitor
	UnstableStores []string               // likewise
	QuorumLosses   []authority.QuorumLoss // likewise; read-only
}

// New returns an empty Directory.
func New(cfg Config) *Directory {
	return &Directory{
		cfg: cfg, duplicates: newDuplicateDetector(cfg.ProbeInterval),
		entries: map[string]Peer{}, conns: map[string]*grpc.ClientConn{}, forward: map[string]*forwardConn{},
	}
}

// Recent reports whether t is within the time for which a contact shows that a member is alive.
func (d *Directory) Recent(t clock.Instant) bool {
	return t != 0 && d.cfg.Clock.Now().Sub(t) <= 2*d.cfg.ProbeInterval
}

// Hint records an address learned from a third party or from the data directory.
func (d *Directory) Hint(m identity.Member) {
	d.mu.Lock()
	defer d.mu.Unlock()
	e, known := d.entries[m.ServerID]
	if m.ServerID == d.self || m.ServerID == "" || m.Address == "" || known && e.StartCount >= m.StartCount {
		return
	}

	before := e.Address
	e.ID, e.Name, e.Address, e.StartCount = m.ServerID, identity.NameOf(m.ServerID), m.Address, m.StartCount
	if m.SiteKnown {
		e.Site = m.Site
		e.SiteKnown = true
	}

	d.entries[m.ServerID] = e
	d.closeUnused(before)
}

// RecordContact records what a server reported about itself, and applies change, if any, to its entry.
func (d *Directory) RecordContact(n *peerv1.Node, change func(*Peer)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if n.GetServerId() == "" || n.GetServerId() == d.self {
		return
	}

	e := d.entries[n.GetServerId()]
	before := e.Address
	if n.GetStartCount() >= e.StartCount {
		e.ID, e.Name, e.Address, e.Site, e.SiteKnown, e.StartCount = n.GetServerId(), n.GetName(), n.GetAddress(),
			n.GetSite(), true, n.GetStartCount()
		e.Gossip, e.Release = n.GetGossip(), n.GetRelease()
		e.MaxLevel, e.AcceptedLevel, e.Level = n.GetMaxLevel(), n.GetAcceptedLevel(), n.GetLevel()
		e.Stopping = n.GetStopping()
		e.RecentlyStarted = n.GetRecentlyStarted()
		e.Leaving = e.Leaving || n.GetLeaving() // an earlier message may arrive late
	}

	e.LastContact = d.cfg.Clock.Now()
	e.ProbeFailed = false
	if change != nil {
		change(&e)
	}

	d.entries[e.ID] = e
	d.closeUnused(before)
}

// RecordProbe records a failed probe for every server at address, except for those with the name of the responder.
// That is empty if there was no response.
func (d *Directory) RecordProbe(address, responder string) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for id, e := range d.entries {
		if e.Address == address && e.Name != responder {
			e.ProbeFailed = true
			d.entries[id] = e
		}
	}
}

// CertificateEndsBefore reports whether the peer has warned that its certificate or a CA expires before t.
func (e Peer) CertificateEndsBefore(t time.Time) bool {
	ms := e.Security.GetCertificateExpiresUnixMs()
	return ms != 0 && time.UnixMilli(ms).Before(t)
}

// Get returns a server's entry, or false if it is unknown.
func (d *Directory) Get(id string) (Peer, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	e, ok := d.entries[id]
	return e, ok
}

// Forget deletes the entries that match, and closes the connections that are no longer needed.
func (d *Directory) Forget(match func(Peer) bool) {
	for _, conn := range d.takeUnusedForwardConns() {
		_ = conn.Close()
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for id, e := range d.entries {
		if match(e) {
			delete(d.entries, id)
			d.closeUnused(e.Address)
		}
	}
}

// closeUnused closes the connection to an address that no entry uses. The caller must hold mu.
func (d *Directory) closeUnused(address string) {
	if conn := d.conns[address]; conn != nil && !d.hasAddress(address) {
		_ = conn.Close()
		delete(d.conns, address)
	}
}

// hasAddress reports whether an entry has the address. The caller must hold mu.
func (d *Directory) hasAddress(address string) bool {
	for _, e := range d.entries {
		if e.Address == address {
			return true
		}
	}

	return false
}

// Alive returns a server's entry, and whether it was in contact recently.
func (d *Directory) Alive(id string) (Peer, bool) {
	e, _ := d.Get(id)
	return e, d.Recent(e.LastContact)
}

// Unresponsive reports whether a server is not alive and has failed a probe. Silence alone proves nothing, because
// this node may have been paused.
func (d *Directory) Unresponsive(id string) bool {
	e, alive := d.Alive(id)
	return !alive && e.ProbeFailed
}

// Reachable returns the servers that were in contact recently, sorted by name.
func (d *Directory) Reachable() []Peer {
	return slices.DeleteFunc(d.contacted(), func(e Peer) bool { return !d.Recent(e.LastContact) })
}

// contacted returns the servers that have ever been in contact, sorted by name.
func (d *Directory) contacted() (all []Peer) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range d.entries {
		if e.LastContact != 0 && e.Name != identity.NameOf(d.self) {
			all = append(all, e)
		}
	}
	slices.SortFunc(all, func(a, b Peer) int { return strings.Compare(a.Name, b.Name) })
	return all
}

// Silent returns one entry for each address that has responded before, but not recently.
func (d *Directory) Silent() (silent []Peer) {
	seen := map[string]bool{}
	for _, e := range d.Reachable() {
		seen[e.Address] = true
	}
	for _, e := range d.contacted() { // one entry per server ID
		if !seen[e.Address] {
			seen[e.Address], silent = true, append(silent, e)
		}
	}
	return silent
}

// SetSelf records this node's server ID.
func (d *Directory) SetSelf(self string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.self = self
	delete(d.entries, self)
}

// LiveNames returns own and the names of recently contacted nodes. It also reports whether one of
// those nodes knows a leader of the group.
func (d *Directory) LiveNames(own string, group leases.ID) (names []string, hasLeader bool) {
	names = append(names, own)
	for _, e := range d.Reachable() {
		names = append(names, e.Name)
		hasLeader = hasLeader || e.HasLeader && e.Group == group
	}
	slices.Sort(names)
	return slices.Compact(names), hasLeader
}

// QuorumLosses returns the losses that the peers have reported, even those that are now unreachable.
func (d *Directory) QuorumLosses() (losses []authority.QuorumLoss) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, e := range d.entries {
		losses = append(losses, e.QuorumLosses...)
	}

	return losses
}

// Members returns the entries in the form that is persisted and sent to peers.
func (d *Directory) Members() []identity.Member {
	d.mu.Lock()
	defer d.mu.Unlock()
	members := make([]identity.Member, 0, len(d.entries))
	for _, e := range d.entries {
		members = append(members, identity.Member{
			ServerID: e.ID, Address: e.Address, StartCount: e.StartCount, Site: e.Site, SiteKnown: e.SiteKnown,
		})
	}
	identity.SortMembers(members)
	return members
}

// GossipAddresses returns the known gossip addresses.
func (d *Directory) GossipAddresses() (addresses []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range d.entries {
		if e.Gossip != "" {
			addresses = append(addresses, e.Gossip)
		}
	}
	return addresses
}

// ObserveProcesses records that processes are running. They may have this node's own name.
func (d *Directory) ObserveProcesses(nodes ...*peerv1.Node) {
	for _, n := range nodes {
		d.duplicates.Observe(d.cfg.Clock.Now(),
			process{Name: n.GetName(), Address: n.GetAddress(), ID: n.GetProcessId()})
	}
}

// Duplicates returns the observed processes that share a name with another one.
func (d *Directory) Duplicates() (found []*peerv1.Node) {
	for _, p := range d.duplicates.Duplicates(d.cfg.Clock.Now()) {
		found = append(found, &peerv1.Node{Name: p.Name, Address: p.Address})
	}
	return found
}
