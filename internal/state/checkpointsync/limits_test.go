package checkpointsync

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func named(i int) checkpoints.Key { return checkpoints.Key{Lease: "job", Name: fmt.Sprint(i)} }

// fill writes new keys until it hits a limit, and returns the number of successful writes.
func fill(t *testing.T, m mesh, member int, lease, name, data string) (int, *leases.ExhaustedError) {
	t.Helper()
	for i := range 10_000 {
		h := newHandle(checkpoints.Key{Lease: lease, Name: fmt.Sprint(name, i)}, 5, byte(member+1))
		_, err := m[member].Put(h.next(data), nil, "node", site(member), 1)
		if err == nil {
			continue
		}
		var exhausted *leases.ExhaustedError
		if !errors.As(err, &exhausted) {
			t.Fatal(err)
		}
		return i, exhausted
	}
	t.Fatal("no limit was reached")
	return 0, nil
}

// At a limit, the error names the flag. Replacements still succeed, and smaller ones free space.
func TestByteLimitsAllowReplacements(t *testing.T) {
	data := strings.Repeat("x", 1000)
	for _, tt := range []struct {
		flag   string
		limits checkpoints.Limits
		limit  uint64
	}{
		{flagLease, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 1 << 20, Siblings: 4}, 50_000},
		{flagTotal, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 50_000, Siblings: 4}, 50_000},
	} {
		t.Run(tt.flag, func(t *testing.T) {
			m := newMesh(2, tt.limits)
			lease := "job"
			if tt.flag == flagTotal {
				for i := range 3 {
					m.put(t, 0, newHandle(checkpoints.Key{Lease: "another", Name: fmt.Sprint(i)}, 1, 9), data)
				}
			}
			n, err := fill(t, m, 0, lease, "", data)
			want := "the members' memory limit, or " + tt.flag + " if it is set"
			if err.Flag != want || err.Limit != tt.limit || !strings.Contains(err.Error(), "bytes") {
				t.Errorf("got %v", err)
			}
			if n < 30 || m[0].Bytes() > tt.limit || m[0].Bytes()+2000 < tt.limit {
				t.Errorf("stored %d keys, %d bytes", n, m[0].Bytes())
			}
			h := newHandle(checkpoints.Key{Lease: lease, Name: "0"}, 5, 9)
			h.readFrom(m[0])
			m.put(t, 0, h, strings.Repeat("y", 1000))
			if _, err := m[0].Put(newHandle(checkpoints.Key{Lease: lease, Name: "1"}, 5, 9).next(data), nil,
				"", "", 0); !errors.Is(err, leases.ErrExhausted) {
				t.Errorf("a sibling: got %v, want ErrExhausted", err)
			}
			m.put(t, 0, h, "") // a tombstone is smaller than the value
			m.put(t, 0, newHandle(checkpoints.Key{Lease: lease, Name: "new"}, 5, 9), "fits")
			if _, err := fill(t, m, 0, lease, "more", "x"); err.Flag != want {
				t.Errorf("got %v", err)
			}
			m.join(1, 0) // replacement also works at another member
			h = newHandle(checkpoints.Key{Lease: lease, Name: "2"}, 5, 8)
			h.readFrom(m[1])
			m.put(t, 1, h, data)
		})
	}
}

func TestValueLimitAppliesToNewData(t *testing.T) {
	m := mesh{
		NewStore(vclock.Actor{1}, checkpoints.Limits{Value: 10, Lease: 1 << 20, Total: 1 << 20, Siblings: 4}, nil),
		NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil),
	}
	h := newHandle(job, 5, 1)
	m.put(t, 0, h, "0123456789")
	var exhausted *leases.ExhaustedError
	if _, err := m[0].Put(h.next("0123456789+"), nil, "", "", 0); !errors.As(err, &exhausted) ||
		exhausted.Flag != flagValue || exhausted.Limit != 10 {
		t.Errorf("got %v", err)
	}
	if _, err := m[1].Put(h.next(strings.Repeat("x", checkpoints.MaxValue+1)), nil, "", "", 0); !errors.As(err,
		&exhausted) || exhausted.Limit != checkpoints.MaxValue {
		t.Errorf("got %v", err)
	}
	// A value accepted by a member with a higher limit can be replaced here.
	m.put(t, 1, h, strings.Repeat("x", checkpoints.MaxValue))
	m.join(0, 1)
	m.put(t, 0, h, strings.Repeat("y", checkpoints.MaxValue))
}

func TestSiblingLimitAppliesOnlyToClients(t *testing.T) {
	limits := checkpoints.DefaultLimits()
	partitioned := newMesh(2, limits)
	for i := range 2 * limits.Siblings {
		partitioned.put(t, i%2, newHandle(job, 5, byte(i+1)), fmt.Sprint(i))
	}
	for i := range partitioned {
		var exhausted *leases.ExhaustedError
		_, err := partitioned[i].Put(newHandle(job, 5, 99).next("one more"), nil, "", "", 0)
		if !errors.As(err, &exhausted) || exhausted.Flag != flagSiblings || exhausted.Limit != 16 ||
			!strings.Contains(err.Error(), "resolve") {
			t.Errorf("got %v", err)
		}
	}
	forEachPermutation(partitioned.edges(), func(edges [][2]int) {
		m := partitioned.clone()
		m.heal(edges)
		if got := len(m[0].State(job).Versions); got != 32 {
			t.Errorf("after the join: got %d versions, want 32", got)
		}
		h := newHandle(job, 5, 99)
		h.readFrom(m[0])
		m.put(t, 0, h, "replaces the winner")
		m.heal(edges)
		if err := m[1].Drop(job, m.others(1, job)...); err != nil {
			t.Fatal(err)
		}
		m.heal(edges)
		m.agree(t, job, "5 replaces the winner")
	})
}

func TestFullStoresMergeWithoutLoss(t *testing.T) {
	partitioned := newMesh(2, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 60_000, Siblings: 4})
	n, _ := fill(t, partitioned, 0, "job", "", strings.Repeat("x", 1000))
	fill(t, partitioned, 1, "job", "", strings.Repeat("y", 1000))
	fill(t, partitioned, 1, "another", "", strings.Repeat("y", 1000))
	forEachPermutation(partitioned.edges(), func(edges [][2]int) {
		m := partitioned.clone()
		m.heal(edges)
		for i, s := range m {
			if err := recount(s); err != nil {
				t.Error(err)
			}
			if s.Bytes() <= s.limits.Total || s.Bytes() != m[0].Bytes() {
				t.Errorf("member %s: %d bytes", site(i), s.Bytes())
			}
		}
		for i := range n {
			m.agree(t, named(i), "5 "+strings.Repeat("y", 1000)+" | 5 "+strings.Repeat("x", 1000))
		}
	})
}

func TestOneLeaseCannotExhaustTheStore(t *testing.T) {
	m := newMesh(1, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 150_000, Siblings: 4})
	quiet := newHandle(checkpoints.Key{Lease: "quiet", Name: "state"}, 5, 9)
	m.put(t, 0, quiet, "before")
	if _, err := fill(t, m, 0, "flood", "", strings.Repeat("x", 1000)); !strings.Contains(err.Flag, flagLease) {
		t.Errorf("got %v, want the per-lease limit", err)
	}
	m.agree(t, quiet.key, "5 before")
	m.put(t, 0, quiet, strings.Repeat("after", 100))
	if n, _ := fill(t, m, 0, "quiet", "more", strings.Repeat("x", 1000)); n < 30 {
		t.Errorf("stored only %d keys for the quiet lease", n)
	}
	m.agree(t, quiet.key, "5 "+strings.Repeat("after", 100))
}

func TestLoweredTotalStopsOnlyTheRuleAboveItsQuota(t *testing.T) {
	s := newMesh(1, checkpoints.Limits{Value: 1000, Lease: 50_000, Total: 150_000, Siblings: 4})[0]
	save := func(rule string, i int) error {
		p := newHandle(checkpoints.Key{Lease: rule, Name: fmt.Sprint(i)}, 5, 1).next(strings.Repeat("x", 1000))
		quota := &quotas.Quota{Rule: rule, Names: []quotas.Pattern{quotas.Pattern(rule)}, Percent: 25}
		_, err := s.Put(p, quota, "node", site(0), 1)
		return err
	}
	for i := 0; save("large", i) == nil; i++ {
	}
	s.SetTotal(10_000)
	if large, small := save("large", -1), save("small", 0); large == nil || small != nil {
		t.Errorf("got %v above the quota and %v within it, want only the former to fail", large, small)
	}
	if save("small", 1) == nil {
		t.Error("a rule exceeded its quota")
	}
}

// A replacement with a forged context must not bypass the limits.
func TestContextsCountAgainstLimits(t *testing.T) {
	m := newMesh(1, checkpoints.Limits{Value: 1000, Lease: 80_000, Total: 400_000, Siblings: 4})
	handles := []*handle{}
	for i := range 10 {
		handles = append(handles, newHandle(named(i), 5, 9))
		m.put(t, 0, handles[i], "x")
	}
	var rejected int
	for i, h := range handles {
		h.context = h.context.Union(sparseContext(maxStoredContext - 1))
		if _, err := m[0].Put(h.next("y"), nil, "", "", 0); errors.Is(err, leases.ErrExhausted) {
			rejected++
		} else if err != nil {
			t.Errorf("put %d: %v", i, err)
		}
	}
	if m[0].Bytes() > 80_000 || rejected != 8 {
		t.Errorf("%d bytes, %d rejected", m[0].Bytes(), rejected)
	}
	h := handles[0]
	h.context = vclock.NewContext(vclock.Interval{Actor: vclock.Actor{0xee}, From: 1, To: 1},
		vclock.Interval{Actor: vclock.Actor{0xee}, From: 3, To: 3})
	var exhausted *leases.ExhaustedError
	_, err := m[0].Put(h.next("z"), nil, "", "", 0)
	if !errors.As(err, &exhausted) || exhausted.Limit != maxStoredContext {
		t.Errorf("context over the limit: got %v", err)
	}
}
