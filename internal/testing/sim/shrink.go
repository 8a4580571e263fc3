package sim

import (
	"fmt"
	"slices"
	"strings"
)

// Shrink removes steps from a failing schedule while it still violates the same invariant. It tries
// at most runs schedules and returns the shortest one's result.
func Shrink(cfg Config, runs int) Result {
	cfg.Tracing = false
	best := Run(cfg)
	if best.Violation == nil {
		return best
	}

	try := func(steps []Step) bool {
		runs--
		cfg.Steps = steps
		r := Run(cfg)
		if r.Violation == nil || r.Violation.Invariant != best.Violation.Invariant {
			return false
		}
		best = r
		return true
	}
	if v := best.Violation; v.Invariant != "live" {
		try(slices.DeleteFunc(slices.Clone(best.Steps), func(s Step) bool { return s.At > v.At }))
	}

	for size := len(best.Steps) / 2; size > 0 && runs > 0; {
		dropped := false
		for from := 0; from < len(best.Steps) && runs > 0; {
			to := min(from+size, len(best.Steps))
			// The slice must not be nil, which would select the seed's full schedule.
			if try(append(append([]Step{}, best.Steps[:from]...), best.Steps[to:]...)) {
				dropped = true
			} else {
				from = to
			}
		}
		if size > 1 || !dropped {
			size /= 2
		}
	}
	return best
}

// Report formats a violation with its schedule and the end of its trace.
func Report(cfg Config, r Result) string {
	cfg.Steps = r.Steps
	cfg.Tracing = true
	traced := Run(cfg)
	var b strings.Builder
	fmt.Fprintf(&b, "seed %d of profile %s: %v\nSchedule:\n", cfg.Seed, cfg.Profile.Name, r.Violation)
	for _, s := range r.Steps {
		fmt.Fprintln(&b, s)
	}

	const maxLines = 100
	lines := traced.Trace[max(len(traced.Trace)-maxLines, 0):]
	fmt.Fprintf(&b, "Trace (last %d of %d lines):\n", len(lines), len(traced.Trace))
	for _, l := range lines {
		fmt.Fprintln(&b, l)
	}
	return b.String()
}
