package sim

import (
	"fmt"
	"slices"
	"strings"
)

// A random schedule has up to a few hundred steps, but usually only a few of them cause a violation.
// This file finds those and presents them. It relies on runs being deterministic: the same Config
// always has the same outcome.

// Shrink removes steps from a failing schedule while it still violates the same invariant. It tries
// about maxRuns schedules, and returns the result of the shortest one that fails. If cfg does not
// fail, it returns that run's result.
func Shrink(cfg Config, maxRuns int) Result {
	cfg.Tracing = false
	first := Run(cfg)
	if first.Violation == nil {
		return first
	}

	sh := shrinker{cfg: cfg, best: first, runsLeft: maxRuns}

	// Steps after a violation cannot have caused it. Liveness is checked only after the last step.
	if violation := first.Violation; violation.Invariant != "live" {
		isLater := func(step Step) bool { return step.At > violation.At }
		sh.try(slices.DeleteFunc(slices.Clone(first.Steps), isLater))
	}

	// Remove ever smaller chunks, as in delta debugging. Removing one step can make another
	// unnecessary, so the pass over single steps repeats until it removes nothing.
	size := len(sh.best.Steps) / 2
	for size > 0 && sh.runsLeft > 0 {
		removed := sh.removeChunks(size)
		if size > 1 || !removed {
			size /= 2
		}
	}
	return sh.best
}

// shrinker is the state of one call of Shrink.
type shrinker struct {
	cfg      Config
	best     Result // the shortest failing run so far
	runsLeft int
}

// removeChunks tries the best schedule without each chunk of size steps in turn. It reports whether
// any could be removed.
func (sh *shrinker) removeChunks(size int) bool {
	removed := false
	from := 0
	for from < len(sh.best.Steps) && sh.runsLeft > 0 {
		steps := sh.best.Steps
		to := min(from+size, len(steps))

		// The slice must not be nil, which would select the seed's full schedule.
		rest := append([]Step{}, steps[:from]...)
		rest = append(rest, steps[to:]...)

		if sh.try(rest) {
			removed = true // the next chunk has moved up to from
		} else {
			from = to
		}
	}
	return removed
}

// try runs a schedule. If that violates the same invariant, try keeps the result and returns true.
func (sh *shrinker) try(steps []Step) bool {
	sh.runsLeft--
	sh.cfg.Steps = steps

	result := Run(sh.cfg)
	if result.Violation == nil || result.Violation.Invariant != sh.best.Violation.Invariant {
		return false
	}

	sh.best = result
	return true
}

// Report formats a failed run of cfg: its violation, its schedule and the end of its trace. It runs
// the schedule again to get the trace.
func Report(cfg Config, result Result) string {
	const maxTraceLines = 100

	cfg.Steps = result.Steps
	cfg.Tracing = true
	trace := Run(cfg).Trace

	var b strings.Builder
	fmt.Fprintf(&b, "seed %d of profile %s: %v\nSchedule:\n", cfg.Seed, cfg.Profile.Name, result.Violation)
	for _, step := range result.Steps {
		fmt.Fprintln(&b, step)
	}

	tail := trace[max(len(trace)-maxTraceLines, 0):]
	fmt.Fprintf(&b, "Trace (last %d of %d lines):\n", len(tail), len(trace))
	for _, line := range tail {
		fmt.Fprintln(&b, line)
	}
	return b.String()
}
