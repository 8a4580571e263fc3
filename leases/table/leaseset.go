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

func (h *leaseSet) get(name string) (*leases.Lease, bool) {
	e, ok := h.leases.Get(entry{name: name})
	return e.lease, ok
}

// put adds l, replacing any lease with the same name.
func (h *leaseSet) put(l *leases.Lease) {
	before, ok := h.leases.ReplaceOrInsert(entry{name: l.Name, lease: l})
	h.ttls[l.TTL]++
	if h.fill != nil {
		h.fill[h.slot(l.Name)] += cost(l.Name, l.Owner, l.Attributes)
	}
	if ok {
		h.uncount(before.lease)
	}
}

func (h *leaseSet) remove(l *leases.Lease) {
	h.leases.Delete(entry{name: l.Name})
	h.uncount(l)
}

func (h *leaseSet) uncount(l *leases.Lease) {
	if h.ttls[l.TTL]--; h.ttls[l.TTL] == 0 {
		delete(h.ttls, l.TTL)
	}
	if h.fill != nil {
		h.fill[h.slot(l.Name)] -= cost(l.Name, l.Owner, l.Attributes)
	}
}

// replace is like put, but skips the totals. l's TTL, owner and attributes must be unchanged.
func (h *leaseSet) replace(l *leases.Lease) { h.leases.ReplaceOrInsert(entry{name: l.Name, lease: l}) }

// slot returns the index in fill for name.
func (h *leaseSet) slot(name string) uint32 {
	if len(h.fill) == 1 {
		return 0
	}
	return h.shards.Of(name)
}

// setShards starts tracking shard sizes and reports whether all current leases fit.
func (h *leaseSet) setShards(shards leases.Shards) bool {
	h.shards = shards
	if shards == (leases.Shards{}) {
		return true
	}
	h.fill = make([]uint32, shards.Count)
	fits := true
	h.leases.Ascend(func(e entry) bool {
		n := &h.fill[h.slot(e.name)]
		*n += cost(e.name, e.lease.Owner, e.lease.Attributes)
		fits = fits && *n <= shards.Bytes && isText(e.name, e.lease.Owner)
		return true
	})
	return fits
}

// fits reports whether the lease requested by op fits in its shard (W9). replaced is the lease that
// it replaces, or nil.
func (h *leaseSet) fits(op *Op, replaced *leases.Lease) bool {
	if h.fill == nil {
		return true
	}
	sum := uint64(h.fill[h.slot(op.Name)]) + uint64(cost(op.Name, op.Owner, op.Attributes))
	if replaced != nil {
		sum -= uint64(cost(replaced.Name, replaced.Owner, replaced.Attributes))
	}
	return sum <= uint64(h.shards.Bytes) && isText(op.Name, op.Owner)
}

// isText reports whether the strings are valid UTF-8, as registers require. Validated requests
// always are, but the binary encodings accept any bytes.
func isText(name string, o leases.Owner) bool {
	return utf8.ValidString(name) && utf8.ValidString(o.Label) && utf8.ValidString(o.Site) && utf8.ValidString(o.Host)
}

func (h *leaseSet) maxTTL() (longest time.Duration) {
	for d := range h.ttls { //arch:any-order the maximum does not depend on order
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
