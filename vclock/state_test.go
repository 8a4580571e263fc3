package vclock

import (
	"slices"
	"testing"
)

func TestCompactRemovesRetiredActors(t *testing.T) {
	x, y, z := Actor{1}, Actor{2}, Actor{3}
	s := State[string]{}.Write(Context{}, Dot{x, 1}, "old")
	s = s.Write(s.Context, Dot{y, 5}, "mine").Write(Context{}, Dot{z, 2}, "theirs")
	got := s.Compact(func(a Actor) bool { return a != z })
	if want := UpTo(y, 5).Union(UpTo(z, 2)); !got.Context.Equal(want) || !slices.Equal(got.Versions, s.Versions) {
		t.Errorf("got %v and %v, want %v and %v", list(got.Context), got.Versions, list(want), s.Versions)
	}
	if got := s.Drop(s.Context).Compact(func(a Actor) bool { return a != z }); !got.Context.Equal(UpTo(z, 2)) ||
		len(got.Versions) != 0 || got.IsZero() {
		t.Errorf("got %v and %v, want only the dots of z", list(got.Context), got.Versions)
	}
	if got := s.Drop(s.Context).Compact(func(Actor) bool { return true }); !got.IsZero() {
		t.Errorf("got %v, want nothing", got)
	}
}

func TestGetFindsOnlyLiveVersions(t *testing.T) {
	d := Dot{Actor{1}, 2}
	s := State[string]{}.Write(Context{}, d, "v")
	if got, found := s.Get(d); got != "v" || !found {
		t.Errorf("got %q, %v", got, found)
	}
	if got, found := s.Get(Dot{Actor{1}, 1}); got != "" || found {
		t.Errorf("dot without a version: got %q, %v", got, found)
	}
}

func TestStateIsImmutable(t *testing.T) {
	s := State[int]{}
	for i := range 4 {
		s = s.Write(Context{}, Dot{Actor{1}, uint64(i + 1)}, i)
	}
	before, context := slices.Clone(s.Versions), list(s.Context)
	s.Write(Dots(s.Versions[0].Dot), Dot{Actor{}, 9}, 9)
	s.Drop(Dots(s.Versions[2].Dot)).Write(Context{}, Dot{Actor{}, 9}, 9)
	s.Join(State[int]{Context: s.Context})
	s.Compact(func(Actor) bool { return true })
	if !slices.Equal(s.Versions, before) || !slices.Equal(list(s.Context), context) {
		t.Errorf("got %v, want %v", s.Versions, before)
	}
}

func TestContextCountsAndFiltersDots(t *testing.T) {
	c := UpTo(Actor{1}, 3).Union(Dots(Dot{Actor{1}, 7}, Dot{Actor{2}, 7}))
	if got := c.Count(); got != 5 {
		t.Errorf("got %d, want 5", got)
	}
	if got := c.Union(UpTo(Actor{3}, MaxCounter)).Count(); got != MaxCounter {
		t.Errorf("got %d, want %d", got, uint64(MaxCounter))
	}
	if got := c.Only(func(a Actor) bool { return a == Actor{2} }); !got.Equal(Dots(Dot{Actor{2}, 7})) {
		t.Errorf("got %v", list(got))
	}
}
