package gossip

import (
	"cmp"
	"maps"
	"math"
	"net"
	"slices"
	"strconv"
	"sync"
)

const (
	// maxMissing limits the number of missing members that are remembered.
	maxMissing = 64
	// maxTries limits the attempts to contact a missing member: one every 30s for a week.
	maxTries = 7 * 24 * 120
	// Each change is sent to retransmit * log10(members) random members.
	retransmit = 4
)

// Hint describes a member that seems alive.
type Hint struct {
	Name, Site string
	Address    string   // advertised address of the main port
	ServerID   string   // may be empty
	Gossip     string   // gossip IP:port
	Actor      [16]byte // identifies the run of the process
	Hash       uint64   // hash of its job state
	Changes    uint64   // version of Hash; 0 if unknown
}

type missingMember struct {
	address string // gossip IP:port
	tries   int
}

// view is this member's knowledge of the pool. memberlist calls it with its own lock held, so its
// methods must not block or call memberlist.
type view struct {
	changed chan struct{} // capacity 1
	counts  *counters

	mu      sync.Mutex // guards the fields below
	self    meta
	local   digest          // changes is 0 until the first SetHash
	members map[string]Hint // by name; Hash and Changes are in digests
	missing map[string]missingMember
	digests map[[16]byte]digest // other members' digests, by actor
	// pending counts the transmissions of each digest that is still being broadcast. It replaces
	// memberlist's queue, which can lose one of two messages of equal length.
	pending map[[16]byte]int
}

func newView(self meta, counts *counters) *view {
	return &view{
		changed: make(chan struct{}, 1),
		counts:  counts,
		self:    self,
		local:   digest{actor: self.Actor},
		members: map[string]Hint{},
		missing: map[string]missingMember{},
		digests: map[[16]byte]digest{},
		pending: map[[16]byte]int{},
	}
}

func (v *view) notify() {
	select {
	case v.changed <- struct{}{}:
	default:
	}
}

// markAlive records a live member or its new metadata.
func (v *view) markAlive(name, gossip string, m meta) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.members[name] = Hint{Name: name, Site: m.Site, Address: m.Address, ServerID: m.ServerID, Gossip: gossip, Actor: m.Actor}
	delete(v.missing, name)
	if v.local.changes > 0 { // the member may have missed the last broadcast
		v.pending[v.local.actor] = 0
	}
	v.notify()
}

// markMissing records that a member has failed or left.
func (v *view) markMissing(name string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	h, ok := v.members[name]
	if !ok {
		return
	}
	delete(v.members, name)
	for len(v.missing) >= maxMissing {
		tried := func(a, b string) int { return cmp.Compare(v.missing[a].tries, v.missing[b].tries) }
		delete(v.missing, slices.MaxFunc(slices.Collect(maps.Keys(v.missing)), tried))
	}
	v.missing[name] = missingMember{address: h.Gossip}
	v.notify()
}

// set records the local hash.
func (v *view) set(hash uint64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.local.changes > 0 && v.local.hash == hash {
		return
	}
	v.local.changes++
	v.local.hash = hash
	v.pending[v.local.actor] = 0
}

// merge records received digests and rebroadcasts the new ones. It is commutative and idempotent.
func (v *view) merge(digests []digest) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, s := range digests {
		if s.actor == v.self.Actor || s.changes <= v.digests[s.actor].changes || !v.makeRoom(s.actor) {
			continue
		}
		v.digests[s.actor] = s
		v.pending[s.actor] = 0
		v.notify()
	}
}

// makeRoom reports whether the actor's digest can be stored, evicting those of stopped actors if
// necessary. The caller holds mu.
func (v *view) makeRoom(actor [16]byte) bool {
	if _, known := v.digests[actor]; known || len(v.digests) < maxDigests {
		return true
	}
	alive := map[[16]byte]bool{}
	for _, h := range v.members {
		alive[h.Actor] = true
	}
	maps.DeleteFunc(v.digests, func(a [16]byte, _ digest) bool { return !alive[a] })
	if len(v.digests) < maxDigests {
		return true
	}
	v.counts.dropped.Add(1)
	return false
}

// broadcasts returns the pending messages that fit in limit bytes, least transmitted first. Each
// message costs overhead extra bytes.
func (v *view) broadcasts(overhead, limit int) [][]byte {
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.pending) == 0 {
		return nil
	}
	fewest := func(a, b [16]byte) int { return cmp.Compare(v.pending[a], v.pending[b]) }
	actors := slices.SortedFunc(maps.Keys(v.pending), fewest)
	times := retransmit * int(math.Ceil(math.Log10(float64(len(v.members)+1))))
	var messages [][]byte
	for _, actor := range actors[:min(len(actors), max(limit, 0)/(overhead+1+digestBytes))] {
		if s := v.digest(actor); s.changes > 0 {
			messages = append(messages, encodeDigests(s))
		}
		if v.pending[actor]++; v.pending[actor] >= times {
			delete(v.pending, actor)
		}
	}
	return messages
}

// digest returns the actor's newest digest, or zero. The caller holds mu.
func (v *view) digest(actor [16]byte) digest {
	if actor == v.self.Actor {
		return v.local
	}
	return v.digests[actor]
}

// known returns the digests for a full state exchange.
func (v *view) known() []digest {
	v.mu.Lock()
	defer v.mu.Unlock()
	digests := slices.Collect(maps.Values(v.digests))
	if v.local.changes > 0 {
		digests = append(digests, v.local)
	}
	return digests[:min(len(digests), maxDigests)]
}

// hints returns the members sorted by name.
func (v *view) hints() []Hint {
	v.mu.Lock()
	defer v.mu.Unlock()
	hints := make([]Hint, 0, len(v.members))
	for _, h := range v.members {
		s := v.digest(h.Actor)
		h.Hash, h.Changes = s.hash, s.changes
		hints = append(hints, h)
	}
	slices.SortFunc(hints, func(a, b Hint) int { return cmp.Compare(a.Name, b.Name) })
	return hints
}

// rejoinTargets returns the addresses of seeds and missing members that have no live member. It
// counts one attempt for each missing member.
func (v *view) rejoinTargets(seeds []string) []string {
	v.mu.Lock()
	defer v.mu.Unlock()
	found := map[string]bool{}
	for _, h := range v.members {
		found[h.Gossip] = true
	}
	var addresses []string
	want := func(address string) {
		if !found[address] {
			found[address] = true
			addresses = append(addresses, address)
		}
	}
	for _, address := range seeds {
		want(address)
	}
	for name, f := range v.missing {
		if f.tries++; f.tries > maxTries {
			delete(v.missing, name)
			continue
		}
		v.missing[name] = f
		want(f.address)
	}
	return addresses
}

func (v *view) meta() meta {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.self
}

func (v *view) setServerID(id string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.self.ServerID = id
}

func hostPort(ip net.IP, port uint16) string {
	return net.JoinHostPort(ip.String(), strconv.Itoa(int(port)))
}
