package drill

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Invariant names one of the protocol's guarantees.
type Invariant string

// The invariants that a drill checks. See docs/design/protocol.md.
const (
	Authority  Invariant = "authority"  // a Raft leader and a fallback epoch never serve at once (I1)
	Exclusion  Invariant = "exclusion"  // at most one client considers a lease valid at a time (I2)
	Tokens     Invariant = "tokens"     // a later grant has a higher token (I3)
	Continuity Invariant = "continuity" // a holder that renews keeps its lease and token (I4)
	Schedule   Invariant = "schedule"   // each scheduled time runs once; only in a drill with such a job
)

// invariants lists the invariants with their display names.
var invariants = []struct {
	Invariant
	name string
}{
	{Authority, "one authority at a time"},
	{Exclusion, "one holder at a time"},
	{Tokens, "tokens only increase"},
	{Continuity, "renewed leases are kept"},
	{Schedule, "each scheduled time ran once"},
}

// Outcome is the result of checking an invariant.
type Outcome string

// The outcomes.
const (
	Passed        Outcome = "passed"
	Violated      Outcome = "violated"
	NotGuaranteed Outcome = "not guaranteed" // the invariant does not apply in this drill
	Inconclusive  Outcome = "inconclusive"   // the check timed out
	NotTested     Outcome = "not tested"     // only in Summary.AllVerdicts
)

// Verdict is the result for one invariant, with supporting details.
type Verdict struct {
	Invariant Invariant `json:"invariant"`
	Name      string    `json:"name"`
	Outcome   Outcome   `json:"outcome"`
	Detail    string    `json:"detail"`
	Evidence  []string  `json:"evidence,omitempty"`
}

// maxEvidence limits the violations that a verdict lists.
const maxEvidence = 5

// findings collects the violations of each invariant and a summary of what was checked.
type findings struct {
	// splitBrain is set if the scenario allows two authorities at once. Tokens granted out of order
	// then count against Authority instead of Tokens.
	splitBrain bool
	violations map[Invariant][]string
	unknown    map[Invariant]string
	summary    map[Invariant]string
}

func newFindings() *findings {
	return &findings{
		violations: map[Invariant][]string{}, unknown: map[Invariant]string{}, summary: map[Invariant]string{},
	}
}

func (f *findings) add(i Invariant, evidence ...string) {
	f.violations[i] = append(f.violations[i], evidence...)
}

// verdicts returns one verdict per invariant. notGuaranteed lists the ones the scenario waives.
func (f *findings) verdicts(notGuaranteed map[Invariant]string) (all []Verdict) {
	for _, i := range invariants {
		v := Verdict{Invariant: i.Invariant, Name: i.name, Outcome: Passed, Detail: f.summary[i.Invariant]}
		evidence := f.violations[i.Invariant]
		reason, exempt := notGuaranteed[i.Invariant]
		switch {
		case i.Invariant == Schedule && v.Detail == "":
			continue
		case exempt:
			v.Outcome, v.Detail = NotGuaranteed, reason+"; "+countViolations(len(evidence))
		case len(evidence) > 0:
			v.Outcome, v.Detail = Violated, countViolations(len(evidence))
		case f.unknown[i.Invariant] != "":
			v.Outcome = Inconclusive
			v.Detail = f.unknown[i.Invariant]
		}
		v.Evidence = slices.Clone(evidence[:min(len(evidence), maxEvidence)])
		all = append(all, v)
	}
	return all
}

func countViolations(violations int) string {
	switch violations {
	case 0:
		return "no violations"
	case 1:
		return "1 violation"
	default:
		return fmt.Sprintf("%d violations", violations)
	}
}

// historyTimeout limits the linearizability check.
const historyTimeout = 20 * time.Second

func (f *findings) checkHistory(h history.History) {
	for _, err := range flatten(h.Check(historyTimeout)) {
		switch v, ok := errors.AsType[*history.Violation](err); {
		case !ok: // the check timed out
			f.unknown[Exclusion] = err.Error()
		case v.Kind == history.TokenDecreased:
			f.add(f.orderInvariant(), v.Error())
		case v.Kind == history.BadToken:
			f.add(Tokens, v.Error())
		case v.Kind == history.LostEarly:
			f.add(Continuity, v.Error())
		default:
			f.add(Exclusion, v.Error())
		}
	}

	f.checkEpochs(h)
	c := h.Counts()
	f.summary[Exclusion] = fmt.Sprintf("%d leases held without overlap; %d requests are linearizable",
		len(h.Holds), c.Events)
}

// orderInvariant returns the invariant that a decreasing token violates.
func (f *findings) orderInvariant() Invariant {
	if f.splitBrain {
		return Authority
	}
	return Tokens
}

// flatten returns the leaves of a tree of joined errors.
func flatten(err error) (all []error) {
	joined, ok := err.(interface{ Unwrap() []error })
	switch {
	case err == nil:
		return nil
	case !ok:
		return []error{err}
	}
	for _, e := range joined.Unwrap() {
		all = append(all, flatten(e)...)
	}
	return all
}

// checkEpochs finds grants in an old epoch that were requested after a newer epoch had granted. The
// granting node must have lost its authority by then. It reports one violation per new epoch.
func (f *findings) checkEpochs(h history.History) {
	sent := map[leases.ID]clock.Instant{} // first send of each attempt; a retry returns the original token
	for _, e := range h.Events {
		if first, ok := sent[e.Attempt]; e.Kind == history.Acquire && (!ok || e.Invoke.Before(first)) {
			sent[e.Attempt] = e.Invoke
		}
	}

	for _, g := range firstGrants(h) {
		i := slices.IndexFunc(h.Events, func(e *history.Event) bool {
			return granted(e) && g.Return.Before(sent[e.Attempt]) && e.Token.Epoch() < g.Token.Epoch()
		})
		if i >= 0 {
			f.add(Authority, fmt.Sprintf("after a grant in epoch %d, a new request was granted in epoch %d\n\t%v\n\t%v",
				g.Token.Epoch(), h.Events[i].Token.Epoch(), g, h.Events[i]))
		}
	}
}

func granted(e *history.Event) bool { return e.Kind == history.Acquire && e.Outcome == history.Done }

// firstGrants returns the earliest acknowledged grant of each epoch.
func firstGrants(h history.History) []*history.Event {
	byEpoch := map[uint32]*history.Event{}
	for _, e := range h.Events {
		if first := byEpoch[e.Token.Epoch()]; granted(e) && (first == nil || e.Return.Before(first.Return)) {
			byEpoch[e.Token.Epoch()] = e
		}
	}
	return slices.SortedFunc(maps.Values(byEpoch), func(a, b *history.Event) int {
		return cmp.Compare(a.Return, b.Return)
	})
}

func (f *findings) addSamples(evidence []string, samples int) {
	f.add(Authority, evidence...)
	f.summary[Authority] = fmt.Sprintf("no overlap of Raft and fallback in %d status samples", samples)
}

func (f *findings) checkLongJob(t tokens.Token, lost error) {
	f.summary[Continuity] = fmt.Sprintf("long-job kept its lease and token %v", t)
	if lost != nil {
		f.add(Continuity, fmt.Sprintf("long-job lost its lease with token %v: %v", t, lost))
	}
}

// checkWrites compares the writes to the fenced store with the grants.
func (f *findings) checkWrites(writes []write, h history.History) {
	first := map[tokens.Token]*history.Event{}
	for _, e := range h.Events {
		if granted(e) && first[e.Token] == nil {
			first[e.Token] = e
		}
	}

	type use struct {
		by, name string
	}

	users := map[tokens.Token]use{}
	rejected := 0
	for _, w := range writes {
		if u, ok := users[w.token]; ok && u != (use{w.by, w.name}) {
			f.add(Tokens, fmt.Sprintf("token %v was used by %s for %q and by %s for %q",
				w.token, u.by, u.name, w.by, w.name))
		}
		users[w.token] = use{w.by, w.name}
		if w.accepted {
			continue
		}
		rejected++
		mine := first[w.token]
		greater := first[w.fence]
		if mine != nil && greater != nil && greater.Return.Before(mine.Invoke) {
			f.add(f.orderInvariant(),
				fmt.Sprintf("the store rejected %s's write to %q with token %v, although it was granted after %v",
					w.by, w.name, w.token, w.fence))
		}
	}

	f.summary[Tokens] = fmt.Sprintf("%d grants; %d writes accepted, %d rejected as stale",
		len(first), len(writes)-rejected, rejected)
}
