package checkpointsync

import (
	"fmt"
	"slices"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// mesh is a set of stores, one per site, that tests merge directly.
type mesh []*Store

func newMesh(members int, limits checkpoints.Limits) mesh {
	var m mesh
	for i := range members {
		m = append(m, NewStore(vclock.Actor{byte(i + 1)}, limits, nil))
	}
	return m
}

func site(member int) string { return string(rune('a' + member)) }

// join merges one store into another.
func (m mesh) join(to, from int) (changed bool) {
	for k, s := range m[from].Keys() {
		changed = m[to].Join(k, s) || changed
	}
	return changed
}

// heal merges along the given edges until nothing changes.
func (m mesh) heal(edges [][2]int) {
	for changed := true; changed; {
		changed = false
		for _, w := range edges {
			changed = m.join(w[0], w[1]) || changed
		}
	}
}

func (m mesh) clone() mesh {
	var out mesh
	for _, s := range m {
		c := NewStore(s.actor, s.limits, nil)
		c.counter = s.counter
		for k, state := range s.Keys() {
			c.Replace(k, state)
		}
		out = append(out, c)
	}
	return out
}

// edges returns all ordered pairs of members.
func (m mesh) edges() (all [][2]int) {
	for to := range m {
		for from := range m {
			if to != from {
				all = append(all, [2]int{to, from})
			}
		}
	}
	return all
}

// forEachPermutation calls f with each permutation of all.
func forEachPermutation[T any](all []T, f func([]T)) {
	var next func(done int)
	next = func(done int) {
		if done == len(all) {
			f(all)
			return
		}
		for i := done; i < len(all); i++ {
			all[done], all[i] = all[i], all[done]
			next(done + 1)
			all[done], all[i] = all[i], all[done]
		}
	}
	next(0)
}

// agree checks that all members have the same state for k, and that show formats it as want.
func (m mesh) agree(t *testing.T, k checkpoints.Key, want string) {
	t.Helper()
	for i, s := range m {
		if got := show(checkpoints.NewView(k, s.State(k))); got != want {
			t.Fatalf("member %s: got %q, want %q", site(i), got, want)
		}
		if first := AppendState(nil, m[0].State(k)); string(first) != string(AppendState(nil, s.State(k))) {
			t.Fatalf("member %s differs from member a", site(i))
		}
	}
}

// show formats a view as "winner | other | ...".
func show(v checkpoints.View) string {
	if v.Winner == nil {
		return "nothing"
	}
	s := text(v.Winner.Value)
	for _, o := range v.Others {
		s += " | " + text(o.Value)
	}
	return s
}

func text(v checkpoints.Value) string {
	if v.Deleted {
		return fmt.Sprintf("%v deleted", v.Token)
	}
	return fmt.Sprintf("%v %s", v.Token, v.Data)
}

// handle is a client's state for one key.
type handle struct {
	key     checkpoints.Key
	writer  checkpoints.Writer
	token   tokens.Token
	n       uint64
	read    tokens.Token
	context vclock.Context
}

func newHandle(k checkpoints.Key, token tokens.Token, writer byte) *handle {
	return &handle{key: k, token: token, writer: checkpoints.Writer{writer}}
}

// readFrom updates the handle with the view at s.
func (h *handle) readFrom(s *Store) checkpoints.View {
	v := checkpoints.NewView(h.key, s.State(h.key))
	h.n, h.context = max(h.n, v.N), h.context.Union(v.Context)
	if v.Winner != nil {
		h.read = max(h.read, v.Winner.Value.Token)
	}
	return v
}

// next returns the handle's next Put. Empty data makes it a delete.
func (h *handle) next(data string) checkpoints.Put {
	h.n++
	return checkpoints.Put{
		Key: h.key, Token: h.token, Writer: h.writer, N: h.n, Delete: data == "", Data: []byte(data),
		Context: h.context, Read: h.read,
	}
}

// accepted updates the handle after a successful Put.
func (h *handle) accepted(p checkpoints.Put, v checkpoints.Version) {
	h.context, h.read = p.Next(v.Dot), max(h.read, p.Token)
}

// put writes at a member and fails the test on error.
func (m mesh) put(t *testing.T, member int, h *handle, data string) checkpoints.Put {
	t.Helper()
	p := h.next(data)
	h.accepted(p, m.apply(t, member, p))
	return p
}

func (m mesh) apply(t *testing.T, member int, p checkpoints.Put) checkpoints.Version {
	t.Helper()
	v, err := m[member].Put(p, nil, "node-"+site(member), site(member), 1)
	if err != nil {
		t.Fatalf("member %s: put of %.20q, token %v, n %d: %.300s", site(member), p.Data, p.Token, p.N, err.Error())
	}
	return v
}

// others returns the dots of the conflicting versions at a member.
func (m mesh) others(member int, k checkpoints.Key) []vclock.Dot {
	var dots []vclock.Dot
	for _, o := range checkpoints.NewView(k, m[member].State(k)).Others {
		dots = append(dots, o.Dot)
	}
	return slices.Clip(dots)
}
