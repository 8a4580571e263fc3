// Package guardtest is the conformance suite of guards: whoever writes one for another
// store runs it on the real thing.
//
// Each case opens guards of its own, as processes would, over a Wire that loses, delays or
// holds requests, and looks at the store past any guard. That it finds faults is shown by
// RunMutants: the same cases over guards in whose requests a fault is planted.
package guardtest

import (
	"fmt"
	"slices"
	"testing"
)

// testCase is one thing that every guard has to do. It uses a scope and keys of its own.
type testCase struct {
	name string
	run  func(*trial)
	// finds are the mutants that this case is there to find.
	finds []Mutant
	// fenced cases are for stores with one fence for all documents of a scope.
	fenced bool
}

// cases are all of them.
func cases() []testCase {
	return slices.Concat(holderCases(), fieldCases(), scopeCases(), fenceCases(), zombieCases(), raceCases(), unknownCases())
}

// rounds is within how many a mutant has to be found.
const rounds = 5

// Run runs all cases on a store, each as a subtest, and prints how many it ran.
func Run(t *testing.T, s Store) {
	all := cases()
	checkSkips(t, s, all)
	ran := 0
	for _, c := range all {
		t.Run(c.name, func(t *testing.T) {
			if reason := skipped(s, c); reason != "" {
				t.Skip(reason)
			}
			defer func() {
				if !t.Skipped() {
					ran++
					return
				}
				report(t, "guardtest: %s skips %q: see the log of that case", s.Name, c.name)
			}()
			c.play(t, s, NoMutant)
		})
		if reason := skipped(s, c); reason != "" {
			report(t, "guardtest: %s skips %q: %s", s.Name, c.name, reason)
		}
	}
	report(t, "guardtest: %s ran %d of %d cases", s.Name, ran, len(all))
}

// report prints a line for people and for programs that compare stores.
func report(t *testing.T, format string, args ...any) {
	t.Logf(format, args...)
	fmt.Printf(format+"\n", args...)
}

// skipped is the reason for which a case does not apply to a store; empty: it does.
func skipped(s Store, c testCase) string {
	if reason := s.Skips[c.name]; reason != "" {
		return reason
	}
	if c.fenced && !s.SharedFence {
		return "each document has a token of its own"
	}
	return ""
}

// checkSkips sees that a store skips nothing but cases, and each for a reason.
func checkSkips(t *testing.T, s Store, all []testCase) {
	for name, reason := range s.Skips {
		known := slices.ContainsFunc(all, func(c testCase) bool { return c.name == name })
		if !known || reason == "" {
			t.Errorf("Skips[%q] = %q: want the name of a case and a reason", name, reason)
		}
	}
}

// RunMutants plants each of the store's mutants, and fails where the suite does not find
// it within 5 rounds of the cases that are there to find it, or where the guard does not
// serve a single holder any more: then whatever fails shows nothing.
func RunMutants(t *testing.T, s Store) {
	for _, m := range s.Mutants {
		t.Run(string(m), func(t *testing.T) {
			how, err := hunt(t, s, m)
			if err != nil {
				t.Fatalf("guardtest: %s: %v", s.Name, err)
			}
			t.Logf("guardtest: %s: %s", s.Name, how)
		})
	}
}

// hunt says how a mutant was found.
func hunt(t testing.TB, s Store, m Mutant) (how string, err error) {
	alone := &recorder{TB: t}
	alone.run(func() { testCase{run: sameToken}.play(alone, s, m) })
	if alone.Failed() {
		return "", fmt.Errorf("with %q planted the guard does not serve a single holder any more: %s", m, alone.first())
	}
	for round := range rounds {
		if name, why := find(t, s, m); name != "" {
			return fmt.Sprintf("%q was found in round %d by %q: %s", m, round+1, name, why), nil
		}
	}
	return "", fmt.Errorf("%q was not found in %d rounds", m, rounds)
}

// find runs the cases that are there to find a mutant, and returns the first that fails.
func find(t testing.TB, s Store, m Mutant) (name, why string) {
	for _, c := range cases() {
		if !slices.Contains(c.finds, m) || skipped(s, c) != "" {
			continue
		}
		r := &recorder{TB: t}
		r.run(func() { c.play(r, s, m) })
		if r.Failed() {
			return c.name, r.first()
		}
	}
	return "", ""
}
