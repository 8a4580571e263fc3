package checkpointsync

import (
	"errors"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

var job = checkpoints.Key{Lease: "job", Name: "state"}

// After a partition, all members show the same winner and conflicts in any merge order. Conflicts
// survive further writes, and dropping them at one member removes them everywhere.
func TestMembersAgreeOnWinnerAndConflicts(t *testing.T) {
	tests := []struct {
		name  string
		sides func(*testing.T, mesh)
		want  string
		after string // once the winner's writer has put "next"
	}{
		{"different tokens", func(t *testing.T, m mesh) {
			m.put(t, 0, newHandle(job, 5, 1), "old")
			m.put(t, 1, newHandle(job, 7, 2), "new")
		}, "7 new | 5 old", "7 next | 5 old"},
		{"retry on the other side", func(t *testing.T, m mesh) {
			p := m.put(t, 0, newHandle(job, 5, 1), "one")
			m.apply(t, 1, p)
		}, "5 one", "5 next"},
		{"the same writer's next put at the other side", func(t *testing.T, m mesh) {
			h := newHandle(job, 5, 1)
			m.put(t, 0, h, "one")
			h.context = vclock.Context{} // the response was lost
			m.put(t, 1, h, "two")
		}, "5 two", "5 next"},
		{"the same token, two writers", func(t *testing.T, m mesh) {
			h := newHandle(job, 5, 1)
			m.put(t, 0, h, "one")
			m.put(t, 0, h, "two")
			m.put(t, 1, newHandle(job, 5, 2), "by another")
		}, "5 two | 5 by another", "5 next | 5 by another"},
		{"the same token and n, two writers", func(t *testing.T, m mesh) {
			m.put(t, 0, newHandle(job, 5, 1), "lower writer")
			m.put(t, 1, newHandle(job, 5, 2), "higher writer")
		}, "5 higher writer | 5 lower writer", "5 next | 5 lower writer"},
		{"a delete against an older put", func(t *testing.T, m mesh) {
			m.put(t, 0, newHandle(job, 5, 1), "old")
			m.put(t, 1, newHandle(job, 7, 2), "")
		}, "7 deleted | 5 old", "7 next | 5 old"},
		{"an older delete against a put", func(t *testing.T, m mesh) {
			m.put(t, 0, newHandle(job, 5, 1), "")
			m.put(t, 1, newHandle(job, 7, 2), "new")
		}, "7 new | 5 deleted", "7 next | 5 deleted"},
		{"retried loser", func(t *testing.T, m mesh) {
			p := m.put(t, 0, newHandle(job, 5, 1), "old")
			m.apply(t, 2, p)
			m.put(t, 1, newHandle(job, 7, 2), "new")
		}, "7 new | 5 old", "7 next | 5 old"},
		{"three", func(t *testing.T, m mesh) {
			for i := range m {
				m.put(t, i, newHandle(job, 5, byte(i)+1), site(i))
			}
		}, "5 c | 5 b | 5 a", "5 next | 5 b | 5 a"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			partitioned := newMesh(3, checkpoints.DefaultLimits())
			tt.sides(t, partitioned)
			orders := 0
			forEachPermutation(partitioned.edges(), func(edges [][2]int) {
				m := partitioned.clone()
				m.heal(edges)
				m.agree(t, job, tt.want)
				if orders++; orders%12 != 0 {
					return // the states are now identical, so sample the orders
				}
				first := edges[0][0]
				w := checkpoints.NewView(job, m[first].State(job)).Winner.Value
				holder := &handle{key: job, writer: w.Writer, token: w.Token}
				holder.readFrom(m[first])
				m.put(t, edges[0][1], holder, "next")
				m.heal(edges)
				m.agree(t, job, tt.after)

				if err := m[first].Drop(job, m.others(first, job)...); err != nil {
					t.Fatal(err)
				}
				m.put(t, edges[0][1], holder, "last") // with a context from before the drop
				m.heal(edges)
				m.agree(t, job, w.Token.String()+" last")
			})
		})
	}
}

func TestDivergentResolutionsConflictAgain(t *testing.T) {
	partitioned := newMesh(2, checkpoints.DefaultLimits())
	m := partitioned
	m.put(t, 0, newHandle(job, 5, 1), "old")
	m.put(t, 1, newHandle(job, 7, 2), "new")
	m.heal(m.edges())

	// One side drops "old" and updates "new". The other restores "old" with a later token.
	holder := newHandle(job, 7, 2)
	holder.readFrom(m[0])
	if err := m[0].Drop(job, m.others(0, job)...); err != nil {
		t.Fatal(err)
	}
	m.put(t, 0, holder, "newer")
	operator := newHandle(job, 9, 3)
	operator.readFrom(m[1])
	operator.context = operator.context.Union(vclock.Dots(m.others(1, job)...))
	m.put(t, 1, operator, "old again")
	forEachPermutation(m.edges(), func(edges [][2]int) {
		m := partitioned.clone()
		m.heal(edges)
		m.agree(t, job, "9 old again | 7 newer")
	})
}

// Members that have different copies of a Put list it under different dots.
func TestDropRemovesDuplicates(t *testing.T) {
	m := newMesh(3, checkpoints.DefaultLimits())
	old := m.put(t, 0, newHandle(job, 5, 1), "old")
	m.apply(t, 1, old)
	m.put(t, 2, newHandle(job, 7, 2), "new")
	m.join(0, 2)
	m.join(2, 0)
	m.join(2, 1)
	if got, want := m.others(0, job), m.others(2, job); got[0] == want[0] {
		t.Fatalf("got %v at both", got)
	}
	if err := m[2].Drop(job, m.others(0, job)...); err != nil {
		t.Fatal(err)
	}
	m.heal(m.edges())
	m.agree(t, job, "7 new")
}

func TestDropRejectsWinnerAndUnknownDots(t *testing.T) {
	m := newMesh(2, checkpoints.DefaultLimits())
	h := newHandle(job, 7, 2)
	m.put(t, 0, h, "one")
	h.context = vclock.Context{}
	m.put(t, 0, h, "two")
	m.put(t, 1, newHandle(job, 5, 1), "old")
	own := m[0].State(job).Versions
	unseen := m[1].State(job).Versions[0].Dot
	before := string(AppendState(nil, m[0].State(job)))

	for what, d := range map[string]vclock.Dot{
		"the winner": own[1].Dot, "earlier version by the winner's writer": own[0].Dot,
	} {
		if err := m[0].Drop(job, d); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", what, err)
		}
	}
	if err := m[0].Drop(job, unseen); !errors.Is(err, peers.ErrBehind) {
		t.Errorf("a version that was not seen: got %v, want ErrBehind", err)
	}
	m.join(0, 1)
	if err := m[0].Drop(job, unseen, own[1].Dot); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("a loser and the winner: got %v, want ErrInvalid", err)
	}
	if got := show(checkpoints.NewView(job, m[0].State(job))); got != "7 two | 5 old" {
		t.Errorf("after rejected drops: got %q", got)
	}
	if string(AppendState(nil, m[0].State(job))) == before {
		t.Error("join did not change the state")
	}
	for range 2 { // Drop is idempotent
		if err := m[0].Drop(job, unseen); err != nil {
			t.Error(err)
		}
	}
	if got := show(checkpoints.NewView(job, m[0].State(job))); got != "7 two" {
		t.Errorf("after drop: got %q", got)
	}
}

func TestViewContextExcludesConflicts(t *testing.T) {
	m := newMesh(3, checkpoints.DefaultLimits())
	old := m.put(t, 0, newHandle(job, 5, 1), "old")
	m.apply(t, 1, old)
	m.put(t, 2, newHandle(job, 7, 2), "new")
	m.heal(m.edges())
	v := checkpoints.NewView(job, m[0].State(job))
	if len(v.Others) != 1 || v.N != 1 {
		t.Errorf("got %+v", v)
	}
	for _, version := range m[0].State(job).Versions {
		if got, want := v.Context.Has(version.Dot), version.Value.Token == 7; got != want {
			t.Errorf("%v of token %v in the context: got %v, want %v", version.Dot, version.Value.Token, got, want)
		}
	}
	if v := checkpoints.NewView(job, checkpoints.State{}); v.Winner != nil || !v.Context.IsEmpty() || v.N != 0 {
		t.Errorf("empty state: got %+v", v)
	}
}
