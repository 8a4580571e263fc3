package table

import (
	"bytes"
	"time"
	"unicode/utf8"

	"github.com/google/btree"

	"github.com/coordd/coordd/leases"
)

// leaseSet is a set of leases sorted by name. It maintains totals so that no query needs a scan.
type leaseSet struct {
	leases *btree.BTreeG[entry]
	ttls   map[time.Duration]int // number of leases per TTL
	shards leases.Shards
	fill   []uint32 // see Table.Fill
}

// entry repeats the name so that lookups need not allocate a Lease.
type entry struct {
	name  string
	lease *leases.Lease
}

func newLeaseSet() leaseSet {
	return leaseSet{
		leases: btree.NewG(32, func(a, b entry) bool { return a.name < b.name }),
		ttls:   map[time.Duration]int{},
	}
}

func (s *leaseSet) get(name string) (*leases.Lease, bool) {
	e, ok := s.leases.Get(entry{name: name})
	return e.lease, ok
}

// put adds l, replacing any lease with the same name.
func (s *leaseSet) put(l *leases.Lease) {
	before, ok := s.leases.ReplaceOrInsert(entry{name: l.Name, lease: l})
	s.ttls[l.TTL]++
	if s.fill != nil {
		s.fill[s.slot(l.Name)] += cost(l.Name, l.Owner, l.Attributes)
	}
	if ok {
		s.uncount(before.lease)
	}
}

func (s *leaseSet) remove(l *leases.Lease) {
	s.leases.Delete(entry{name: l.Name})
	s.uncount(l)
}

func (s *leaseSet) uncount(l *leases.Lease) {
	s.ttls[l.TTL]--
	if s.ttls[l.TTL] == 0 {
		delete(s.ttls, l.TTL)
	}
	if s.fill != nil {
		s.fill[s.slot(l.Name)] -= cost(l.Name, l.Owner, l.Attributes)
	}
}

// replace is like put, but skips the totals. l's TTL, owner and attributes must be unchanged.
func (s *leaseSet) replace(l *leases.Lease) { s.leases.ReplaceOrInsert(entry{name: l.Name, lease: l}) }

// slot returns the index in fill for name.
func (s *leaseSet) slot(name string) uint32 {
	if len(s.fill) == 1 {
		return 0
	}
	return s.shards.Of(name)
}

// setShards starts tracking shard sizes and reports whether all current leases fit.
func (s *leaseSet) setShards(shards leases.Shards) bool {
	s.shards = shards
	if shards == (leases.Shards{}) {
		return true
	}

	s.fill = make([]uint32, shards.Count)
	fits := true
	s.leases.Ascend(func(e entry) bool {
		n := &s.fill[s.slot(e.name)]
		*n += cost(e.name, e.lease.Owner, e.lease.Attributes)
		fits = fits && *n <= shards.Bytes && isText(e.name, e.lease.Owner)
		return true
	})
	return fits
}

// fits reports whether the lease requested by op fits in its shard (W9). replaced is the lease that
// it replaces, or nil.
func (s *leaseSet) fits(op *Op, replaced *leases.Lease) bool {
	if s.fill == nil {
		return true
	}
	sum := uint64(s.fill[s.slot(op.Name)]) + uint64(cost(op.Name, op.Owner, op.Attributes))
	if replaced != nil {
		sum -= uint64(cost(replaced.Name, replaced.Owner, replaced.Attributes))
	}
	return sum <= uint64(s.shards.Bytes) && isText(op.Name, op.Owner)
}

// isText reports whether the strings are valid UTF-8, as registers require. Validated requests
// always are, but the binary encodings accept any bytes.
func isText(name string, o leases.Owner) bool {
	return utf8.ValidString(name) && utf8.ValidString(o.Label) && utf8.ValidString(o.Site) && utf8.ValidString(o.Host)
}

func (s *leaseSet) maxTTL() (longest time.Duration) {
	for d := range s.ttls { //arch:any-order the maximum does not depend on order
		longest = max(longest, d)
	}
	return longest
}

// leaseOf builds a lease from op, copying its attributes.
func leaseOf(op *Op, session leases.ID) *leases.Lease {
	l := &leases.Lease{
		Name: op.Name, Session: session, Attempt: op.Attempt, TTL: op.TTL, Owner: op.Owner,
		AcquiredAt: fromMillis(toMillis(op.AcquiredAt)),
	}
	if len(op.Attributes) > 0 {
		l.Attributes = bytes.Clone(op.Attributes)
	}
	return l
}
