package floors

import (
	"fmt"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestFloorsOnlyRiseAndBelongToTheirScope(t *testing.T) {
	s := Scope{Table: new(Table), Cluster: leases.NewID()}
	s.Raise("k", 5)
	s.Raise("k", 4)
	if got := s.Get("k"); got != 5 || s.Table.Sequence() != 1 {
		t.Errorf("got floor %d after %d changes, want 5 after 1", got, s.Table.Sequence())
	}
	for _, other := range []Scope{{s.Table, leases.NewID(), 0}, {s.Table, s.Cluster, 1}, {}} {
		if got := other.Get("k"); got != 0 {
			t.Errorf("%v: got floor %d of another scope", other, got)
		}
	}
}

func TestCopyInBatchesMissesNoChange(t *testing.T) {
	from, to := Scope{Table: new(Table)}, Scope{Table: new(Table)}
	for i := range 10 {
		from.Raise(fmt.Sprint(i), 1)
	}
	data, last := from.Table.Since(0, 3)
	from.Raise("0", 2) // it was copied
	from.Raise("5", 2) // it was not
	for ; len(data) > 0; data, last = from.Table.Since(last, 3) {
		to.Table.Merge(data)
	}
	for i := range 10 {
		if key := fmt.Sprint(i); to.Get(key) != from.Get(key) {
			t.Errorf("%s: got %d, want %d", key, to.Get(key), from.Get(key))
		}
	}
	if last != from.Table.Sequence() {
		t.Errorf("stopped at change %d of %d", last, from.Table.Sequence())
	}
}

func TestFullTableDropsTheOldestChange(t *testing.T) {
	s := Scope{Table: new(Table)}
	for i := range Limit {
		s.Raise(fmt.Sprint(i), 1)
	}
	s.Raise("0", 2)
	s.Raise("new", 1)
	if got := fmt.Sprint(s.Get("0"), s.Get("1"), s.Get("2"), s.Get("new")); got != "2 0 1 1" {
		t.Errorf("got floors %s, want 2 0 1 1", got)
	}
}

func TestEncodingIsFixed(t *testing.T) {
	s := Scope{Table: new(Table), Cluster: leases.ID{1}, Recovery: 7}
	s.Raise("coordd/root", 1<<32+2)
	const want = "2f7b8801f77f76620000000100000002"
	if data, _ := s.Table.Since(0, 1); fmt.Sprintf("%x", data) != want {
		t.Errorf("got %x, want %s", data, want)
	}
}
