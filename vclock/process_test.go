package vclock

import (
	"errors"
	"math/rand/v2"
	"testing"
)

// Messages are reordered and duplicated. The clocks must match the happened-before graph.
func TestProcessClocksMatchEventGraph(t *testing.T) {
	type happened struct {
		clock  Clock
		before set // all events that could have caused it
	}
	for seed := range uint64(20) {
		rng := rand.New(rand.NewPCG(seed, 2))
		var processes [4]*Process
		var newest [4]set // what each process knows
		for i := range processes {
			processes[i] = NewProcess(randomActor(rng))
		}
		var events []happened
		var messages []int // indexes of send events
		for range 120 {
			i := rng.IntN(len(processes))
			p := processes[i]
			var c Clock
			switch n := rng.IntN(3); {
			case n == 0:
				c = p.Tick()
			case n == 1 || len(messages) == 0:
				c = p.Send()
				messages = append(messages, len(events))
			default:
				from := messages[rng.IntN(len(messages))]
				var err error
				if c, err = p.Receive(events[from].clock); err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
				newest[i] = newest[i].or(events[from].before).with(from)
			}
			events = append(events, happened{c, newest[i]})
			newest[i] = newest[i].with(len(events) - 1)
		}
		for i, a := range events {
			for j, b := range events {
				want := Concurrent
				switch {
				case i == j:
					want = Equal
				case b.before.has(i):
					want = Before
				case a.before.has(j):
					want = After
				}
				if got := a.clock.Compare(b.clock); got != want {
					t.Fatalf("seed %d: event %d, %v, to %d, %v: got %v, want %v",
						seed, i, a.clock, j, b.clock, got, want)
				}
			}
		}
	}
}

func TestReceiveRejectsFutureLocalEvents(t *testing.T) {
	p := NewProcess(Actor{1})
	p.Tick()
	before := p.Clock()
	if _, err := p.Receive(NewClock(Entry{Actor{1}, 2}, Entry{Actor{2}, 5})); !errors.Is(err, ErrMalformed) {
		t.Errorf("clock with a future local event: got %v", err)
	}
	if got := p.Clock(); got.Compare(before) != Equal {
		t.Errorf("got %v, want %v", got, before)
	}
	if got, err := p.Receive(NewClock(Entry{Actor{1}, 1}, Entry{Actor{2}, 5})); err != nil ||
		got.Compare(clock(0, 2, 5)) != Equal {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestProcessStopsAtMaxCounter(t *testing.T) {
	p := &Process{actor: Actor{1}, clock: NewClock(Entry{Actor{1}, MaxCounter})}
	defer func() {
		if recover() == nil || p.Clock().Get(Actor{1}) != MaxCounter {
			t.Errorf("got %v, want a panic and no change", p.Clock())
		}
	}()
	p.Tick()
}

func TestProcessIsSafeForConcurrentUse(t *testing.T) {
	p, done := NewProcess(Actor{1}), make(chan error)
	const each = 100
	for i := range 4 {
		go func() {
			var err error
			for n := range uint64(each) {
				p.Tick()
				_, failed := p.Receive(NewClock(Entry{Actor{byte(i + 2)}, n + 1}))
				err = errors.Join(err, failed)
				p.Send()
			}
			done <- err
		}()
	}
	for range 4 {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
	if got, want := p.Clock(), clock(0, 4*3*each, each, each, each, each); got.Compare(want) != Equal {
		t.Errorf("got %v, want %v", got, want)
	}
}
