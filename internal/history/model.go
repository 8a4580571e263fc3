package history

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// state is the model's state for one name.
type state struct {
	attempt, session leases.ID // zero if the name is free
	token            tokens.Token
	broken           bool         // renewals are rejected
	epoch            uint32       // epoch of the last reclaim
	early            tokens.Token // token that was broken before its holder learned of the grant
	last             tokens.Token // highest token granted for the name
	closed           bool         // the history has ended, so remaining unknown outcomes may have had no effect
}

func (s state) free() state { return state{early: s.early, last: s.last, closed: s.closed} }

func (s state) grant(r request) state {
	return state{
		attempt: r.Attempt, session: r.Session, token: r.Token, broken: r.Token == s.early,
		early: s.early, last: r.Token, closed: s.closed,
	}
}

// request is an event annotated for the model. A request with no Kind marks the end of the history.
type request struct {
	*Event
	// contended is set if a concurrent acquire, or one with an unknown outcome, may hold the name.
	contended bool
	// last is the released token, or the highest token of a withdrawn attempt. The request can have
	// no effect once a higher token is granted.
	last tokens.Token
	// before is the known token that precedes a granted Acquire's token. It prunes the search.
	before tokens.Token
	// For a Reclaim, mine is set if the token was granted to the sender. freed is set if an
	// immediate Break may have ended the lease, which a takeover can undo.
	mine, freed bool
	// unknown is set if a Release or Transfer may have succeeded without effect, because the lease
	// had not been reclaimed after a takeover.
	unknown bool
	// unseen is set if a Break may precede the Acquire that reported the grant, because an earlier
	// try of that Acquire got no response.
	unseen bool
}

// checkLinearizable searches for an order of the requests that is consistent with the responses.
func (h History) checkLinearizable(timeout time.Duration) error {
	m := h.model()
	ops := h.operations()
	switch porcupine.CheckOperationsTimeout(m, ops, timeout) {
	case porcupine.Ok:
		return nil
	case porcupine.Unknown:
		return fmt.Errorf("linearizability check of %d requests timed out after %v", len(ops), timeout)
	}

	for _, one := range m.Partition(ops) {
		result, info := porcupine.CheckOperationsVerbose(m, one, timeout)
		if result == porcupine.Illegal {
			return explainFailure(one, info)
		}
	}
	return violation(NotExclusive, "the history is not linearizable")
}

// explainFailure returns a violation with the requests around the point where the search failed.
func explainFailure(ops []porcupine.Operation, info porcupine.LinearizationInfo) error {
	var longest []porcupine.Operation
	for _, p := range info.PartialLinearizationsOperations()[0] {
		if len(p) > len(longest) {
			longest = p
		}
	}

	placed := map[*Event]bool{}
	for _, op := range longest {
		placed[op.Input.(request).Event] = true
	}

	name := ops[0].Input.(request).Name
	evidence := []fmt.Stringer{text("end of the longest valid order:")}
	for _, op := range longest[max(0, len(longest)-6):] {
		evidence = append(evidence, op.Input.(request))
	}

	evidence = append(evidence, text("none of these can come next:"))
	slices.SortFunc(ops, func(a, b porcupine.Operation) int { return cmp.Compare(a.Return, b.Return) })
	for _, op := range ops {
		r := op.Input.(request)
		if r.Kind != 0 && !placed[r.Event] && r.Outcome != Unknown && len(evidence) < 14 {
			evidence = append(evidence, r)
		}
	}
	return violation(NotExclusive, fmt.Sprintf("the responses for %q are not linearizable", name), evidence...)
}

type text string

func (t text) String() string { return string(t) }

func (r request) String() string {
	if r.Kind == 0 {
		return "end of history"
	}
	return r.Event.String()
}

// operations converts the events that constrain the order. It omits requests without effect, breaks
// of orphans, and acquires and renewals with unknown outcomes. Such an acquire creates at most an
// orphan, which only explains rejections (see contended). A Reclaim with an unknown outcome is
// included if its sender owned the token, because it may have restored the lease.
func (h History) operations() []porcupine.Operation {
	const end = math.MaxInt64 - 1
	granted := map[leases.ID]tokens.Token{} // highest token of each attempt
	firstSent := map[tokens.Token]int{}     // order of the first Acquire that returned each token
	owner := map[tokens.Token]leases.ID{}   // session that received each token
	before := h.previousTokens()
	for _, e := range h.grants() {
		granted[e.Attempt] = max(granted[e.Attempt], e.Token)
		owner[e.Token] = e.Session
		if _, ok := firstSent[e.Token]; !ok {
			firstSent[e.Token] = e.invoked
		}
	}

	contended := h.contended()
	freed := h.freed()
	epoch := h.epoch()
	var ops []porcupine.Operation
	names := map[string]bool{}
	for _, e := range h.Events {
		r := request{Event: e, contended: contended[e], last: e.Token, before: before[e.Token]}
		switch {
		case e.Outcome == NoEffect,
			e.Outcome == Unknown && (e.Kind == Acquire || e.Kind == Renew),
			e.Outcome == NotHeld && e.Kind == Acquire:
			continue
		case e.Kind == Withdraw:
			r.last = granted[e.Attempt]
			if r.last == 0 {
				continue
			}
		case e.Kind == Break:
			first, ok := firstSent[e.Token]
			if !ok {
				continue
			}
			r.unseen = e.invoked < first
		case e.Kind == Reclaim:
			r.mine = owner[e.Token] == e.Session
			if e.Outcome == Unknown && !r.mine {
				continue
			}
			_, r.freed = freed[e.Token]
		case e.Kind == Release || e.Kind == Transfer:
			r.unknown = e.Token.Epoch() < epoch
		}
		returned := int64(e.returned)
		if e.Outcome == Unknown {
			returned = end + 1
		}
		ops = append(ops, porcupine.Operation{Input: r, Call: int64(e.invoked), Return: returned})
		if !names[e.Name] {
			names[e.Name] = true
			closing := request{Event: &Event{Name: e.Name}}
			ops = append(ops, porcupine.Operation{Input: closing, Call: end, Return: end})
		}
	}
	return ops
}

// previousTokens maps each granted token to the next lower one of its name, or to 0.
func (h History) previousTokens() map[tokens.Token]tokens.Token {
	before := map[tokens.Token]tokens.Token{}
	last := map[string]tokens.Token{}
	for _, e := range slices.SortedFunc(slices.Values(h.grants()), func(a, b *Event) int {
		return cmp.Compare(a.Token, b.Token)
	}) {
		if last[e.Name] != e.Token {
			before[e.Token], last[e.Name] = last[e.Name], e.Token
		}
	}
	return before
}

// epoch returns the highest epoch that appears anywhere in the history.
func (h History) epoch() uint32 {
	last := h.Epoch
	for _, e := range h.Events {
		last = max(last, e.Epoch, e.Token.Epoch())
		if grace, ok := errors.AsType[*leases.GraceError](e.Err); ok {
			last = max(last, grace.Epoch)
		}
	}
	return last
}

// contenders holds the two attempts for a name that completed last.
type contenders struct{ first, second contender }

type contender struct {
	attempt leases.ID
	until   int // order of the response
}

func (c *contenders) add(x contender) {
	switch {
	case x.attempt == c.first.attempt:
		c.first.until = max(c.first.until, x.until)
	case x.until > c.first.until:
		c.first, c.second = x, c.first
	case x.until > c.second.until:
		c.second = x
	}
}

// contended returns the rejected acquires that are valid even if the model's name is free, because
// another attempt was in flight or had an unknown outcome.
func (h History) contended() map[*Event]bool {
	rejections := h.acquires(Held)
	slices.SortFunc(rejections, func(a, b *Event) int { return cmp.Compare(a.returned, b.returned) })
	set := map[*Event]bool{}
	byName := map[string]*contenders{}
	sent := h.Events
	for _, e := range rejections {
		for ; len(sent) > 0 && sent[0].invoked < e.returned; sent = sent[1:] {
			if x := sent[0]; x.Kind == Acquire && x.Outcome != Held {
				if byName[x.Name] == nil {
					byName[x.Name] = &contenders{}
				}
				byName[x.Name].add(contender{x.Attempt, x.end()})
			}
		}
		if r := byName[e.Name]; r != nil {
			other := r.first
			if other.attempt == e.Attempt {
				other = r.second
			}
			set[e] = other.until > e.invoked
		}
	}
	return set
}

// end returns the order of the response, or math.MaxInt if the outcome is unknown.
func (e *Event) end() int {
	if e.Outcome == Unknown {
		return math.MaxInt
	}
	return e.returned
}

// model returns the specification of a sequential lease service, partitioned by name.
func (h History) model() porcupine.Model {
	deadlines := h.deadlines()
	return porcupine.Model{
		Partition: byName,
		Init:      func() any { return state{} },
		Step: func(s, in, _ any) (bool, any) {
			return step(deadlines, s.(state), in.(request))
		},
		Hash: func(s any) uint64 {
			return uint64(s.(state).token)*31 + uint64(s.(state).last)
		},
	}
}

func byName(ops []porcupine.Operation) [][]porcupine.Operation {
	var parts [][]porcupine.Operation
	index := map[string]int{}
	for _, op := range ops {
		name := op.Input.(request).Name
		i, ok := index[name]
		if !ok {
			i = len(parts)
			index[name] = i
			parts = append(parts, nil)
		}
		parts[i] = append(parts[i], op)
	}
	return parts
}

// step reports whether the model allows the request's outcome in state s, and returns the next
// state.
func step(deadlines map[tokens.Token]*Hold, s state, r request) (bool, state) {
	if r.Kind == 0 {
		s.closed = true
		return true, s
	}

	// The name is available if it is free or its holder's deadline has passed.
	available := s.token == 0 || expired(deadlines, s.token, r.Return)
	mine := s.heldBy(r)
	switch {
	case r.Kind == Acquire:
		return acquire(s, r, available)
	case r.Kind == Break:
		return breakLease(s, r, available)
	case r.Kind == Reclaim && r.Outcome != NotHeld:
		return reclaim(s, r)
	case (r.Kind == Renew || r.Kind == Reclaim) && mine && s.broken:
		return r.Outcome == NotHeld, s // a broken lease stays held
	case r.Outcome == NotHeld:
		if mine && available {
			return true, s.free()
		}
		return !mine, s
	case r.Kind == Renew:
		return mine, s
	case mine:
		return true, s.free()
	default:
		return s.allowsNoMatch(r), s
	}
}

// heldBy reports whether r refers to the current lease and comes from its holder.
func (s state) heldBy(r request) bool {
	return s.token != 0 && s.session == r.Session &&
		(s.token == r.Token || r.Kind == Withdraw && s.attempt == r.Attempt)
}

// allowsNoMatch reports whether r's outcome is possible when r finds no lease to end.
func (s state) allowsNoMatch(r request) bool {
	return (r.Kind == Withdraw || r.unknown) && r.Outcome == Done ||
		r.Outcome == Unknown && (s.closed || s.last > r.last)
}

func acquire(s state, r request, available bool) (bool, state) {
	if r.Outcome != Done { // rejected as held
		return s.token != 0 && s.attempt != r.Attempt || available && r.contended, s
	}
	if s.token == r.Token && s.attempt == r.Attempt {
		return true, s
	}
	if !available || r.before != s.last {
		return false, s
	}
	return true, s.grant(r)
}

// breakLease is the step for a Break. A Break without a matching lease has no effect.
func breakLease(s state, r request, available bool) (bool, state) {
	switch held := s.token == r.Token; {
	case held && r.Outcome == NotHeld:
		return available, s.free()
	case held && r.Now:
		return true, s.free()
	case held:
		s.broken = true
		return true, s
	case r.Token > s.last && r.Outcome != NotHeld:
		s.early = max(s.early, r.Token)
		return r.unseen, s
	default: // the lease has already ended
		return r.Outcome != Unknown || s.closed, s
	}
}

// reclaim is the step for a Reclaim that was not rejected. It restores the lease without its
// attempt or broken flag. That is invalid if the lease was broken in the same epoch, or if the name
// was granted in that epoch or later. If a takeover lost an immediate Break, the old and the new
// holder may both reclaim, and the higher token wins.
func reclaim(s state, r request) (bool, state) {
	broken := s.token == r.Token && s.broken && s.epoch == r.Epoch
	forgotten := r.freed && (s.token <= r.Token || s.epoch != r.Epoch)
	if r.mine && !broken && s.last.Epoch() < r.Epoch && (s.last == r.Token || s.last > r.Token && forgotten) {
		s.session = r.Session
		s.token = r.Token
		s.attempt = leases.ID{}
		s.broken = false
		s.epoch = r.Epoch
		return true, s
	}
	return r.Outcome == Unknown && (s.closed || s.last > r.Token), s
}
