package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/coordd/coordd/bench/internal/harness"
)

// Report holds the results of a run.
type Report struct {
	Machine   harness.Machine `json:"machine"`
	At        time.Time       `json:"at"`
	Time      time.Duration   `json:"time_ns"` // measured per scenario and round
	Warm      time.Duration   `json:"warm_ns"`
	Rounds    int             `json:"rounds"`
	Conns     int             `json:"conns"`
	Disk      string          `json:"disk"` // parent of the members' data directories
	Scenarios []*Scenario     `json:"scenarios"`
	Sizes     []Size          `json:"sizes"`
	Verdicts  []Verdict       `json:"verdicts"`
}

// evaluate computes a verdict for each goal whose scenarios were measured.
func (r *Report) evaluate() {
	scenarios := map[string]*Scenario{}
	for _, c := range r.Scenarios {
		scenarios[c.Name] = c
	}
	r.Verdicts = nil
	for _, g := range goals {
		if v, ok := g.evaluate(scenarios, r.Rounds); ok {
			r.Verdicts = append(r.Verdicts, v)
		}
	}
}

// failed returns the number of failed measurements.
func (r *Report) failed() (n int) {
	for _, c := range r.Scenarios {
		n += len(c.Failed)
	}
	return n
}

// write prints the report as Markdown.
func (r *Report) write(w io.Writer) {
	fmt.Fprintf(w, "%v\n\n", r.Machine)
	fmt.Fprintf(w, "%s; medians of %d × %v per scenario, each after a %v warm-up; data in %s. ~ marks scenarios with more than %d%% background CPU in every round.\n",
		r.At.UTC().Format("2 Jan 2006 15:04 MST"), r.Rounds, r.Time, r.Warm, r.Disk, quietLimit)
	var pairs, baselines, renewed []*Scenario
	for _, c := range r.Scenarios {
		switch {
		case len(c.Rounds) == 0:
		case c.scenario.isBaseline():
			baselines = append(baselines, c)
		case c.scenario.renews():
			renewed = append(renewed, c)
		default:
			pairs = append(pairs, c)
		}
	}
	if all := append(baselines, pairs...); len(all) > 0 {
		fmt.Fprintf(w, "\nAcquire/release pairs (two round trips or log entries for a baseline). Latency is that of the first request.\n\n")
		writeScenarios(w, "pairs/s", "pairs", all)
		legend(w, all)
	}
	if len(renewed) > 0 {
		fmt.Fprintf(w, "\nRenewals. Latency is per request.\n\n")
		writeScenarios(w, "leases/s", "renewals", renewed)
		legend(w, renewed)
	}
	if len(r.Sizes) > 0 {
		fmt.Fprintf(w, "\nMemory and snapshot cost.\n\n")
		writeSizes(w, r.Sizes)
	}
	if len(r.Verdicts) > 0 {
		fmt.Fprintf(w, "\nRatios, computed within each round.\n\n")
		for _, v := range r.Verdicts {
			fmt.Fprintf(w, "- %v\n", v)
		}
	}
	for _, c := range r.Scenarios {
		for _, reason := range c.Failed {
			fmt.Fprintf(w, "\nFAILED: %s: %s\n", c.Name, reason)
		}
	}
}

func writeScenarios(w io.Writer, per, units string, scenarios []*Scenario) {
	t := table{{
		"scenario", "p50 µs", "p99 µs", "p99.9 µs", per, "server CPU s / 10k " + units, "client CPU s / 10k", "server allocs each", "client allocs each", "other CPU %",
	}}
	for _, c := range scenarios {
		m, name := c.Median, c.Name
		if !c.Quiet {
			name = "~" + name
		}
		client := []string{number(m.ClientCPU), number(m.ClientAllocs)}
		if c.scenario.embedded {
			client = []string{"", ""} // included in the server columns
		}
		latency := []string{number(m.P50), number(m.P99), number(m.P999)}
		if c.scenario.kind == "keep" {
			latency = []string{"", "", ""} // renewals run in the background
		}
		t = append(t, []string{
			name, latency[0], latency[1], latency[2], number(m.Rate), number(m.ServerCPU), client[0], number(m.ServerAllocs), client[1], fmt.Sprintf("%.0f", m.BackgroundCPU),
		})
	}
	t.write(w)
}

// legend prints the description of each row once.
func legend(w io.Writer, scenarios []*Scenario) {
	fmt.Fprintln(w)
	printed := map[string]bool{}
	for _, c := range scenarios {
		if !printed[c.scenario.name] {
			printed[c.scenario.name] = true
			fmt.Fprintf(w, "- %s: %s.\n", c.scenario.name, c.Description)
		}
	}
}

func writeSizes(w io.Writer, sizes []Size) {
	t := table{{"leases", "table B each", "leader B each", "snapshot B each", "take µs", "write ms", "restore ms"}}
	for _, s := range sizes {
		t = append(t, []string{
			fmt.Sprint(s.Leases), number(s.TableEach), number(s.NodeEach), number(s.Encoded), number(s.TakeUS), number(s.WriteMS), number(s.RestoreMS),
		})
	}
	t.write(w)
}

// number formats x with about three significant digits, without rounding the integer part away.
func number(x float64) string {
	switch {
	case x == 0:
		return "0"
	case x < 0.0995:
		return fmt.Sprintf("%.4f", x)
	case x < 9.95:
		return fmt.Sprintf("%.2f", x)
	case x < 99.5:
		return fmt.Sprintf("%.1f", x)
	}
	return fmt.Sprintf("%.0f", x)
}

// table is a list of rows. The first row is the header.
type table [][]string

// write prints the table as Markdown with aligned columns.
func (t table) write(w io.Writer) {
	width := make([]int, len(t[0]))
	for _, row := range t {
		for i, s := range row {
			width[i] = max(width[i], utf8.RuneCountInString(s), 3)
		}
	}
	for n, row := range t {
		for i, s := range row {
			gap := strings.Repeat(" ", width[i]-utf8.RuneCountInString(s))
			if i == 0 {
				fmt.Fprintf(w, "| %s%s |", s, gap)
			} else {
				fmt.Fprintf(w, " %s%s |", gap, s)
			}
		}
		fmt.Fprintln(w)
		if n == 0 {
			fmt.Fprintf(w, "|%s|", strings.Repeat("-", width[0]+2))
			for _, n := range width[1:] {
				fmt.Fprintf(w, "%s:|", strings.Repeat("-", n+1))
			}
			fmt.Fprintln(w)
		}
	}
}

// save writes the report as JSON.
func (r *Report) save(name string) error {
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(name, append(b, '\n'), 0o666)
}
