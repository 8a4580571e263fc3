package guardtest

import (
	"slices"
	"testing"
)

func TestRecorderCapturesFailures(t *testing.T) {
	for _, tt := range []struct {
		name            string
		run             func(testing.TB)
		failed, skipped bool
		first           string
	}{
		{name: "passes", run: func(t testing.TB) { t.Log("fine") }, first: "no message"},
		{name: "error", run: func(t testing.TB) { t.Errorf("a %d", 1); t.Error("b") }, failed: true, first: "a 1"},
		{name: "fatal", run: func(t testing.TB) { t.Fatal("a"); t.Error("b") }, failed: true, first: "a"},
		{name: "skips", run: func(t testing.TB) { t.Skip("a"); t.Error("b") }, skipped: true, first: "no message"},
		{
			name: "cleanup fails", run: func(t testing.TB) {
				t.Cleanup(func() { t.Fatal("late") })
			}, failed: true, first: "late",
		},
	} {
		r := &recorder{TB: t}
		var order []string
		r.run(func() {
			r.Cleanup(func() { order = append(order, "first opened") })
			r.Cleanup(func() { order = append(order, "last opened") })
			tt.run(r)
		})
		if r.Failed() != tt.failed || r.Skipped() != tt.skipped || r.first() != tt.first {
			t.Errorf("%s: got failed %v, skipped %v, %q", tt.name, r.Failed(), r.Skipped(), r.first())
		}
		if want := []string{"last opened", "first opened"}; !slices.Equal(order, want) {
			t.Errorf("%s: closed %q, want %q", tt.name, order, want)
		}
	}
}

// Store.Skips and scripts/conformance identify cases by name.
func TestCasesAreUniqueAndCoverMutants(t *testing.T) {
	seen := map[string]bool{}
	for _, c := range cases() {
		if seen[c.name] || c.name == "" || c.run == nil {
			t.Errorf("case %q is duplicated or empty", c.name)
		}
		seen[c.name] = true
	}
	for _, m := range []Mutant{NoCondition, ReadThenWrite, UnlockedFence, NoClaim, NoWriteID} {
		if !slices.ContainsFunc(cases(), func(c testCase) bool { return slices.Contains(c.detects, m) }) {
			t.Errorf("no case detects %q", m)
		}
	}
}
