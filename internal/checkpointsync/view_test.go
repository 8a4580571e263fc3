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

// Whatever two sides of a partition have taken, all show the same winner and the same
// conflicts in the end; the holder goes on and the conflicts stay; and once they are
// dropped, on one member, they are gone on all.
func TestOneValue(t *testing.T) {
	tests := []struct {
		name  string
		sides func(*testing.T, mesh)
		want  string
		after string // once the winner's writer has put "next"
	}{
		{"different tokens", func(t *testing.T, m mesh) {
			m.put(t, 0, newHand(job, 5, 1), "old")
			m.put(t, 1, newHand(job, 7, 2), "new")
		}, "7 new | 5 old", "7 next | 5 old"},
		{"a repeat at the other side", func(t *testing.T, m mesh) {
			p := m.put(t, 0, newHand(job, 5, 1), "one")
			m.repeat(t, 1, p)
		}, "5 one", "5 next"},
		{"the same writer's next put at the other side", func(t *testing.T, m mesh) {
			h := newHand(job, 5, 1)
			m.put(t, 0, h, "one")
			h.context = vclock.Context{} // the answer was lost
			m.put(t, 1, h, "two")
		}, "5 two", "5 next"},
		{"the same token, two writers", func(t *testing.T, m mesh) {
			h := newHand(job, 5, 1)
			m.put(t, 0, h, "one")
			m.put(t, 0, h, "two")
			m.put(t, 1, newHand(job, 5, 2), "by another")
		}, "5 two | 5 by another", "5 next | 5 by another"},
		{"the same token and n, two writers", func(t *testing.T, m mesh) {
			m.put(t, 0, newHand(job, 5, 1), "by the less")
			m.put(t, 1, newHand(job, 5, 2), "by the greater")
		}, "5 by the greater | 5 by the less", "5 next | 5 by the less"},
		{"a delete against an older put", func(t *testing.T, m mesh) {
			m.put(t, 0, newHand(job, 5, 1), "old")
			m.put(t, 1, newHand(job, 7, 2), "")
		}, "7 deleted | 5 old", "7 next | 5 old"},
		{"an older delete against a put", func(t *testing.T, m mesh) {
			m.put(t, 0, newHand(job, 5, 1), "")
			m.put(t, 1, newHand(job, 7, 2), "new")
		}, "7 new | 5 deleted", "7 next | 5 deleted"},
		{"a loser that was repeated", func(t *testing.T, m mesh) {
			p := m.put(t, 0, newHand(job, 5, 1), "old")
			m.repeat(t, 2, p)
			m.put(t, 1, newHand(job, 7, 2), "new")
		}, "7 new | 5 old", "7 next | 5 old"},
		{"three", func(t *testing.T, m mesh) {
			for i := range m {
				m.put(t, i, newHand(job, 5, byte(i)+1), site(i))
			}
		}, "5 c | 5 b | 5 a", "5 next | 5 b | 5 a"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			parted := newMesh(3, checkpoints.DefaultLimits())
			tt.sides(t, parted)
			orders := 0
			inEveryOrder(parted.ways(), func(ways [][2]int) {
				m := parted.clone()
				m.heal(ways)
				m.agree(t, job, tt.want)
				if orders++; orders%12 != 0 {
					return // all have one state by now: some orders will do for the rest
				}
				first := ways[0][0]
				w := checkpoints.NewView(job, m[first].State(job)).Winner.Value
				holder := &hand{key: job, writer: w.Writer, token: w.Token}
				holder.see(m[first])
				m.put(t, ways[0][1], holder, "next")
				m.heal(ways)
				m.agree(t, job, tt.after)

				if err := m[first].Drop(job, m.others(first, job)...); err != nil {
					t.Fatal(err)
				}
				m.put(t, ways[0][1], holder, "last") // with a context from before the drop
				m.heal(ways)
				m.agree(t, job, w.Token.String()+" last")
			})
		})
	}
}

// What one side drops and the other goes on from, or what each resolves its own way, is
// listed again.
func TestResolvedDifferently(t *testing.T) {
	parted := newMesh(2, checkpoints.DefaultLimits())
	m := parted
	m.put(t, 0, newHand(job, 5, 1), "old")
	m.put(t, 1, newHand(job, 7, 2), "new")
	m.heal(m.ways())

	// One side drops the old and goes on from the new; the other, under a later grant,
	// takes the old.
	holder := newHand(job, 7, 2)
	holder.see(m[0])
	if err := m[0].Drop(job, m.others(0, job)...); err != nil {
		t.Fatal(err)
	}
	m.put(t, 0, holder, "newer")
	operator := newHand(job, 9, 3)
	operator.see(m[1])
	operator.context = operator.context.Union(vclock.Dots(m.others(1, job)...))
	m.put(t, 1, operator, "old again")
	inEveryOrder(m.ways(), func(ways [][2]int) {
		m := parted.clone()
		m.heal(ways)
		m.agree(t, job, "9 old again | 7 newer")
	})
}

// A member that has seen only one copy of a put lists it by another dot than one that
// has both.
func TestDropByAnyDotOfAPut(t *testing.T) {
	m := newMesh(3, checkpoints.DefaultLimits())
	old := m.put(t, 0, newHand(job, 5, 1), "old")
	m.repeat(t, 1, old)
	m.put(t, 2, newHand(job, 7, 2), "new")
	m.join(0, 2)
	m.join(2, 0)
	m.join(2, 1)
	if got, want := m.others(0, job), m.others(2, job); got[0] == want[0] {
		t.Fatalf("got %v at both", got)
	}
	if err := m[2].Drop(job, m.others(0, job)...); err != nil {
		t.Fatal(err)
	}
	m.heal(m.ways())
	m.agree(t, job, "7 new")
}

func TestDropRefuses(t *testing.T) {
	m := newMesh(2, checkpoints.DefaultLimits())
	h := newHand(job, 7, 2)
	m.put(t, 0, h, "one")
	h.context = vclock.Context{}
	m.put(t, 0, h, "two")
	m.put(t, 1, newHand(job, 5, 1), "old")
	own := m[0].State(job).Versions
	unseen := m[1].State(job).Versions[0].Dot
	before := string(AppendState(nil, m[0].State(job)))

	for what, d := range map[string]vclock.Dot{"the winner": own[1].Dot, "what its writer has replaced": own[0].Dot} {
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
		t.Errorf("after refusals: got %q", got)
	}
	if string(AppendState(nil, m[0].State(job))) == before {
		t.Error("joined nothing")
	}
	for range 2 { // what is gone already is no error
		if err := m[0].Drop(job, unseen); err != nil {
			t.Error(err)
		}
	}
	if got := show(checkpoints.NewView(job, m[0].State(job))); got != "7 two" {
		t.Errorf("in the end: got %q", got)
	}
}

// A context never has what is in conflict, whatever repeats of it there are.
func TestLookContext(t *testing.T) {
	m := newMesh(3, checkpoints.DefaultLimits())
	old := m.put(t, 0, newHand(job, 5, 1), "old")
	m.repeat(t, 1, old)
	m.put(t, 2, newHand(job, 7, 2), "new")
	m.heal(m.ways())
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
		t.Errorf("nothing: got %+v", v)
	}
}
