// Package report renders drill results as one self-contained HTML page with a timeline per round.
package report

import (
	"cmp"
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/drill"
)

//go:embed report.html
var source string

func page() *template.Template {
	return template.Must(template.New("report").Funcs(template.FuncMap{
		"seconds": seconds,
		"class":   class,
		"chart":   newChart,
		"inc":     func(i int) int { return i + 1 },
	}).Parse(source))
}

// Header is the information at the top of a report.
type Header struct {
	Release string    // coordd version
	Started time.Time // start of the first drill
	Target  string    // describes the cluster or arbiter used
}

// Write writes a report on the given drills, in order.
func Write(w io.Writer, head Header, drills []drill.Summary) error {
	failed := 0
	for _, d := range drills {
		if d.Failed() {
			failed++
		}
	}

	err := page().Execute(w, struct {
		Header
		Drills []drill.Summary
		Failed int
	}{head, drills, failed})
	if err != nil {
		return fmt.Errorf("cannot write the report: %w", err)
	}
	return nil
}

func seconds(ms int64) string {
	if ms < 1000 {
		return fmt.Sprintf("%dms", ms)
	}
	return fmt.Sprintf("%.1fs", float64(ms)/1000)
}

// class returns the CSS class for an outcome.
func class(o drill.Outcome) string {
	classes := map[drill.Outcome]string{drill.Passed: "passed", drill.Violated: "violated", drill.NotTested: "soft"}
	return cmp.Or(classes[o], "open")
}
