package table

import (
	"fmt"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func newDomain(inherited ...*leases.Lease) *Table {
	return NewDomain(rules.Set{}, leases.Ref{Name: "@d", Token: token(10)}, inherited)
}

func TestDomainGrantsFromBlocksInOrder(t *testing.T) {
	a, later := Block{token(11), 2, 4}, tokens.New(2, 1)
	for name, c := range map[string]struct {
		blocks []Block
		want   []tokens.Token
	}{
		"empty block": {[]Block{{}}, nil},
		"strides": {
			[]Block{a, {token(16), 2, 1}}, []tokens.Token{token(11), token(15), token(16), token(17)},
		},
		"duplicate or overlap": {[]Block{a, a, {token(15), 2, 1}}, []tokens.Token{token(11), token(15)}},
		"delegation's token":   {[]Block{{token(10), 2, 1}}, nil},
		"later epoch":          {[]Block{a, {later, 2, 1}, {token(20), 1, 1}}, []tokens.Token{later, later + 1}},
	} {
		table := newDomain()
		for _, b := range c.blocks {
			table.AddBlock(b)
		}
		unused, epoch := table.Unused()
		var got []tokens.Token
		for range c.want {
			if r := table.Apply(acquire(fmt.Sprint("@d/", len(got)), alice, try1)); r.Outcome == Granted {
				got = append(got, r.Lease.Token)
			}
		}
		if !slices.Equal(got, c.want) || int(unused) != len(got) || epoch != table.Newest().Epoch() {
			t.Errorf("%s: got %v of %d unused in epoch %d, want %v", name, got, unused, epoch, c.want)
		}
		for _, b := range c.blocks { // late duplicates must not restore used tokens
			table.AddBlock(b)
		}
		if r := table.Apply(acquire("@d/x", alice, try1)); r.Outcome != TokensExhausted {
			t.Errorf("%s: got %v after the last token", name, r.Outcome)
		}
	}
}

func TestDomainHoldsOnlyItsOwnNames(t *testing.T) {
	table := newDomain(imported("@d/old", bob, token(5)))
	table.AddBlock(Block{token(11), 9, 1})
	ownName := func(op *Op) { op.Name = "@d/x" }
	for _, op := range []Op{
		acquire("job", alice, try1), acquire("@d", alice, try1), acquire("@dd/x", alice, try1),
		acquire("@e/x", alice, try1),
		bump(2), with(delegate(alice, 0), ownName), with(reserve(alice, token(10), 1), ownName),
	} {
		if r := table.Apply(op); r.Outcome != Ignored {
			t.Errorf("%v %q: got %v, want ignored", op.Kind, op.Name, r.Outcome)
		}
	}
	if r := table.Apply(acquire("@d/old", alice, try1)); r.Outcome != Rejected || r.Lease.Token != token(5) {
		t.Errorf("an inherited name: got %+v, want rejected", r)
	}
}

func TestDomainLimitsLeases(t *testing.T) {
	table := newDomain()
	table.AddBlock(Block{token(11), MaxBlock, 1})
	for i := range MaxDomainLeases {
		table.Apply(acquire(fmt.Sprint("@d/", i), alice, try1))
	}
	extra := acquire("@d/x", alice, try1)
	if r := table.Apply(extra); r.Outcome != ShardFull || table.Len() != MaxDomainLeases {
		t.Errorf("got %v with %d leases, want shard full", r.Outcome, table.Len())
	}
	if r := apply(table, release("@d/0", alice, token(11)), extra); r.Outcome != Granted {
		t.Errorf("after a release: got %v", r.Outcome)
	}
}

func TestDomainsLeaveTokensForOrdinaryLeases(t *testing.T) {
	raft := New(rules.Set{})
	raft.Apply(bootstrap(1))
	shards := leases.Shards{Count: 255, Bytes: leases.MinShardBytes}
	shard := OpenShard(rules.Set{}, Shard{Epoch: 1}, shards.Of("@d"), shards, 1)
	name := "job"
	for i := 0; shards.Of(name) != shards.Of("@d"); i++ {
		name = fmt.Sprint("job", i)
	}
	for stride, table := range map[uint32]*Table{1: raft, shards.Count: shard} {
		r := table.Apply(delegate(alice, 0))
		delegation := r.Lease.Token
		last := delegation
		for ; r.Outcome != TokensExhausted; r = table.Apply(reserve(alice, delegation, MaxBlock)) {
			b := r.Block
			if b.First != last+tokens.Token(stride) || b.Stride != stride || b.Count == 0 || b.Count*stride > 1<<24 {
				t.Fatalf("stride %d: got %+v after token %v", stride, r, last)
			}
			last += tokens.Token(b.Count * stride)
		}
		next := last + tokens.Token(stride)
		if last >= token(3<<30) || next < token(3<<30) {
			t.Errorf("stride %d: blocks ended at counter %d, want just below %d", stride, last.Counter(), uint32(3<<30))
		}
		if r := table.Apply(acquire(name, bob, try1)); r.Outcome != Granted || r.Lease.Token != next {
			t.Errorf("stride %d: got %v of %+v, want token %v", stride, r.Outcome, r.Lease, next)
		}
		if r := table.Apply(delegate(bob, delegation)); r.Outcome != Transferred || r.Block != (Block{}) {
			t.Errorf("stride %d: got %+v, want a replacement without a block", stride, r)
		}
	}
}
