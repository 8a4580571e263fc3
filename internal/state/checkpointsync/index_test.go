package checkpointsync

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func TestAfterStaysSortedAsKeysChange(t *testing.T) {
	for seed := range tier.Seeds(t, 5, 50) {
		r := rand.New(rand.NewPCG(seed, 0))
		s := NewStore(vclock.Actor{1}, checkpoints.DefaultLimits(), nil)
		draw := func() checkpoints.Key {
			return checkpoints.Key{
				Lease: fmt.Sprint([]string{"a", "ab", "b/"}[r.IntN(3)], r.IntN(20)), Name: fmt.Sprint(r.IntN(5)),
			}
		}
		for range 100 {
			for range r.IntN(1 + 300*r.IntN(2)) {
				if k := draw(); r.IntN(2) == 0 {
					s.Join(k, checkpoints.State{Context: vclock.UpTo(vclock.Actor{2}, 1)})
				} else {
					s.Replace(k, checkpoints.State{})
				}
			}
			prefix, after := []string{"", "a", "ab", "ab1", "b/", "c"}[r.IntN(6)], checkpoints.Key{}
			if r.IntN(2) == 0 {
				after = draw()
			}
			var got, want []checkpoints.Key
			for k, state := range s.After(prefix, after) {
				if got = append(got, k); state.IsZero() {
					t.Fatalf("seed %d: %v has no state", seed, k)
				}
			}
			for k := range s.Keys() {
				if strings.HasPrefix(k.Lease, prefix) && k.Compare(after) > 0 {
					want = append(want, k)
				}
			}
			slices.SortFunc(want, checkpoints.Key.Compare)
			if !slices.Equal(got, want) {
				t.Fatalf("seed %d: after %v with %q: got %v, want %v", seed, after, prefix, got, want)
			}
			if limit := 4*s.Len() + 4*indexSlack; len(s.index.sorted)+len(s.index.added) > limit {
				t.Fatalf("seed %d: index has %d sorted and %d added entries for %d keys",
					seed, len(s.index.sorted), len(s.index.added), s.Len())
			}
		}
	}
}

// BenchmarkPage adds one key and then lists 1,000 of 100,000.
func BenchmarkPage(b *testing.B) {
	s := NewStore(vclock.Actor{1}, checkpoints.DefaultLimits(), nil)
	put := func(i int) {
		s.Join(checkpoints.Key{Lease: fmt.Sprintf("jobs/%07d", i), Name: "offset"},
			checkpoints.State{Context: vclock.UpTo(vclock.Actor{2}, 1)})
	}
	for i := range 100_000 {
		put(i * 7919 % 100_000)
	}
	n := 0
	for b.Loop() {
		put(100_000 + n)
		n++
		left := 1000
		for range s.After("jobs/", checkpoints.Key{Lease: "jobs/0050000"}) {
			if left--; left == 0 {
				break
			}
		}
	}
}
