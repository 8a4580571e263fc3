package floors

import (
	"fmt"
	"math"
	"testing"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

func TestFloorsOnlyRiseAndBelongToTheirScope(t *testing.T) {
	s := Scope{Table: new(Table), Cluster: leases.NewID()}
	s.Raise("k", 5)
	s.Raise("k", 4)
	s.Raise("k", math.MaxUint64)
	if got := s.Get("k"); got != 5 {
		t.Errorf("got floor %d, want 5", got)
	}
	for _, other := range []Scope{{s.Table, leases.NewID()}, {}} {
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
}

func TestOldTableDoesNotDisplaceNewerFloors(t *testing.T) {
	race.SkipSlow(t)
	s := Scope{Table: new(Table)}
	fill := func(prefix string) {
		for i := range Limit {
			s.Raise(fmt.Sprint(prefix, i), 1)
		}
	}
	fill("old")
	old, _ := s.Table.Since(0, 0)
	fill("new")
	s.Table.Merge(old)
	for i := range Limit {
		if s.Get(fmt.Sprint("new", i)) != 1 {
			t.Fatalf("floor %d was dropped", i)
		}
	}
	if size := len(s.Table.byID); size > Limit+Limit/8 || s.Get("old0") != 0 {
		t.Errorf("the table has %d floors, and its oldest is %d", size, s.Get("old0"))
	}
}

func TestEncodingIsFixed(t *testing.T) {
	s := Scope{Table: new(Table), Cluster: leases.ID{1}}
	s.Raise("coordd/root", 1<<32+2)
	const want = "637bc0c69501f9dc00000001000000020000000000000001"
	if data, _ := s.Table.Since(0, 1); fmt.Sprintf("%x", data) != want {
		t.Errorf("got %x, want %s", data, want)
	}
}
