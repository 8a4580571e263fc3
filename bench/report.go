package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

type report struct {
	Machine  harness.Machine `json:"machine"`
	Versions []string        `json:"versions"`
	At       time.Time       `json:"at"`
	Settings settings        `json:"settings"`
	Targets  []verdict       `json:"targets"`
	Rows     []*row          `json:"rows"`
}

// verdict is the outcome of a goal.
type verdict struct {
	Description string    `json:"description"`
	Required    string    `json:"required"`
	Rounds      []float64 `json:"rounds"`
	Median      float64   `json:"median"`
	Result      string    `json:"result"` // met, missed, not measured, or empty without a target
}

// row returns the named row, or nil if it has not been selected.
func (r *report) row(name string) *row {
	if i := slices.IndexFunc(r.Rows, func(r *row) bool { return r.Name == name }); i >= 0 {
		return r.Rows[i]
	}
	return nil
}

func (r *report) rounds(name string) []result {
	if row := r.row(name); row != nil {
		return row.Rounds
	}
	return nil
}

func (r *report) evaluate() {
	for _, g := range goals {
		v := verdict{Description: g.description, Required: fmt.Sprint(g.op, " ", g.limit), Result: "missed"}
		for _, res := range r.rounds(g.row) {
			if g.base == "" {
				v.Rounds = append(v.Rounds, g.metric(res))
			}
			for _, base := range r.rounds(g.base) {
				if base.Round == res.Round {
					v.Rounds = append(v.Rounds, g.metric(res)/g.metric(base))
				}
			}
		}
		switch v.Median = harness.Median(v.Rounds); {
		case g.op == "":
			v.Required = ""
			v.Result = ""
		case len(v.Rounds) == 0:
			v.Result = "not measured"
		case g.op == "≤" && v.Median <= g.limit, g.op == "≥" && v.Median >= g.limit:
			v.Result = "met"
		}
		r.Targets = append(r.Targets, v)
	}
}

func (r *report) method() string {
	return fmt.Sprintf("%s. Medians of %d × %v.",
		strings.Join(append(slices.Clone(r.Versions), r.At.Format(time.DateOnly)), ", "), r.Settings.Rounds,
		r.Settings.Time)
}

func (r *report) markdown() string {
	var b, notes strings.Builder
	fmt.Fprintf(&b, "# Benchmark results\n\nWritten by `make bench` at %v. %s\n\n", r.Machine, r.method())
	b.WriteString("![Latency and throughput of coordd, etcd and Redis](chart.svg)\n\n" +
		"| Measure | Target | Median (range) | Result |\n|---|---|---|---|\n")
	for _, v := range r.Targets {
		measured := ""
		if len(v.Rounds) > 0 {
			measured = number(v.Median)
		}
		if len(v.Rounds) > 1 {
			measured += fmt.Sprintf(" (%s to %s)", number(slices.Min(v.Rounds)), number(slices.Max(v.Rounds)))
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %s |\n", v.Description, v.Required, measured, v.Result)
	}

	b.WriteString(
		"\n| Row | System | Kind | p50 µs | p99 µs | pairs/s | CPU % | other CPU % |\n" +
			"|---|---|---|--:|--:|--:|--:|--:|\n",
	)

	for _, row := range r.Rows {
		cells := "no result | | | |"
		if len(row.Rounds) > 0 {
			cells = fmt.Sprintf("%s | %s | %s | %.0f | %.0f", number(row.median(p50)), number(row.median(p99)),
				number(row.median(rate)), row.median(cpu), row.median(background))
		}
		fmt.Fprintf(&b, "| `%s` | %s | %s | %s |\n", row.Name, row.Label, row.Kind, cells)
		for _, failure := range row.Failed {
			fmt.Fprintf(&notes, "\n- `%s` failed in %s\n", row.Name, strings.Join(strings.Fields(failure), " "))
		}
	}
	return b.String() + notes.String()
}

func (r *report) save(dir string) error {
	data, err := json.MarshalIndent(r, "", "  ")
	return errors.Join(err,
		os.WriteFile(filepath.Join(dir, "results.md"), []byte(r.markdown()), 0o666),
		os.WriteFile(filepath.Join(dir, "results.json"), append(data, '\n'), 0o666),
		os.WriteFile(filepath.Join(dir, "chart.svg"), []byte(r.chart()), 0o666))
}

// number formats v with at least three significant digits and thousands separators.
func number(v float64) string {
	if v < 99.95 {
		return fmt.Sprintf("%.3g", v)
	}
	s := fmt.Sprintf("%.0f", v)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}
