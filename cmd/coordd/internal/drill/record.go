package drill

import (
	"fmt"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases/clock"
)

// result builds the Result. Call it only after all clients and the sampler have stopped.
func (r *runner) result(sc scenario, failure error) Result {
	h := r.history.History()
	writes := r.store.all()
	events, phases, faults := r.events.read()
	grants := grantTimes(h)
	res := Result{
		Scenario: sc.Name, Seed: r.cfg.Seed, TookMS: r.events.ms(r.endedAt), Events: events,
		Verdicts:        r.check(sc, h, writes).verdicts(sc.NotGuaranteed),
		WithoutGrantsMS: longest(gaps(grants, r.startedAt, r.endedAt)).Milliseconds(),
		StallMS:         r.sampler.maxStall.Milliseconds(), times: r.times,
		Counts:   r.counts(h, writes),
		Timeline: r.timeline(h, writes, faults, grants),
	}
	if failure != nil {
		res.Failure = failure.Error()
	}

	for _, p := range phases {
		res.Phases = append(res.Phases, Phase{
			Name: p.name, FromMS: r.events.ms(p.from), ToMS: r.events.ms(p.to), Limit: p.limit,
			WithoutGrantsMS: longest(gaps(grants, p.from, p.to)).Milliseconds(),
		})
	}
	return res
}

// check searches the recorded data for violations.
func (r *runner) check(sc scenario, h history.History, writes []write) *findings {
	f := newFindings()
	_, f.splitBrain = sc.NotGuaranteed[Authority]
	f.checkHistory(h)
	f.checkWrites(writes, h)
	f.addSamples(r.sampler.checks.evidence, r.sampler.count)
	f.checkLongJob(r.longJob.Token(), r.longJobErr)
	if r.job != nil {
		f.checkJob(r.job)
	}
	return f
}

func (r *runner) counts(h history.History, writes []write) Counts {
	c := h.Counts()
	counts := Counts{Grants: c.Grants, Renewals: c.Renewals, Releases: c.Releases, Samples: r.sampler.count}
	for _, w := range writes {
		if w.accepted {
			counts.Accepted++
		} else {
			counts.Rejected++
		}
	}
	return counts
}

func (r *runner) timeline(h history.History, writes []write, faults []fault, grants []clock.Instant) Timeline {
	t := Timeline{Authority: r.spans(r.sampler.authority)}
	for i, m := range r.members {
		t.Nodes = append(t.Nodes, Lane{Name: m.name, Site: m.site, Spans: r.spans(r.sampler.lanes[i])})
	}

	t.Holders = r.holders(h, writes)
	for _, f := range faults {
		t.Faults = append(t.Faults, r.span(f.from, f.to, SpanFault, f.text))
	}

	for _, g := range gaps(grants, r.startedAt, r.endedAt) {
		if g.length() >= minReportedGap {
			t.Gaps = append(t.Gaps,
				r.span(g.from, g.to, SpanGap, fmt.Sprintf("no new grants for %.1fs", g.length().Seconds())))
		}
	}
	return t
}

func (r *runner) span(from, to clock.Instant, kind SpanKind, text string) Span {
	return Span{FromMS: r.events.ms(from), ToMS: r.events.ms(min(to, r.endedAt)), Kind: kind, Text: text}
}

// spans converts state changes to spans, omitting changes after the end of the drill.
func (r *runner) spans(l lane) (all []Span) {
	for i, c := range l {
		to := r.endedAt
		if i+1 < len(l) {
			to = l[i+1].at
		}
		if c.at.Before(r.endedAt) {
			all = append(all, r.span(c.at, to, c.kind, c.text))
		}
	}
	return all
}

// holders returns one lane of held leases and rejected writes for each client except the probe.
func (r *runner) holders(h history.History, writes []write) (lanes []Lane) {
	for _, name := range r.clientNames {
		if name == probeName {
			continue
		}
		l := Lane{Name: name}
		for _, b := range h.Holds {
			if b.Client == name && b.From.Before(r.endedAt) {
				l.Spans = append(l.Spans,
					r.span(b.From, b.Until, SpanHeld, fmt.Sprintf("%s, token %v", b.Name, b.Token)))
			}
		}
		for _, w := range writes {
			if w.by == name && !w.accepted {
				l.RejectedWrites = append(l.RejectedWrites,
					RejectedWrite{AtMS: r.events.ms(w.at), Name: w.name, Token: w.token, Fence: w.fence})
			}
		}
		lanes = append(lanes, l)
	}
	return lanes
}
