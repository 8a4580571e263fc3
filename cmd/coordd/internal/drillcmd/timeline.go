package drillcmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/drill"
)

// timelineWidth is the number of columns that span a drill.
const timelineWidth = 72

var symbols = map[drill.SpanKind]byte{
	drill.SpanRaft: 'R', drill.SpanFallback: 'F', drill.SpanGrace: 'g', drill.SpanImporting: 'i',
	drill.SpanDown: 'x', drill.SpanNoLeader: '?', drill.SpanFollower: '.', drill.SpanLeader: 'l',
	drill.SpanWindow: 'L', drill.SpanRegisters: 'F',
	drill.SpanFault: '#', drill.SpanGap: '!', "": '+',
}

const timelineLegend = `authority: R Raft, F fallback, g grace period, i importing; # fault; + granting, ! paused
nodes: L serving leader, l leader without a window, . follower, ? no leader, F g as above, x down
clients: first letter of the held lease; * stale write rejected`

// writeTimeline draws a result as text, one lane per line.
func writeTimeline(w io.Writer, r drill.Result) {
	t := timeline{r: r}
	for _, l := range append(r.Timeline.Nodes, r.Timeline.Holders...) {
		t.names = max(t.names, len(laneName(l)))
	}

	t.names = max(t.names, len("lease grants"))
	t.line(w, "", t.scale())
	t.spans(w, "faults", r.Timeline.Faults, kindSymbol)
	t.spans(w, "authority", r.Timeline.Authority, kindSymbol)
	t.spans(w, "lease grants", append(t.measured(), r.Timeline.Gaps...), kindSymbol)
	for _, n := range r.Timeline.Nodes {
		t.spans(w, laneName(n), n.Spans, kindSymbol)
	}

	for _, h := range r.Timeline.Holders {
		// skips a domain
		cells := t.fill(h.Spans, func(s drill.Span) byte { return s.Text[strings.IndexByte(s.Text, '/')+1] })
		for _, m := range h.RejectedWrites {
			cells[t.cell(m.AtMS)] = '*'
		}
		t.line(w, laneName(h), string(cells))
	}
}

func laneName(l drill.Lane) string { return strings.TrimSpace(l.Name + " " + l.Site) }

func kindSymbol(s drill.Span) byte { return symbols[s.Kind] }

// timeline draws one result.
type timeline struct {
	r     drill.Result
	names int // width of the longest lane name
}

func (t *timeline) line(w io.Writer, name, cells string) {
	fmt.Fprintln(w, strings.TrimRight(fmt.Sprintf("%*s  %s", t.names, name, cells), " "))
}

func (t *timeline) spans(w io.Writer, name string, spans []drill.Span, symbol func(drill.Span) byte) {
	t.line(w, name, string(t.fill(spans, symbol)))
}

// measured returns the periods in which grants were monitored.
func (t *timeline) measured() (spans []drill.Span) {
	for _, p := range t.r.Phases {
		spans = append(spans, drill.Span{FromMS: p.FromMS, ToMS: p.ToMS})
	}
	return spans
}

// cell returns the column for a time.
func (t *timeline) cell(ms int64) int {
	return int(min(max(ms*timelineWidth/max(t.r.TookMS, 1), 0), timelineWidth-1))
}

// fill draws spans; each gets at least one cell.
func (t *timeline) fill(spans []drill.Span, symbol func(drill.Span) byte) []byte {
	cells := []byte(strings.Repeat(" ", timelineWidth))
	for _, s := range spans {
		for i := t.cell(s.FromMS); i <= t.cell(max(s.ToMS-1, s.FromMS)); i++ {
			cells[i] = symbol(s)
		}
	}
	return cells
}

// scale returns the time axis, with as many labels as fit.
func (t *timeline) scale() string {
	step := int64(1)
	for _, step = range []int64{1, 2, 5, 10, 20, 60} {
		if t.r.TookMS/1000/step <= timelineWidth/6 {
			break
		}
	}
	cells := []byte(strings.Repeat(" ", timelineWidth+8))
	for s := int64(0); s*1000 <= t.r.TookMS; s += step {
		copy(cells[t.cell(s*1000):], fmt.Sprintf("|%ds", s))
	}
	return string(cells)
}
