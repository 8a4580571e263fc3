package report

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/drill"
)

// Chart dimensions in SVG user units.
const (
	width     = 1000
	left      = 96 // margin for the lane names
	right     = 8
	top       = 44 // margin for the phase names and the time axis
	rowHeight = 22
	barHeight = 16
	blockGap  = 10  // between groups of lanes
	charWidth = 6.1 // approximate width of a character
)

// chart is a timeline laid out for the template.
type chart struct {
	ID            string // unique within the page
	Title, About  string
	Width, Height int
	Plot          box // the area that contains the bars
	Ticks         []tick
	Phases        []tick
	Shades        []bar // faults, drawn behind all lanes
	Lanes         []lane
	Names         []legend // lease names
}

type box struct{ X, Y, W, H float64 }

func (b box) Right() float64  { return b.X + b.W }
func (b box) Bottom() float64 { return b.Y + b.H }

// tick is a vertical line across all lanes.
type tick struct {
	X    float64
	Text string
}

type lane struct {
	Name           string
	Y              float64 // text baseline
	Bars           []bar
	RejectedWrites []cross
}

type bar struct {
	X, Y, W, H float64
	Class      string
	Title      string // tooltip
	Text       string // label, truncated to fit
}

// TextX and TextY return the position of the label.
func (b bar) TextX() float64 { return b.X + 4 }
func (b bar) TextY() float64 { return b.Y + b.H - 4.5 }

// cross shows a rejected write.
type cross struct {
	X, Y  float64
	Title string
}

type legend struct{ Class, Name string }

// builder lays out the chart for one result.
type builder struct {
	chart
	r     drill.Result
	y     float64           // top of the next lane
	names map[string]string // CSS class by lease name
}

// newChart lays out the timeline of one round. drillNo and round make its ID unique.
func newChart(drillNo, round int, title string, r drill.Result) chart {
	b := &builder{r: r, y: top, names: map[string]string{}}
	b.ID = fmt.Sprintf("d%dr%d", drillNo, round)
	b.Title = title
	b.Width = width
	b.About = describe(r)
	b.addLane("faults", "", r.Timeline.Faults)
	b.addLane("authority", "", r.Timeline.Authority)
	b.addLane("new grants", "", grantSpans(r))
	b.y += blockGap
	for _, n := range r.Timeline.Nodes {
		b.addLane(n.Name, n.Site, n.Spans)
	}

	b.y += blockGap
	for _, h := range r.Timeline.Holders {
		b.addHolder(h)
	}

	b.Plot = box{left, top, width - left - right, b.y - top}
	b.Height = int(b.y) + 6
	b.scale()
	for _, f := range r.Timeline.Faults {
		x, w := b.extent(f)
		b.Shades = append(b.Shades, bar{X: x, Y: top, W: w, H: b.Plot.H, Class: "shade", Title: f.Text})
	}
	return b.chart
}

// describe returns the chart's description for screen readers.
func describe(r drill.Result) string {
	var parts []string
	for _, e := range r.Events {
		if e.Kind == drill.FaultEvent || e.Kind == drill.AuthorityEvent || e.Kind == drill.GrantsEvent {
			parts = append(parts, fmt.Sprintf("after %s: %s", seconds(e.AtMS), e.Text))
		}
	}
	return "Timeline of faults, authority, new grants, nodes and clients. " + strings.Join(parts, "; ") + "."
}

// grantSpans returns the alternating periods with and without new grants.
func grantSpans(r drill.Result) (spans []drill.Span) {
	last := int64(0)
	if len(r.Phases) > 0 {
		last = r.Phases[0].FromMS
	}
	for _, g := range r.Timeline.Gaps {
		if g.FromMS > last {
			spans = append(spans, drill.Span{FromMS: last, ToMS: g.FromMS, Kind: granted, Text: "granted"})
		}
		spans = append(spans, g)
		last = g.ToMS
	}
	return append(spans, drill.Span{FromMS: last, ToMS: r.TookMS, Kind: granted, Text: "granted"})
}

// granted is the span kind for a period with new grants.
const granted drill.SpanKind = "granted"

// x returns the horizontal position of a time.
func (b *builder) x(ms int64) float64 {
	return left + (width-left-right)*float64(ms)/float64(max(b.r.TookMS, 1))
}

func (b *builder) extent(s drill.Span) (x, w float64) {
	x = b.x(s.FromMS)
	return x, max(b.x(s.ToMS)-x, 1)
}

func (b *builder) addLane(name, site string, spans []drill.Span) {
	l := b.lane(strings.TrimSpace(name + " " + site))
	for _, s := range spans {
		l.Bars = append(l.Bars, b.bar(s, string(s.Kind), label(s)))
	}
	b.Lanes = append(b.Lanes, l)
}

// addHolder adds a client's lane, with its leases and rejected writes.
func (b *builder) addHolder(h drill.Lane) {
	l := b.lane(h.Name)
	for _, s := range h.Spans {
		name, _, _ := strings.Cut(s.Text, ",")
		held := b.bar(s, "held "+b.color(name), s.Text)
		if held.Text != s.Text { // too narrow, so omit the token
			held.Text = fit(name, held.W)
		}
		l.Bars = append(l.Bars, held)
	}

	for _, m := range h.RejectedWrites {
		l.RejectedWrites = append(l.RejectedWrites, cross{
			X: b.x(m.AtMS), Y: b.y - rowHeight/2 - float64(rowHeight-barHeight)/4,
			Title: fmt.Sprintf("after %s: rejected a write to %s with stale token %v (fence %v)",
				seconds(m.AtMS), m.Name, m.Token, m.Fence),
		})
	}

	b.Lanes = append(b.Lanes, l)
}

// lane starts a new lane below the existing ones.
func (b *builder) lane(name string) lane {
	l := lane{Name: name, Y: b.y + barHeight - 3}
	b.y += rowHeight
	return l
}

func (b *builder) bar(s drill.Span, class, text string) bar {
	x, w := b.extent(s)
	return bar{
		X: x, Y: b.y - rowHeight, W: w, H: barHeight, Class: class, Text: fit(text, w),
		Title: fmt.Sprintf("%s, from %s to %s", text, seconds(s.FromMS), seconds(s.ToMS)),
	}
}

func label(s drill.Span) string {
	kind := map[drill.SpanKind]string{
		drill.SpanRaft: "raft", drill.SpanFallback: "fallback", drill.SpanGrace: "grace",
		drill.SpanImporting: "importing",
		drill.SpanDown:      "down", drill.SpanNoLeader: "no leader", drill.SpanFollower: "follower",
		drill.SpanLeader: "leader without authority", drill.SpanWindow: "leader",
		drill.SpanRegisters: "serving in fallback",
	}[s.Kind]
	if kind == "" || s.Text == "" {
		return kind + s.Text
	}
	return kind + ", " + s.Text
}

// fit truncates text to a bar of width w. It returns "" if too little would remain to be useful.
func fit(text string, w float64) string {
	room := int((w - 8) / charWidth)
	all := []rune(text)
	switch {
	case len(all) <= room:
		return text
	case room < 3:
		return ""
	}
	return string(all[:room-1]) + "…"
}

// colors is the number of lease color classes in the style sheet.
const colors = 6

// color returns the CSS class for a lease and adds the lease to the legend.
func (b *builder) color(name string) string {
	if c, ok := b.names[name]; ok {
		return c
	}
	c := fmt.Sprintf("c%d", len(b.names)%colors)
	b.names[name] = c
	b.Names = append(b.Names, legend{c, name})
	slices.SortFunc(b.Names, func(x, y legend) int { return cmp.Compare(x.Name, y.Name) })
	return c
}

// scale adds about a dozen time ticks at most, and a line at the start of each phase.
func (b *builder) scale() {
	step := int64(1000)
	for _, s := range []int64{1000, 2000, 5000, 10_000, 20_000, 60_000} {
		step = s
		if b.r.TookMS/s <= 12 {
			break
		}
	}

	for ms := int64(0); ms <= b.r.TookMS; ms += step {
		b.Ticks = append(b.Ticks, tick{b.x(ms), fmt.Sprintf("%ds", ms/1000)})
	}

	for _, p := range b.r.Phases {
		b.Phases = append(b.Phases, tick{b.x(p.FromMS), fit(p.Name, b.x(p.ToMS)-b.x(p.FromMS))})
	}
}
