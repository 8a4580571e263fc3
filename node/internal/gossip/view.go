package gossip

import (
	"cmp"
	"maps"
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
)

// Hint describes a member that seems alive.
type Hint struct {
	Name, Site string
	Address    string   // advertised address of the main port
	ServerID   string   // may be empty
	Gossip     string   // gossip IP:port
	Actor      [16]byte // identifies the run of the process
}

type missingMember struct {
	address string // gossip IP:port
	tries   int
}

// view is this member's knowledge of the pool. memberlist calls it with its own lock held, so its
// methods must not block or call memberlist.
type view struct {
	mu      sync.Mutex // guards the fields below
	self    meta
	members map[string]Hint // by name
	missing map[string]missingMember
}

func newView(self meta) *view {
	return &view{self: self, members: map[string]Hint{}, missing: map[string]missingMember{}}
}

// markAlive records a live member or its new metadata.
func (v *view) markAlive(name, gossip string, m meta) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.members[name] = Hint{
		Name: name, Site: m.Site, Address: m.Address, ServerID: m.ServerID, Gossip: gossip, Actor: m.Actor,
	}
	delete(v.missing, name)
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
}

// hints returns the members sorted by name.
func (v *view) hints() []Hint {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.SortedFunc(maps.Values(v.members), func(a, b Hint) int { return cmp.Compare(a.Name, b.Name) })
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
		f.tries++
		if f.tries > maxTries {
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
