package vclock

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func clock(counters ...uint64) Clock {
	var c Clock
	for i, n := range counters {
		c = c.With(Actor{byte(i)}, n)
	}
	return c
}

func TestCompareOrdersClocks(t *testing.T) {
	for _, c := range []struct {
		a, b Clock
		want Order
	}{
		{clock(), clock(), Equal},
		{clock(1, 2, 3), clock(1, 2, 3), Equal},
		{clock(), clock(1), Before},
		{clock(1, 0, 0), clock(1, 1, 0), Before},
		{clock(1, 2, 3), clock(1, 2, 4), Before},
		{clock(2, 1, 0), clock(1, 2, 0), Concurrent},
		{clock(1), clock(0, 1), Concurrent},
		{clock(0, 0, 1), clock(0, 1), Concurrent},
		{clock(5, 0, 0, 1), clock(4, 1), Concurrent},
	} {
		if got := c.a.Compare(c.b); got != c.want {
			t.Errorf("%v to %v: got %v, want %v", c.a, c.b, got, c.want)
		}
		if got := c.b.Compare(c.a); got != opposite(c.want) {
			t.Errorf("%v to %v: got %v, want %v", c.b, c.a, got, opposite(c.want))
		}
	}
}

func opposite(o Order) Order {
	switch o {
	case Before:
		return After
	case After:
		return Before
	}
	return o
}

func equal(a, b Clock) bool { return slices.Equal(a.entries, b.entries) }

// naive compares entry by entry, by the definition.
func naive(a, b Clock) Order {
	var less, more bool
	for actor := range byte(8) {
		m, n := a.Get(Actor{actor}), b.Get(Actor{actor})
		less, more = less || m < n, more || m > n
	}
	switch {
	case less && more:
		return Concurrent
	case less:
		return Before
	case more:
		return After
	}
	return Equal
}

func TestClockLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b, c := drawClock(t), drawClock(t), drawClock(t)
		ab := a.Compare(b)
		if ab != naive(a, b) {
			t.Errorf("%v to %v: got %v, want %v", a, b, ab, naive(a, b))
		}
		if ba := b.Compare(a); ba != opposite(ab) {
			t.Errorf("not antisymmetric: %v, %v", ab, ba)
		}
		if (ab == Equal) != equal(a, b) {
			t.Errorf("%v and %v: %v", a, b, ab)
		}
		if ab == Before && b.Compare(c) == Before && a.Compare(c) != Before {
			t.Errorf("not transitive: %v, %v, %v", a, b, c)
		}
		m := a.Merge(b)
		if o := a.Compare(m); o != Before && o != Equal {
			t.Errorf("clock compares as %v to the merge result", o)
		}
		if (ab == Before || ab == Equal) != equal(m, b) {
			t.Errorf("%v to %v is %v, and merged %v", a, b, ab, m)
		}
		if !equal(a.Merge(a), a) || !equal(m, b.Merge(a)) || !equal(m.Merge(c), a.Merge(b.Merge(c))) {
			t.Errorf("Merge breaks a law: %v, %v, %v", a, b, c)
		}
		// Merging more can only increase the clock.
		if upper := c.Merge(m); m.Compare(upper) != Before && !equal(m, upper) {
			t.Errorf("merge result exceeds %v", upper)
		}
	})
}

func TestCompareIsTransitive(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a := drawClock(t)
		b := a.Merge(drawClock(t))
		c := b.Merge(drawClock(t))
		if a.Compare(b) == Before && b.Compare(c) == Before && a.Compare(c) != Before {
			t.Errorf("not transitive: %v, %v, %v", a, b, c)
		}
	})
}

func TestClockIsImmutable(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := drawClock(t), drawClock(t)
		before := slices.Clone(a.entries)
		m := a.Merge(b)
		m.With(drawActor(t), drawCounter(t))
		a.With(drawActor(t), drawCounter(t)).With(drawActor(t), drawCounter(t))
		if !slices.Equal(before, a.entries) {
			t.Errorf("got %v, want %v", a.entries, before)
		}
	})
}

func TestActorsCompareAsBytes(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		draw := func() (a Actor) {
			copy(a[:], rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 127, 128, 255}), 16, 16).Draw(t, "actor"))
			return a
		}
		a, b := draw(), draw()
		if got, want := a.Compare(b), slices.Compare(a[:], b[:]); got != want {
			t.Errorf("%v to %v: got %d, want %d", a, b, got, want)
		}
	})
}

func TestContextLaws(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := drawContext(t), drawContext(t)
		union, minus := dots(a), maps.Clone(dots(a))
		maps.Copy(union, dots(b))
		maps.DeleteFunc(minus, func(d Dot, _ bool) bool { return b.Has(d) })
		if got := dots(a.Union(b)); !maps.Equal(got, union) {
			t.Errorf("%v and %v: got %v, want %v", list(a), list(b), got, union)
		}
		if got := dots(a.Minus(b)); !maps.Equal(got, minus) {
			t.Errorf("%v without %v: got %v, want %v", list(a), list(b), got, minus)
		}
		if !a.Union(b).Covers(a) || a.Covers(b) != a.Union(b).Equal(a) || !a.Minus(b).Union(b).Equal(a.Union(b)) {
			t.Errorf("%v and %v: Covers, Minus and Union disagree", list(a), list(b))
		}
		for _, c := range []Context{a.Union(b), a.Minus(b)} {
			if canonical := NewContext(list(c)...); !canonical.Equal(c) {
				t.Errorf("got %v, want the canonical %v", list(c), list(canonical))
			}
		}
	})
}

func TestContextIsCappedAtMaxCounter(t *testing.T) {
	const limit = ^uint64(0)
	a := Actor{1}
	got := NewContext(Interval{a, 5, limit}, Interval{a, MaxCounter + 1, limit}, Interval{a, 7, limit})
	if want := NewContext(Interval{a, 5, MaxCounter}); !got.Equal(want) || got.Len() != 1 {
		t.Errorf("got %v, want %v", list(got), list(want))
	}
	if got := Dots(Dot{a, MaxCounter + 1}); !got.IsEmpty() {
		t.Errorf("got %v, want nothing", list(got))
	}
}

// When events are compared by dot, pruning entries can only make ordered events look concurrent.
// Comparing whole clocks can also make concurrent events look ordered.
func TestComparingByDotSurvivesPruning(t *testing.T) {
	a, b := Actor{1}, Actor{2}
	dot := Dot{a, 2}
	own, other := NewClock(Entry{a, 2}), NewClock(Entry{a, 1}, Entry{b, 1})
	if got := own.Compare(other); got != Concurrent {
		t.Fatalf("got %v", got)
	}
	own, other = Clock{}, NewClock(Entry{b, 1}) // both without a
	if other.Has(dot) {
		t.Errorf("%v has %v", other, dot)
	}
	if got := own.Compare(other); got != Before {
		t.Errorf("comparing whole clocks: got %v, want the incorrect %v", got, Before)
	}
}

func TestCompareAndMergeLimitAllocations(t *testing.T) {
	a, b := pair(16)
	if got := testing.AllocsPerRun(100, func() { a.Compare(b) }); got != 0 {
		t.Errorf("Compare: got %v allocations, want none", got)
	}
	if got := testing.AllocsPerRun(100, func() { a.Merge(b) }); got > 1 {
		t.Errorf("Merge: got %v allocations, want at most 1", got)
	}
}
