package main

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestGoalsNameExistingRows(t *testing.T) {
	r := &report{Rows: allRows()}
	for _, g := range goals {
		if r.row(g.row) == nil || g.base != "" && r.row(g.base) == nil {
			t.Errorf("%s: unknown row %q or %q", g.description, g.row, g.base)
		}
	}
}

func TestReportComparesRowsOfTheSameRound(t *testing.T) {
	r := &report{Rows: allRows()}
	r.row("redis/1").Rounds = []result{{Round: 1, P50: 1}, {Round: 2, P50: 40}, {Round: 3, P50: 80}}
	r.row("delegated/embedded/1").Rounds = []result{{Round: 2, P50: 4, P99: 60}, {Round: 3, P50: 12, P99: 120}}
	r.row("redis/512").Rounds = []result{{Round: 1, Rate: 20_000}}
	r.row("delegated/embedded/512").Rounds = []result{{Round: 1, Rate: 150_000}}
	r.row(memoryRow).Rounds = []result{{Round: 1, PeakRSS: 120, RSS: []float64{10, 50, 100, 90, 120, 80}}}
	r.evaluate()
	table := r.markdown()
	for _, want := range []string{
		"| ≤ 0.15 | 0.125 (0.1 to 0.15) | met |",
		"| ≤ 1 | 1.5 (1.5 to 1.5) | missed |",
		"| ≥ 8 | 7.5 | missed |",
		"| ≤ 1.4 |  | not measured |",
		"| ≤ 150 | 120 | met |",
		"| ≤ 1.1 | 1.2 | missed |",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("no %q in:\n%s", want, table)
		}
	}
	var svg struct {
		Text []string   `xml:"text"`
		Dots []struct{} `xml:"circle"`
	}
	if err := xml.Unmarshal([]byte(r.chart()), &svg); err != nil {
		t.Fatal(err)
	}
	if len(svg.Dots) != 4 || !slices.Contains(svg.Text, "150,000") {
		t.Errorf("got %d dots and labels %q, want 4 and one for 150,000", len(svg.Dots), svg.Text)
	}
}

func TestRunContinuesAfterAFailedRow(t *testing.T) {
	out := t.TempDir()
	s, err := parse([]string{
		"-rounds", "2", "-quick", "-only", "^(redis|etcd/disk)/1$", "-out", out, "-redis", "false", "-etcd", "false",
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := run(t.Context(), s); err == nil {
		t.Error("got no error")
	}
	table, err := os.ReadFile(filepath.Join(out, "results.md"))
	if got := strings.Count(string(table), "failed in round"); got != 4 {
		t.Errorf("got %d failures, want 4: %v\n%s", got, err, table)
	}
}
