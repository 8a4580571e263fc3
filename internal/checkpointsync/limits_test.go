package checkpointsync

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func named(i int) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: fmt.Sprint(i)} }

// fill puts under ever new keys of a lease until a bound is reached, and returns how
// many went in.
func fill(t *testing.T, m mesh, member int, lease, name, data string) (int, *leases.ExhaustedError) {
	t.Helper()
	for i := range 10_000 {
		h := newHand(checkpoints.Key{Lease: lease, Name: fmt.Sprint(name, i)}, 5, byte(member+1))
		_, err := m[member].Put(h.next(data), "node", site(member), 1)
		if err == nil {
			continue
		}
		var exhausted *leases.ExhaustedError
		if !errors.As(err, &exhausted) {
			t.Fatal(err)
		}
		return i, exhausted
	}
	t.Fatal("no bound was reached")
	return 0, nil
}

// At a bound the next one is told which, and by which flag it is moved; what replaces no
// less than itself goes in, and what is less makes room.
func TestBounds(t *testing.T) {
	data := strings.Repeat("x", 1000)
	for _, tt := range []struct {
		flag   string
		bounds checkpoints.Limits
		bound  uint64
	}{
		{flagLease, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 1 << 20, Siblings: 4}, 50_000},
		{flagTotal, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 50_000, Siblings: 4}, 50_000},
	} {
		t.Run(tt.flag, func(t *testing.T) {
			m := newMesh(2, tt.bounds)
			lease := "job"
			if tt.flag == flagTotal {
				for i := range 3 {
					m.put(t, 0, newHand(checkpoints.Key{Lease: "another", Name: fmt.Sprint(i)}, 1, 9), data)
				}
			}
			n, err := fill(t, m, 0, lease, "", data)
			if err.Flag != tt.flag || err.Limit != tt.bound || !strings.Contains(err.Error(), "bytes") {
				t.Errorf("got %v", err)
			}
			if n < 30 || m[0].Bytes() > tt.bound || m[0].Bytes()+2000 < tt.bound {
				t.Errorf("%d went in, %d bytes", n, m[0].Bytes())
			}
			h := newHand(checkpoints.Key{Lease: lease, Name: "0"}, 5, 9)
			h.see(m[0])
			m.put(t, 0, h, strings.Repeat("y", 1000))
			if _, err := m[0].Put(newHand(checkpoints.Key{Lease: lease, Name: "1"}, 5, 9).next(data), "", "", 0); !errors.Is(err, leases.ErrExhausted) {
				t.Errorf("a sibling: got %v, want ErrExhausted", err)
			}
			m.put(t, 0, h, "") // a tombstone counts, but less
			m.put(t, 0, newHand(checkpoints.Key{Lease: lease, Name: "new"}, 5, 9), "fits")
			if _, err := fill(t, m, 0, lease, "more", "x"); err.Flag != tt.flag {
				t.Errorf("got %v", err)
			}
			m.join(1, 0) // at another member too
			h = newHand(checkpoints.Key{Lease: lease, Name: "2"}, 5, 8)
			h.see(m[1])
			m.put(t, 1, h, data)
		})
	}
}

func TestBoundOfAValue(t *testing.T) {
	m := mesh{
		NewStore(vclock.Actor{1}, checkpoints.Limits{Value: 10, Lease: 1 << 20, Total: 1 << 20, Siblings: 4}, nil),
		NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil),
	}
	h := newHand(job, 5, 1)
	m.put(t, 0, h, "0123456789")
	var exhausted *leases.ExhaustedError
	if _, err := m[0].Put(h.next("0123456789+"), "", "", 0); !errors.As(err, &exhausted) || exhausted.Flag != flagValue || exhausted.Limit != 10 {
		t.Errorf("got %v", err)
	}
	if _, err := m[1].Put(h.next(strings.Repeat("x", checkpoints.MaxValue+1)), "", "", 0); !errors.As(err, &exhausted) || exhausted.Limit != checkpoints.MaxValue {
		t.Errorf("got %v", err)
	}
	// Another member lets more in. What replaces it is no more than what is there.
	m.put(t, 1, h, strings.Repeat("x", checkpoints.MaxValue))
	m.join(0, 1)
	m.put(t, 0, h, strings.Repeat("y", checkpoints.MaxValue))
}

func TestBoundOfSiblings(t *testing.T) {
	bounds := checkpoints.DefaultLimits()
	parted := newMesh(2, bounds)
	for i := range 2 * bounds.Siblings {
		parted.put(t, i%2, newHand(job, 5, byte(i+1)), fmt.Sprint(i))
	}
	for i := range parted {
		var exhausted *leases.ExhaustedError
		_, err := parted[i].Put(newHand(job, 5, 99).next("one more"), "", "", 0)
		if !errors.As(err, &exhausted) || exhausted.Flag != flagSiblings || exhausted.Limit != 16 || !strings.Contains(err.Error(), "resolve") {
			t.Errorf("got %v", err)
		}
	}
	inEveryOrder(parted.ways(), func(ways [][2]int) {
		m := parted.clone()
		m.heal(ways)
		if got := len(m[0].State(job).Versions); got != 32 {
			t.Errorf("after the join: got %d versions, want 32", got)
		}
		h := newHand(job, 5, 99)
		h.see(m[0])
		m.put(t, 0, h, "replaces the winner")
		m.heal(ways)
		if err := m[1].Drop(job, m.others(1, job)...); err != nil {
			t.Fatal(err)
		}
		m.heal(ways)
		m.agree(t, job, "5 replaces the winner")
	})
}

// Two sides that are full join without loss, and agree.
func TestFullSidesJoin(t *testing.T) {
	parted := newMesh(2, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 60_000, Siblings: 4})
	n, _ := fill(t, parted, 0, "job", "", strings.Repeat("x", 1000))
	fill(t, parted, 1, "job", "", strings.Repeat("y", 1000))
	fill(t, parted, 1, "another", "", strings.Repeat("y", 1000))
	inEveryOrder(parted.ways(), func(ways [][2]int) {
		m := parted.clone()
		m.heal(ways)
		for i, s := range m {
			if err := recount(s); err != nil {
				t.Error(err)
			}
			if s.Bytes() <= s.bounds.Total || s.Bytes() != m[0].Bytes() {
				t.Errorf("member %s: %d bytes", site(i), s.Bytes())
			}
		}
		for i := range n {
			m.agree(t, named(i), "5 "+strings.Repeat("y", 1000)+" | 5 "+strings.Repeat("x", 1000))
		}
	})
}

// A flood from one lease takes nothing from another, and leaves it its room.
func TestFlood(t *testing.T) {
	m := newMesh(1, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 150_000, Siblings: 4})
	calm := newHand(checkpoints.Key{Lease: "calm", Name: "state"}, 5, 9)
	m.put(t, 0, calm, "before")
	if _, err := fill(t, m, 0, "flood", "", strings.Repeat("x", 1000)); err.Flag != flagLease {
		t.Errorf("got %v, want the lease's bound", err)
	}
	m.agree(t, calm.key, "5 before")
	m.put(t, 0, calm, strings.Repeat("after", 100))
	if n, _ := fill(t, m, 0, "calm", "more", strings.Repeat("x", 1000)); n < 30 {
		t.Errorf("only %d of the calm lease went in", n)
	}
	m.agree(t, calm.key, "5 "+strings.Repeat("after", 100))
}

// A context counts, and made-up ones do not go past the bounds by replacing what is there.
func TestContextsCount(t *testing.T) {
	m := newMesh(1, checkpoints.Limits{Value: 1000, Lease: 80_000, Total: 400_000, Siblings: 4})
	hands := []*hand{}
	for i := range 10 {
		hands = append(hands, newHand(named(i), 5, 9))
		m.put(t, 0, hands[i], "x")
	}
	var refused int
	for i, h := range hands {
		h.context = h.context.Union(scattered(maxGrown - 1))
		if _, err := m[0].Put(h.next("y"), "", "", 0); errors.Is(err, leases.ErrExhausted) {
			refused++
		} else if err != nil {
			t.Errorf("put %d: %v", i, err)
		}
	}
	if m[0].Bytes() > 80_000 || refused != 8 {
		t.Errorf("%d bytes, %d refused", m[0].Bytes(), refused)
	}
	h := hands[0]
	h.context = vclock.NewContext(vclock.Interval{Actor: vclock.Actor{0xee}, From: 1, To: 1}, vclock.Interval{Actor: vclock.Actor{0xee}, From: 3, To: 3})
	var exhausted *leases.ExhaustedError
	if _, err := m[0].Put(h.next("z"), "", "", 0); !errors.As(err, &exhausted) || exhausted.Limit != maxGrown {
		t.Errorf("beyond the bound of a context: got %v", err)
	}
}
