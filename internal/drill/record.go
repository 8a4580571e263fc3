package drill

import (
	"fmt"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases/clock"
)

// result builds the Result. Call it only after all clients and the sampler have stopped.
func (s *runner) result(sc scenario, failure error) Result {
	h, writes := s.history.History(), s.store.all()
	events, phases, faults := s.events.read()
	grants := grantTimes(h)
	r := Result{
		Scenario: sc.Name, Seed: s.cfg.Seed, TookMS: s.events.ms(s.endedAt), Events: events,
		Verdicts:        s.check(sc, h, writes).verdicts(sc.NotGuaranteed),
		WithoutGrantsMS: longest(gaps(grants, s.startedAt, s.endedAt)).Milliseconds(),
		StallMS:         s.sampler.maxStall.Milliseconds(), times: s.times,
		Counts:   s.counts(h, writes),
		Timeline: s.timeline(h, writes, faults, grants),
	}
	if failure != nil {
		r.Failure = failure.Error()
	}
	for _, p := range phases {
		r.Phases = append(r.Phases, Phase{
			Name: p.name, FromMS: s.events.ms(p.from), ToMS: s.events.ms(p.to), Limit: p.limit,
			WithoutGrantsMS: longest(gaps(grants, p.from, p.to)).Milliseconds(),
		})
	}
	return r
}

// check searches the recorded data for violations.
func (s *runner) check(sc scenario, h history.History, writes []write) *findings {
	f := newFindings()
	_, f.splitBrain = sc.NotGuaranteed[Authority]
	f.checkHistory(h)
	f.checkWrites(writes, h)
	f.addSamples(s.sampler.checks.evidence, s.sampler.count)
	f.checkLongJob(s.longJob.lease.Token(), s.longJobErr)
	return f
}

func (s *runner) counts(h history.History, writes []write) Counts {
	c := h.Counts()
	counts := Counts{Grants: c.Grants, Renewals: c.Renewals, Releases: c.Releases, Samples: s.sampler.count}
	for _, w := range writes {
		if w.accepted {
			counts.Accepted++
		} else {
			counts.Rejected++
		}
	}
	return counts
}

func (s *runner) timeline(h history.History, writes []write, faults []fault, grants []clock.Instant) Timeline {
	t := Timeline{Authority: s.spans(s.sampler.authority)}
	for i, m := range s.members {
		t.Nodes = append(t.Nodes, Lane{Name: m.name, Site: m.site, Spans: s.spans(s.sampler.lanes[i])})
	}
	t.Holders = s.holders(h, writes)
	for _, f := range faults {
		t.Faults = append(t.Faults, s.span(f.from, f.to, SpanFault, f.text))
	}
	for _, g := range gaps(grants, s.startedAt, s.endedAt) {
		if g.length() >= minReportedGap {
			t.Gaps = append(t.Gaps, s.span(g.from, g.to, SpanGap, fmt.Sprintf("no new grants for %.1fs", g.length().Seconds())))
		}
	}
	return t
}

func (s *runner) span(from, to clock.Instant, kind SpanKind, text string) Span {
	return Span{FromMS: s.events.ms(from), ToMS: s.events.ms(min(to, s.endedAt)), Kind: kind, Text: text}
}

// spans converts state changes to spans, omitting changes after the end of the drill.
func (s *runner) spans(l lane) (all []Span) {
	for i, c := range l {
		to := s.endedAt
		if i+1 < len(l) {
			to = l[i+1].at
		}
		if c.at.Before(s.endedAt) {
			all = append(all, s.span(c.at, to, c.kind, c.text))
		}
	}
	return all
}

// holders returns one lane of held leases and rejected writes for each client except the probe.
func (s *runner) holders(h history.History, writes []write) (lanes []Lane) {
	for _, name := range s.clientNames {
		if name == probeName {
			continue
		}
		l := Lane{Name: name}
		for _, b := range h.Holds {
			if b.Client == name && b.From.Before(s.endedAt) {
				l.Spans = append(l.Spans, s.span(b.From, b.Until, SpanHeld, fmt.Sprintf("%s, token %v", b.Name, b.Token)))
			}
		}
		for _, w := range writes {
			if w.by == name && !w.accepted {
				l.Marks = append(l.Marks, Mark{AtMS: s.events.ms(w.at), Name: w.name, Token: w.token, Fence: w.fence})
			}
		}
		lanes = append(lanes, l)
	}
	return lanes
}
