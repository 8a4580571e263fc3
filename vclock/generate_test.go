package vclock

import "pgregory.net/rapid"

// The generators favor few actors and small counters, so that values overlap.

func drawActor(t *rapid.T) Actor { return Actor{byte(rapid.IntRange(0, 5).Draw(t, "actor"))} }

func drawCounter(t *rapid.T) uint64 {
	return rapid.OneOf(rapid.Uint64Range(1, 6), rapid.Uint64Range(1, MaxCounter),
		rapid.Just(uint64(MaxCounter))).Draw(t, "counter")
}

func drawClock(t *rapid.T) Clock {
	all := make([]Entry, rapid.IntRange(0, 6).Draw(t, "entries"))
	for i := range all {
		all[i] = Entry{drawActor(t), drawCounter(t)}
	}
	return NewClock(all...)
}

func drawContext(t *rapid.T) Context {
	all := make([]Interval, rapid.IntRange(0, 8).Draw(t, "intervals"))
	for i := range all {
		from := rapid.Uint64Range(1, 12).Draw(t, "from")
		all[i] = Interval{drawActor(t), from, from + rapid.Uint64Range(0, 3).Draw(t, "more")}
	}
	if rapid.Bool().Draw(t, "great") {
		all = append(all, Interval{drawActor(t), drawCounter(t), MaxCounter})
	}
	return NewContext(all...)
}

// dots expands the small dots of c into a map.
func dots(c Context) map[Dot]bool {
	all := map[Dot]bool{}
	for actor := range byte(6) {
		for n := uint64(1); n < 20; n++ {
			if d := (Dot{Actor{actor}, n}); c.Has(d) {
				all[d] = true
			}
		}
	}
	return all
}
