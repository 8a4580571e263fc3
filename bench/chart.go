package main

import (
	"cmp"
	"fmt"
	"html"
	"math"
	"slices"
	"strings"
)

// The chart has its own background, because a page's theme can differ from the color scheme that
// the browser reports to an image.
const chartStyle = `text{font:13px system-ui,sans-serif;fill:#1f2328}.bold{font-weight:600}
.note{font-size:11px;fill:#59636e}.card{fill:#fff;stroke:#d1d9e0}line{stroke:#e6eaef}
.coordd{fill:#0969da}.etcd{fill:#bf8700}.redis{fill:#cf222e}
@media (prefers-color-scheme:dark){text{fill:#f0f6fc}.note{fill:#9198a1}.card{fill:#0d1117;stroke:#3d444d}
line{stroke:#262c36}.coordd{fill:#4493f8}.etcd{fill:#e3b341}.redis{fill:#f85149}}`

var thousands = strings.NewReplacer(",000,000", "M", ",000", "k")

var chartGroups = []struct{ kind, title, note string }{
	{delegated, "Delegated", "one member grants; its crash ends the leases"},
	{replicated, "Replicated", "a majority records each grant"},
	{unreplicated, "Unreplicated", "one server, no failover"},
}

// chart draws latency and throughput as dots. The values span four orders of magnitude, and bars
// have no meaningful length on a logarithmic axis.
func (r *report) chart() string {
	const width, top, rowHeight, panelWidth = 900, 62, 24, 240
	var grid, body strings.Builder
	text := func(x, y float64, class, anchor, s string) {
		fmt.Fprintf(&body, "<text x='%.1f' y='%.1f' class='%s' text-anchor='%s'>%s</text>\n",
			x, y, class, anchor, html.EscapeString(s))
	}

	dot := func(x, y float64, program, label string) {
		fmt.Fprintf(&body, "<circle cx='%.1f' cy='%.1f' r='5' class='%s'/>\n", x, y-4.5, program)
		text(x+9, y, "", "start", label)
	}

	for i, name := range []string{"coordd", "etcd", "Redis"} { // the legend
		dot(25+75*float64(i), 30, strings.ToLower(name), name)
	}

	value := func(s system, workers int, m metric) float64 {
		if row := r.row(fmt.Sprintf("%s/%d", s.name, workers)); row != nil {
			return row.median(m)
		}
		return 0
	}

	var shown []system
	var ys []float64
	y := float64(top)
	for _, g := range chartGroups {
		group := slices.DeleteFunc(slices.Clone(systems), func(s system) bool {
			return s.kind != g.kind || r.row(s.name+"/1") == nil
		})
		if len(group) == 0 {
			continue
		}
		slices.SortStableFunc(group, func(a, b system) int { return cmp.Compare(value(a, 1, p50), value(b, 1, p50)) })
		text(20, y+rowHeight-4, "bold", "start", g.title)
		y += rowHeight + 10
		text(20, y, "note", "start", g.note)
		for _, s := range group {
			y += rowHeight
			text(32, y, "", "start", s.label)
			shown, ys = append(shown, s), append(ys, y)
		}
		y += 12
	}

	for _, p := range []struct {
		x           float64
		title, note string
		workers     int
		metric      metric
	}{
		{300, "Acquire latency, µs", "median, 1 worker; lower is better", 1, p50},
		{605, "Acquire and release, pairs/s", "512 workers; higher is better", many, rate},
	} {
		text(p.x, 30, "bold", "start", p.title)
		text(p.x, 46, "note", "start", p.note)
		low := math.Inf(1)
		high := math.Inf(-1) // powers of ten
		for _, s := range shown {
			if v := value(s, p.workers, p.metric); v > 0 {
				low, high = min(low, math.Floor(math.Log10(v))), max(high, math.Floor(math.Log10(v))+1)
			}
		}
		position := func(power float64) float64 { return p.x + (power-low)/(high-low)*(panelWidth-10) }
		for power := low; power <= high; power++ {
			fmt.Fprintf(&grid, "<line x1='%.1f' x2='%.1[1]f' y1='%d' y2='%.1f'/>\n", position(power), top, y)
			text(position(power), y+16, "note", "middle", thousands.Replace(number(math.Pow(10, power))))
		}
		for i, s := range shown {
			v := value(s, p.workers, p.metric)
			if v == 0 {
				text(p.x+6, ys[i], "note", "start", "no result")
				continue
			}
			dot(position(math.Log10(v)), ys[i], s.servers.program, number(v))
		}
	}

	text(20, y+44, "note", "start", fmt.Sprintf("Logarithmic axes. Clients and servers share %d cores (%s). %s",
		r.Machine.Cores, r.Machine.CPU, r.method()))
	return fmt.Sprintf(
		`<svg xmlns='http://www.w3.org/2000/svg' width='%d' height='%.0f' viewBox='0 0 %[1]d %.0[2]f' role='img'>
<title>Latency and throughput of coordd, etcd and Redis</title>
<style>%[3]s</style>
<rect class='card' x='.5' y='.5' width='%d' height='%.0f' rx='8'/>
%s%s</svg>
`,
		width, y+60, chartStyle, width-1, y+59, &grid, &body)
}
