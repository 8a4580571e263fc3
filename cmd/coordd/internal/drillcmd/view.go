package drillcmd

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drill"
)

// DrillsView is the output of drill list.
type DrillsView struct {
	Drills []drill.Scenario `json:"drills"`
}

func (v DrillsView) WriteText(w io.Writer) {
	for i, d := range v.Drills {
		if i > 0 {
			fmt.Fprintln(w)
		}
		fmt.Fprintln(w, d.Name)
		fmt.Fprintf(w, "  %s\n  %s\n  Expected pause in grants: %s.\n", d.Description, d.Expected, d.Limit)
	}
}

// DrillView is the output of drill run.
type DrillView struct {
	OK bool `json:"ok"`
	// Skipped lists the drills that the cluster does not support.
	Skipped []skippedDrill  `json:"skipped,omitempty"`
	Drills  []drill.Summary `json:"drills"`

	eventsPrinted bool // the events were already printed as progress
}

type skippedDrill struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

func (v DrillView) failed() bool {
	return slices.ContainsFunc(v.Drills, func(s drill.Summary) bool { return s.Failed() })
}

func (v DrillView) WriteText(w io.Writer) {
	for i, s := range v.Drills {
		if i > 0 || v.eventsPrinted {
			fmt.Fprintln(w)
		}
		v.writeDrill(w, s, i == 0)
	}
	if len(v.Drills) > 1 {
		fmt.Fprintln(w)
		v.writeOverview(w)
	}

	for _, l := range v.Skipped {
		fmt.Fprintf(w, "\nskipped %s: %s\n", l.Name, l.Reason)
	}
}

// writeDrill prints one drill with the timeline of its worst round. If key is set, it adds the
// legend.
func (v DrillView) writeDrill(w io.Writer, s drill.Summary, key bool) {
	shown := worst(s.Rounds)
	fmt.Fprintf(w, "%s, seed %d", s.Name, shown.Seed)
	if len(s.Rounds) > 1 {
		fmt.Fprintf(w, ", the worst of %d rounds", len(s.Rounds))
	}

	fmt.Fprintf(w, "\n%s\n%v\n\n", s.Description, s.Timings)
	if !v.eventsPrinted {
		for _, e := range shown.Events {
			fmt.Fprintf(w, "%6.1f s  %s\n", float64(e.AtMS)/1000, e.Text)
		}
		fmt.Fprintln(w)
	}

	writeTimeline(w, shown)
	if key {
		fmt.Fprintln(w, timelineLegend)
	}

	fmt.Fprintln(w)
	writePhases(w, s)
	fmt.Fprintln(w)
	writeVerdicts(w, s.Verdicts)
	for _, r := range s.Rounds {
		if r.Failure != "" {
			fmt.Fprintf(w, "\nseed %d did not finish: %s\n", r.Seed, r.Failure)
		}
	}
	if shown.Stalled() {
		fmt.Fprintf(w, "\nThis machine stalled for up to %d ms, which can cause an extra election.\n", shown.StallMS)
	}
}

// worst returns a failed round if there is one, and otherwise the one with the longest pause.
func worst(rounds []drill.Result) drill.Result {
	return slices.MaxFunc(rounds, func(a, b drill.Result) int {
		switch {
		case a.Failed() == b.Failed():
			return int(a.WithoutGrantsMS - b.WithoutGrantsMS)
		case a.Failed():
			return 1
		default:
			return -1
		}
	})
}

func inSeconds(ms int64) string { return fmt.Sprintf("%.2fs", float64(ms)/1000) }

func writePhases(w io.Writer, s drill.Summary) {
	many := len(s.Rounds) > 1
	head := "PHASE\tGRANT PAUSE\t"
	if many {
		head = "PHASE\tMAX GRANT PAUSE\tMEDIAN\t"
	}
	cli.WriteTable(w, head+"LIMIT\tREASON", s.Phases, func(p drill.PhaseSummary) []string {
		cells := []string{p.Name, inSeconds(p.WithoutGrants.MaxMS)}
		if many {
			cells = append(cells, inSeconds(p.WithoutGrants.MedianMS))
		}
		return append(cells, limitCells(p)...)
	})
}

// limitCells returns a phase's limit and the reason for it.
func limitCells(p drill.PhaseSummary) []string {
	switch {
	case p.Limit == nil:
		return []string{"none", ""}
	case !p.WithinLimit:
		return []string{inSeconds(p.Limit.MaxMS), "exceeded: " + p.Limit.Reason}
	default:
		return []string{inSeconds(p.Limit.MaxMS), p.Limit.Reason}
	}
}

func writeVerdicts(w io.Writer, verdicts []drill.Verdict) {
	for _, v := range verdicts {
		fmt.Fprintf(w, "%-14s  %s: %s\n", v.Outcome, v.Name, v.Detail)
		if v.Outcome != drill.Violated {
			continue
		}
		for _, e := range v.Evidence {
			fmt.Fprintf(w, "      %s\n", strings.ReplaceAll(e, "\n", "\n      "))
		}
	}
}

// writeOverview writes one line for each drill.
func (v DrillView) writeOverview(w io.Writer) {
	const head = "DRILL\tAUTHORITY\tEXCLUSION\tTOKENS\tCONTINUITY\tSCHEDULE\tWORST PHASE\tGRANT PAUSE\tLIMIT"
	cli.WriteTable(w, head, v.Drills, func(s drill.Summary) []string {
		cells := []string{s.Name}
		for _, verdict := range s.AllVerdicts() {
			cell := string(verdict.Outcome)
			if verdict.Outcome == drill.NotTested {
				cell = "-"
			}
			cells = append(cells, cell)
		}

		p := s.WorstPhase()
		limit := limitCells(p)[0]
		if !p.WithinLimit {
			limit += " (exceeded)"
		}
		return append(cells, p.Name, inSeconds(p.WithoutGrants.MaxMS), limit)
	})
}
