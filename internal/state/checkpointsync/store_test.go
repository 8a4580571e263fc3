package checkpointsync

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// A retried or superseded Put succeeds without effect, even after its token becomes stale.
func TestPutIsIdempotent(t *testing.T) {
	m := newMesh(1, checkpoints.DefaultLimits())
	h := newHandle(job, 5, 1)
	one := m.put(t, 0, h, "one")
	two := m.put(t, 0, h, "two")
	before := AppendState(nil, m[0].State(job))
	for _, p := range []checkpoints.Put{two, one} {
		v := m.apply(t, 0, p)
		if string(v.Value.Data) != "two" || v.Dot.Counter != 2 {
			t.Errorf("%s again: got %s under %v, want two under the second dot", p.Data, v.Value.Data, v.Dot)
		}
	}
	other := two
	other.Data = []byte("2")
	if _, err := m[0].Put(other, nil, "", "", 0); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("the same n for other data: got %v, want ErrInvalid", err)
	}
	if after := AppendState(nil, m[0].State(job)); string(after) != string(before) {
		t.Error("a retry changed the state")
	}
	m.put(t, 0, newHandle(checkpoints.Key{Lease: "job", Name: "other"}, 7, 2), "next holder")
	m.apply(t, 0, two)
	if _, err := m[0].Put(h.next("three"), nil, "", "", 0); !errors.Is(err, checkpoints.ErrStale) {
		t.Errorf("a new put: got %v, want ErrStale", err)
	}
}

// A Put retried at another member has two versions, but a View lists only one.
func TestPutReplacesDuplicates(t *testing.T) {
	for _, without := range []rules.Set{{}, rules.Without(rules.PutDuplicates)} {
		m := newMesh(2, checkpoints.DefaultLimits())
		m[0].rules = without
		loser, next := newHandle(job, 5, 1), newHandle(job, 6, 2)
		m.apply(t, 1, m.put(t, 0, loser, "loser"))
		m.put(t, 0, next, "winner")
		m.heal(m.edges())
		m.agree(t, job, "6 winner | 5 loser")
		if n := len(m[0].State(job).Versions); n != 3 {
			t.Fatalf("%d versions, want the winner, and the loser twice", n)
		}
		next.readFrom(m[0])
		next.context = next.context.Union(vclock.Dots(m.others(0, job)...))
		m.put(t, 0, next, "loser")
		m.heal(m.edges())
		want := "6 loser"
		if !without.On(rules.PutDuplicates) {
			want += " | 5 loser"
		}
		m.agree(t, job, want)
	}
}

// If N could decrease, a delayed copy of the replaced Put would win.
func TestNMustIncrease(t *testing.T) {
	for _, without := range []rules.Set{{}, rules.Without(rules.PutIncreasingN)} {
		m := newMesh(2, checkpoints.DefaultLimits())
		m[0].rules = without
		first := newHandle(job, 5, 1)
		first.n = 4
		late := m.put(t, 0, first, "first")
		second := newHandle(job, 5, 2)
		second.readFrom(m[0])
		second.n = 2
		want := "5 first | 5 second"
		if _, err := m[0].Put(second.next("second"), nil, "", "", 0); without.On(rules.PutIncreasingN) {
			if !errors.Is(err, leases.ErrInvalid) {
				t.Errorf("got %v, want ErrInvalid", err)
			}
			second.readFrom(m[0])
			m.put(t, 0, second, "second")
			want = "5 second | 5 first"
		}
		m.apply(t, 1, late)
		m.heal(m.edges())
		m.agree(t, job, want)
	}
}

func TestNRestartsWithHigherToken(t *testing.T) {
	m := newMesh(1, checkpoints.DefaultLimits())
	first := newHandle(job, 5, 1)
	first.n = vclock.MaxCounter - 1
	m.put(t, 0, first, "first")
	second := newHandle(job, 6, 2)
	v := second.readFrom(m[0])
	if v.N != vclock.MaxCounter {
		t.Errorf("n is %d, want the winner's", v.N)
	}
	second.n = 0
	m.put(t, 0, second, "second")
	m.agree(t, job, "6 second")
	if v := second.readFrom(m[0]); v.N != 1 {
		t.Errorf("n is %d, want 1", v.N)
	}
	// The same writer can reuse an N with a higher token.
	again := second.next("third")
	again.Token, again.N, again.Writer = 7, 1, first.writer
	m.apply(t, 0, again)
	again.Token, again.N = 8, 1
	m.apply(t, 0, again)
	m.agree(t, job, "8 third")
}

func TestPutCopiesData(t *testing.T) {
	m := newMesh(1, checkpoints.DefaultLimits())
	p := newHandle(job, 5, 1).next("one")
	m.apply(t, 0, p)
	p.Data[0] = 'X'
	if got := show(checkpoints.NewView(job, m[0].State(job))); got != "5 one" {
		t.Errorf("got %q", got)
	}
}

func TestPutRejectsStaleToken(t *testing.T) {
	other := checkpoints.Key{Lease: job.Lease, Name: "other"}
	for _, tt := range []struct {
		name string
		seen func(*testing.T, mesh, *handle)
	}{
		{"put with a higher token", func(t *testing.T, m mesh, _ *handle) { m.put(t, 0, newHandle(job, 7, 2), "new") }},
		{"delete with a higher token", func(t *testing.T, m mesh, _ *handle) { m.put(t, 0, newHandle(job, 7, 2), "") }},
		{"another key of the lease", func(t *testing.T, m mesh, _ *handle) { m.put(t, 0, newHandle(other, 7, 2), "") }},
		{"replicated put", func(t *testing.T, m mesh, _ *handle) {
			m.put(t, 1, newHandle(other, 7, 2), "new")
			m.join(0, 1)
		}},
		{"higher token read elsewhere", func(t *testing.T, m mesh, h *handle) {
			m.put(t, 1, newHandle(job, 7, 2), "new")
			h.readFrom(m[1])
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMesh(2, checkpoints.DefaultLimits())
			h := newHandle(job, 5, 1)
			tt.seen(t, m, h)
			before := AppendState(nil, m[0].State(job))
			var stale *checkpoints.StaleError
			_, err := m[0].Put(h.next("late"), nil, "", "", 0)
			if !errors.As(err, &stale) || !errors.Is(err, checkpoints.ErrStale) ||
				*stale != (checkpoints.StaleError{Lease: "job", Token: 5, Known: 7}) {
				t.Errorf("got %v", err)
			}
			if string(before) != string(AppendState(nil, m[0].State(job))) || m[0].counter > 1 {
				t.Error("a stale put changed the store")
			}
			m.put(t, 0, newHandle(checkpoints.Key{Lease: "another", Name: "state"}, 1, 1), "fine")
		})
	}
}

func TestNewestTokenLastsUntilLastKeyIsRemoved(t *testing.T) {
	m := newMesh(1, checkpoints.DefaultLimits())
	first, second := checkpoints.Key{Lease: "job", Name: "first"}, checkpoints.Key{Lease: "job", Name: "second"}
	m.put(t, 0, newHandle(first, 5, 1), "")
	m.put(t, 0, newHandle(second, 7, 2), "")
	for _, step := range []struct {
		end  checkpoints.Key
		want tokens.Token
	}{{end: checkpoints.Key{Lease: "another", Name: "key"}, want: 7}, {second, 7}, {first, 0}, {first, 0}} {
		m[0].Replace(step.end, checkpoints.State{})
		if got := m[0].Newest("job"); got != step.want {
			t.Errorf("after removing %v: got %v, want %v", step.end, got, step.want)
		}
	}
	if m[0].Len() != 0 || m[0].Bytes() != 0 || len(m[0].leases) != 0 {
		t.Errorf("left: %d keys, %d bytes, %d leases", m[0].Len(), m[0].Bytes(), len(m[0].leases))
	}
}

// A Put whose dot is already in the context would be lost at the next merge.
func TestPutRejectsFutureLocalDots(t *testing.T) {
	m := newMesh(2, checkpoints.DefaultLimits())
	h := newHandle(job, 5, 1)
	h.context = vclock.UpTo(m[1].actor, vclock.MaxCounter)
	m.put(t, 0, h, "one")
	m.join(1, 0)
	if _, err := m[1].Put(h.next("two"), nil, "", "", 0); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("future dots in the request: got %v, want ErrInvalid", err)
	}
	h.context = vclock.Context{}
	if _, err := m[1].Put(h.next("two"), nil, "", "", 0); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("future dots in the stored context: got %v, want ErrUnavailable", err)
	}
	m.put(t, 0, h, "two")
}

func TestPutRejectsInvalidFields(t *testing.T) {
	for _, tt := range []struct {
		field  string
		mutate func(*checkpoints.Put)
	}{
		{"name", func(p *checkpoints.Put) { p.Key.Lease = "" }},
		{"name", func(p *checkpoints.Put) { p.Key.Lease = strings.Repeat("n", leases.MaxName+1) }},
		{"key", func(p *checkpoints.Put) { p.Key.Name = "" }},
		{"key", func(p *checkpoints.Put) { p.Key.Name = "two words" }},
		{"key", func(p *checkpoints.Put) { p.Key.Name = "é" }},
		{"key", func(p *checkpoints.Put) { p.Key.Name = strings.Repeat("n", checkpoints.MaxName+1) }},
		{"token", func(p *checkpoints.Put) { p.Token = 0 }},
		{"token", func(p *checkpoints.Put) { p.Token = tokens.Max + 1 }},
		{"read token", func(p *checkpoints.Put) { p.Read = tokens.Max + 1 }},
		{"writer", func(p *checkpoints.Put) { p.Writer = checkpoints.Writer{} }},
		{"n", func(p *checkpoints.Put) { p.N = 0 }},
		{"n", func(p *checkpoints.Put) { p.N = vclock.MaxCounter + 1 }},
		{"data", func(p *checkpoints.Put) { p.Delete = true }},
		{"context", func(p *checkpoints.Put) { p.Context = sparseContext(checkpoints.MaxContext + 1) }},
	} {
		m := newMesh(1, checkpoints.DefaultLimits())
		p := newHandle(job, 5, 1).next("data")
		tt.mutate(&p)
		var invalid *leases.InvalidError
		if _, err := m[0].Put(p, nil, "", "", 0); !errors.As(err, &invalid) || invalid.Field != tt.field ||
			invalid.Want == "" {
			t.Errorf("%s: got %v", tt.field, err)
		}
		if m[0].Len() != 0 || m[0].counter != 0 {
			t.Errorf("%s: a rejected put changed the store", tt.field)
		}
	}
	m := newMesh(1, checkpoints.DefaultLimits())
	h := newHandle(checkpoints.Key{
		Lease: strings.Repeat("n", leases.MaxName), Name: strings.Repeat("~", checkpoints.MaxName),
	}, tokens.Max, 1)
	h.n, h.context = vclock.MaxCounter-1, sparseContext(maxStoredContext-1)
	m.put(t, 0, h, "every field at its limit")
}

// sparseContext returns a context with the given number of intervals.
func sparseContext(intervals int) vclock.Context {
	var all []vclock.Interval
	for i := range uint64(intervals) {
		all = append(all, vclock.Interval{Actor: vclock.Actor{0xff}, From: 2*i + 1, To: 2*i + 1})
	}
	return vclock.NewContext(all...)
}

func TestCallbackFiresOnlyOnChange(t *testing.T) {
	var changed []string
	a := NewStore(vclock.Actor{1}, checkpoints.DefaultLimits(), func(k checkpoints.Key) {
		changed = append(changed, k.Name)
	})
	m := mesh{a, NewStore(vclock.Actor{2}, checkpoints.DefaultLimits(), nil)}
	expect := func(what string, want ...string) {
		t.Helper()
		if !slices.Equal(changed, want) {
			t.Errorf("%s: got %v, want %v", what, changed, want)
		}
		changed = nil
	}
	p := m.put(t, 0, newHandle(checkpoints.Key{Lease: "job", Name: "put"}, 5, 1), "one")
	expect("put", "put")
	m.apply(t, 0, p)
	expect("repeat")
	m.put(t, 1, newHandle(checkpoints.Key{Lease: "job", Name: "put"}, 4, 2), "old")
	m.join(0, 1)
	expect("join", "put")
	m.join(0, 1)
	expect("redundant join")
	if err := a.Drop(p.Key, m.others(0, p.Key)...); err != nil {
		t.Fatal(err)
	}
	expect("drop", "put")
	a.Replace(p.Key, checkpoints.State{})
	expect("replace")
}

// recount verifies the store's usage totals.
func recount(s *Store) error {
	var total uint64
	keys, bytes := map[string]int{}, map[string]uint64{}
	for k, state := range s.Keys() {
		total += size(k, state)
		keys[k.Lease]++
		bytes[k.Lease] += size(k, state)
		for _, v := range state.Versions {
			if !state.Context.Has(v.Dot) || v.Value.Token > s.Newest(k.Lease) {
				return fmt.Errorf("version %v of %v: not in the context, or beyond the newest token", v.Dot, k)
			}
		}
	}
	if total != s.Bytes() || len(keys) != len(s.leases) {
		return fmt.Errorf("%d bytes, %d leases; counted %d, %d", s.Bytes(), len(s.leases), total, len(keys))
	}
	for lease, u := range s.leases {
		if u.keys != keys[lease] || u.bytes != bytes[lease] {
			return fmt.Errorf("lease %s: %+v; counted %d keys, %d bytes", lease, *u, keys[lease], bytes[lease])
		}
	}
	return nil
}
