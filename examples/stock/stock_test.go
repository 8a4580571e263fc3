package main

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
)

// randomStock uses few customers, so that stocks overlap.
func randomStock(r *rand.Rand) []byte {
	s := stock{Items: initialItems}
	for range r.IntN(4) {
		s = s.with(fmt.Sprint("customer ", r.IntN(4)), 1+r.IntN(3))
	}
	return s.encode()
}

// violatedLaw describes a law that merge violates, or returns "" if it finds none.
func violatedLaw(merge func(a, b []byte) []byte, seed uint64) string {
	r := rand.New(rand.NewPCG(seed, 0))
	for range 500 {
		a, b, c := randomStock(r), randomStock(r), randomStock(r)
		switch {
		case !bytes.Equal(merge(a, b), merge(b, a)):
			return fmt.Sprintf("not commutative: %s, %s", a, b)
		case !bytes.Equal(merge(merge(a, b), c), merge(a, merge(b, c))):
			return fmt.Sprintf("not associative: %s, %s, %s", a, b, c)
		case !bytes.Equal(merge(merge(a, b), b), merge(a, b)):
			return fmt.Sprintf("not idempotent: %s, %s", a, b)
		}
	}
	return ""
}

func TestMergeLaws(t *testing.T) {
	const seed = 1
	if law := violatedLaw(merge, seed); law != "" {
		t.Errorf("seed %d: merge is %s", seed, law)
	}
}

// A sum is not idempotent, and last-write-wins is not commutative.
func TestLawCheckDetectsInvalidMerges(t *testing.T) {
	for name, other := range map[string]func(a, b []byte) []byte{
		"sum": func(a, b []byte) []byte {
			s := decode(b)
			for customer, n := range decode(a).Sold {
				s = s.with(customer, s.Sold[customer]+n)
			}
			return s.encode()
		},
		"last": func(_, b []byte) []byte { return b },
	} {
		if violatedLaw(other, 1) == "" {
			t.Errorf("%s: no violation found", name)
		}
	}
}
