// Package guardtest is the conformance suite for guards. When you write a new guard, describe its store
// in a [Store], and call [Run] from a test against a real instance. To test an application, use
// [github.com/coordd/coordd/tokens/guard/memory] instead.
//
// Each case opens several guards, drops or delays their requests with an [Injector], and inspects the
// store directly. [RunMutants] verifies that the suite detects common bugs on that store.
//
// The [test of the memory guard] is a complete example.
//
// [test of the memory guard]: https://github.com/coordd/coordd/blob/main/tokens/guard/memory/suite_test.go
package guardtest

import (
	"fmt"
	"slices"
	"testing"
)

type testCase struct {
	name string
	run  func(*fixture)
	// detects lists the mutants that should fail this case.
	detects []Mutant
	// fenced is set if the case needs Store.SharedFence.
	fenced bool
}

func cases() []testCase {
	return slices.Concat(holderCases(), fieldCases(), scopeCases(), fenceCases(), staleHolderCases(), raceCases(),
		unknownCases())
}

// mutantAttempts limits the runs per mutant. Detecting a race can take more than one.
const mutantAttempts = 5

// Run runs every case as a subtest and prints how many ran.
func Run(t *testing.T, s Store) {
	all := cases()
	checkSkips(t, s, all)
	ran := 0
	for _, c := range all {
		t.Run(c.name, func(t *testing.T) {
			if reason := skipReason(s, c); reason != "" {
				t.Skip(reason)
			}
			defer func() {
				if !t.Skipped() {
					ran++
					return
				}
				report(t, "guardtest: %s skips %q: see the log of that case", s.Name, c.name)
			}()
			c.execute(t, s, NoMutant)
		})
		if reason := skipReason(s, c); reason != "" {
			report(t, "guardtest: %s skips %q: %s", s.Name, c.name, reason)
		}
	}

	report(t, "guardtest: %s ran %d of %d cases", s.Name, ran, len(all))
}

// report logs a line and also prints it unindented, for scripts that compare stores.
func report(t *testing.T, format string, args ...any) {
	t.Logf(format, args...)
	fmt.Printf(format+"\n", args...)
}

// skipReason returns why c does not apply to s, or "" if it does.
func skipReason(s Store, c testCase) string {
	if reason := s.Skips[c.name]; reason != "" {
		return reason
	}
	if c.fenced && !s.SharedFence {
		return "the guard has no shared fence"
	}
	return ""
}

func checkSkips(t *testing.T, s Store, all []testCase) {
	for name, reason := range s.Skips {
		known := slices.ContainsFunc(all, func(c testCase) bool { return c.name == name })
		if !known || reason == "" {
			t.Errorf("Skips[%q] = %q: want the name of a case and a reason", name, reason)
		}
	}
}

// RunMutants checks that the suite detects each of s.Mutants within 5 attempts. A mutant must still
// work for a single holder, because a guard that always fails proves nothing.
func RunMutants(t *testing.T, s Store) {
	for _, m := range s.Mutants {
		t.Run(string(m), func(t *testing.T) {
			summary, err := detectMutant(t, s, m)
			if err != nil {
				t.Fatalf("guardtest: %s: %v", s.Name, err)
			}
			t.Logf("guardtest: %s: %s", s.Name, summary)
		})
	}
}

// detectMutant returns a description of the failure that exposed m.
func detectMutant(t testing.TB, s Store, m Mutant) (summary string, err error) {
	single := &recorder{TB: t}
	single.run(func() { testCase{run: sameToken}.execute(single, s, m) })
	if single.Failed() {
		return "", fmt.Errorf("mutant %q fails even for a single holder: %s", m, single.first())
	}
	for attempt := range mutantAttempts {
		if name, message := firstFailure(t, s, m); name != "" {
			return fmt.Sprintf("mutant %q detected in attempt %d by %q: %s", m, attempt+1, name, message), nil
		}
	}
	return "", fmt.Errorf("mutant %q not detected in %d attempts", m, mutantAttempts)
}

// firstFailure runs the cases that should detect m and returns the first that fails.
func firstFailure(t testing.TB, s Store, m Mutant) (name, message string) {
	for _, c := range cases() {
		if !slices.Contains(c.detects, m) || skipReason(s, c) != "" {
			continue
		}
		r := &recorder{TB: t}
		r.run(func() { c.execute(r, s, m) })
		if r.Failed() {
			return c.name, r.first()
		}
	}
	return "", ""
}
