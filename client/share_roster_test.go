package client

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
)

// Programs in other languages, and other releases, must get the same results.
func TestPartOfIsStable(t *testing.T) {
	for key, want := range map[string]int{"": 0, "123456789": 0xcbf43926 % 24, "a": 0xe8b7be43 % 24} {
		if got := PartOf(key, 24); got != want {
			t.Errorf("%q: got part %d, want %d", key, got, want)
		}
	}
}

func TestQuotas(t *testing.T) {
	names := shareNames{name: "orders", parts: 10}

	// The callers are listed from the oldest. "+" marks one as established.
	for callers, want := range map[string][][2]int{
		"a":        {{10, 10}},
		"c b a":    {{4, 10}, {3, 10}, {3, 10}},
		"c+ b+ a+": {{4, 4}, {3, 3}, {3, 3}},
		"a+ b+ c":  {{5, 5}, {5, 5}, {0, 10}},
	} {
		var held []leases.State
		var ids []string
		for i, word := range strings.Fields(callers) {
			id, established := strings.CutSuffix(word, "+")
			since := time.Unix(int64(i), 0)

			ids = append(ids, id)
			held = append(held, leases.State{Name: names.caller(id), AcquiredAt: since})
			if established {
				held = append(held, leases.State{Name: names.established(id), AcquiredAt: since})
			}
		}

		// A caller's two leases need not expire together.
		held = append(held, leases.State{Name: names.established("gone")})
		r := newRoster(names, held, leases.Position{})

		var got [][2]int
		for _, id := range ids {
			q := r.quotaOf(id)
			got = append(got, [2]int{q.least, q.most})
		}

		if !slices.Equal(got, want) {
			t.Errorf("%s: got the least and most parts %v, want %v", callers, got, want)
		}
	}
}
