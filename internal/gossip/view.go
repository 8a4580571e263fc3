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
	// maxFormer bounds the members that are remembered as missing.
	maxFormer = 64
	// maxTries bounds how often a missing member is looked for at the address
	// that it had: every 30 s for a week. Afterwards it has to come by itself.
	maxTries = 7 * 24 * 120
	// retransmit times the decimal logarithm of the number of members is how often
	// a change is sent, to a member drawn at random each time.
	retransmit = 4
)

// Hint is what this member has heard about one that seems alive.
type Hint struct {
	Name, Site string
	Address    string   // of the main port, as the member advertises it
	ServerID   string   // may be empty
	Gossip     string   // IP:port of its gossip
	Actor      [16]byte // which start of the process
	Hash       uint64   // what its store held after Changes changes
	Changes    uint64   // 0: nothing is known yet
}

// former is a member that is missing.
type former struct {
	address string // IP:port of its gossip
	tries   int
}

// view is all that this member has heard. memberlist calls it with its own
// lock held, so nothing in here may call memberlist: its methods only read and
// write memory, and whoever wants to do more waits at changed.
type view struct {
	changed chan struct{} // capacity 1
	counts  *counters

	mu      sync.Mutex // guards what follows
	self    meta
	mine    sum             // without a change until the first SetHash
	members map[string]Hint // by name; Hash and Changes are in sums
	missing map[string]former
	sums    map[[16]byte]sum // by actor, of others
	// news has the actors whose newest sum is still to be sent, and how often it
	// was. (memberlist's queue can lose one of two messages of the same length.)
	news map[[16]byte]int
}

func newView(self meta, counts *counters) *view {
	return &view{
		changed: make(chan struct{}, 1),
		counts:  counts,
		self:    self,
		mine:    sum{actor: self.Actor},
		members: map[string]Hint{},
		missing: map[string]former{},
		sums:    map[[16]byte]sum{},
		news:    map[[16]byte]int{},
	}
}

// note wakes who waits for changes.
func (v *view) note() {
	select {
	case v.changed <- struct{}{}:
	default:
	}
}

// appear takes in that a member is alive, or says something new about itself.
func (v *view) appear(name, gossip string, m meta) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.members[name] = Hint{Name: name, Site: m.Site, Address: m.Address, ServerID: m.ServerID, Gossip: gossip, Actor: m.Actor}
	delete(v.missing, name)
	if v.mine.changes > 0 { // it may not have heard
		v.news[v.mine.actor] = 0
	}
	v.note()
}

// vanish takes in that a member seems dead, or has left.
func (v *view) vanish(name string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	h, ok := v.members[name]
	if !ok {
		return
	}
	delete(v.members, name)
	for len(v.missing) >= maxFormer {
		tried := func(a, b string) int { return cmp.Compare(v.missing[a].tries, v.missing[b].tries) }
		delete(v.missing, slices.MaxFunc(slices.Collect(maps.Keys(v.missing)), tried))
	}
	v.missing[name] = former{address: h.Gossip}
	v.note()
}

// set takes in what the own store holds.
func (v *view) set(hash uint64) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.mine.changes > 0 && v.mine.hash == hash {
		return
	}
	v.mine.changes++
	v.mine.hash = hash
	v.news[v.mine.actor] = 0
}

// merge takes in what another member has heard, and passes on what was new. The
// result does not depend on the order or number of calls.
func (v *view) merge(sums []sum) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, s := range sums {
		if s.actor == v.self.Actor || s.changes <= v.sums[s.actor].changes || !v.room(s.actor) {
			continue
		}
		v.sums[s.actor] = s
		v.news[s.actor] = 0
		v.note()
	}
}

// room reports whether an actor's sum can be remembered. If there are too many, those
// go that belong to no member. It is called with mu held.
func (v *view) room(actor [16]byte) bool {
	if _, known := v.sums[actor]; known || len(v.sums) < maxSums {
		return true
	}
	living := map[[16]byte]bool{}
	for _, h := range v.members {
		living[h.Actor] = true
	}
	maps.DeleteFunc(v.sums, func(a [16]byte, _ sum) bool { return !living[a] })
	if len(v.sums) < maxSums {
		return true
	}
	v.counts.dropped.Add(1)
	return false
}

// broadcasts returns news to send in one packet, of which limit bytes are left and
// each message costs overhead more: first those that were sent least often.
func (v *view) broadcasts(overhead, limit int) [][]byte {
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.news) == 0 {
		return nil
	}
	fewest := func(a, b [16]byte) int { return cmp.Compare(v.news[a], v.news[b]) }
	actors := slices.SortedFunc(maps.Keys(v.news), fewest)
	times := retransmit * int(math.Ceil(math.Log10(float64(len(v.members)+1))))
	var messages [][]byte
	for _, actor := range actors[:min(len(actors), max(limit, 0)/(overhead+1+sumBytes))] {
		if s := v.sum(actor); s.changes > 0 {
			messages = append(messages, encodeSums(s))
		}
		if v.news[actor]++; v.news[actor] >= times {
			delete(v.news, actor)
		}
	}
	return messages
}

// sum is the newest one of an actor, or zero. It is called with mu held.
func (v *view) sum(actor [16]byte) sum {
	if actor == v.self.Actor {
		return v.mine
	}
	return v.sums[actor]
}

// known is what an exchange tells the other side.
func (v *view) known() []sum {
	v.mu.Lock()
	defer v.mu.Unlock()
	sums := slices.Collect(maps.Values(v.sums))
	if v.mine.changes > 0 {
		sums = append(sums, v.mine)
	}
	return sums[:min(len(sums), maxSums)]
}

// hints returns the members by name.
func (v *view) hints() []Hint {
	v.mu.Lock()
	defer v.mu.Unlock()
	hints := make([]Hint, 0, len(v.members))
	for _, h := range v.members {
		s := v.sum(h.Actor)
		h.Hash, h.Changes = s.hash, s.changes
		hints = append(hints, h)
	}
	slices.SortFunc(hints, func(a, b Hint) int { return cmp.Compare(a.Name, b.Name) })
	return hints
}

// wanted returns, of seeds and of the missing members' addresses, those at which no member seems alive. It
// counts a try for each missing member that it returns.
func (v *view) wanted(seeds []string) []string {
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

// meta returns what this member says about itself.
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
