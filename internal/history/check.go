package history

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Check returns a joined *Violation for each breach of these guarantees, or nil:
//
//   - Clients hold only leases that were granted to them, and holds of one name do not overlap.
//   - The tokens of a name increase, and no token is granted twice.
//   - No renewal or reclaim is rejected before the holder's deadline.
//   - A client reclaims only its own lease from an earlier epoch, and not after a newer grant.
//   - The responses are linearizable. A lease passes to another client only after its release,
//     withdrawal or transfer, or after the holder's deadline.
//
// After a plain Break, renewals fail but the lease stays held. An immediate Break ends the lease
// and allows its hold to overlap the next. A takeover may lose either kind of Break.
//
// Check returns an error if it exceeds the timeout. Call it outside any synctest bubble, because
// the timeout does not work in one.
func (h History) Check(timeout time.Duration) error {
	return errors.Join(h.checkTokens(), h.checkOrder(), h.checkReclaims(), h.checkHolds(), h.checkRenewals(),
		h.checkLinearizable(timeout))
}

// ViolationKind classifies a violation.
type ViolationKind uint8

// The kinds of violation.
const (
	NotExclusive   ViolationKind = iota // the history does not show one holder at a time
	BadToken                            // a grant had no token, or one that was already used
	TokenDecreased                      // a grant followed one with a higher token
	LostEarly                           // a lease ended before its holder's deadline
)

// Violation describes one broken guarantee found by Check.
type Violation struct {
	Kind     ViolationKind
	Reason   string
	Evidence []fmt.Stringer // the events and holds that show it
}

func (v *Violation) Error() string {
	var s strings.Builder
	s.WriteString(v.Reason)
	for _, e := range v.Evidence {
		s.WriteString("\n\t" + e.String())
	}
	return s.String()
}

func violation(kind ViolationKind, reason string, evidence ...fmt.Stringer) error {
	return &Violation{Kind: kind, Reason: reason, Evidence: evidence}
}

// grants returns the granted acquires.
func (h History) grants() []*Event { return h.acquires(Done) }

// acquires returns the acquires with outcome o, in invocation order.
func (h History) acquires(o Outcome) []*Event {
	return slices.DeleteFunc(slices.Clone(h.Events), func(e *Event) bool { return e.Kind != Acquire || e.Outcome != o })
}

// checkTokens finds tokens that were granted twice.
func (h History) checkTokens() error {
	var errs []error
	first := map[tokens.Token]*Event{}
	for _, e := range h.grants() {
		switch f := first[e.Token]; {
		case e.Token == 0:
			errs = append(errs, violation(BadToken, "a grant without a token", e))
		case f == nil:
			first[e.Token] = e
		case f.Name != e.Name || f.Attempt != e.Attempt:
			errs = append(errs, violation(BadToken, "a token was granted twice", f, e))
		}
	}
	return errors.Join(errs...)
}

// checkOrder finds grants that were requested after a higher token was granted for the name.
func (h History) checkOrder() error {
	var errs []error
	for e, g := range h.superseded(h.grants()) {
		errs = append(errs, violation(TokenDecreased, "a token decreased", g, e))
	}
	return errors.Join(errs...)
}

// superseded yields each event that started after a higher token was granted for its name, along
// with that grant. events must be in invocation order.
func (h History) superseded(events []*Event) iter.Seq2[*Event, *Event] {
	return func(yield func(e, grant *Event) bool) {
		returned := slices.SortedFunc(slices.Values(h.grants()), func(a, b *Event) int {
			return cmp.Compare(a.returned, b.returned)
		})
		highest := map[string]*Event{} // among the completed grants
		for _, e := range events {
			for len(returned) > 0 && returned[0].returned < e.invoked {
				if g := highest[returned[0].Name]; g == nil || g.Token < returned[0].Token {
					highest[returned[0].Name] = returned[0]
				}
				returned = returned[1:]
			}
			if g := highest[e.Name]; g != nil && g.Token > e.Token && !yield(e, g) {
				return
			}
		}
	}
}

// checkReclaims finds reclaims of leases that the client never held or that were superseded (I5).
func (h History) checkReclaims() error {
	var errs []error
	granted := h.granted()
	freed := h.freed()
	var reclaims []*Event
	for _, e := range h.Events {
		if e.Kind != Reclaim || e.Outcome != Done {
			continue
		}
		if !granted[grant{e.Client, e.Name, e.Token}] {
			errs = append(errs, violation(NotExclusive, "a lease was reclaimed but never granted", e))
		}
		if e.Token.Epoch() >= e.Epoch {
			errs = append(errs, violation(NotExclusive, fmt.Sprintf("a lease of epoch %d was reclaimed in epoch %d",
				e.Token.Epoch(), e.Epoch), e))
		}
		if _, ok := freed[e.Token]; !ok {
			reclaims = append(reclaims, e)
		}
	}

	for e, g := range h.superseded(reclaims) {
		errs = append(errs, violation(NotExclusive, "a lease was reclaimed after a newer grant", g, e))
	}
	return errors.Join(errs...)
}

type grant struct {
	client, name string
	token        tokens.Token
}

func (h History) granted() map[grant]bool {
	granted := map[grant]bool{}
	for _, e := range h.grants() {
		granted[grant{e.Client, e.Name, e.Token}] = true
	}
	return granted
}

// checkHolds finds holds that overlap or have no matching grant.
func (h History) checkHolds() error {
	var errs []error
	granted := h.granted()
	freed := h.freed()
	byName := map[string][]*Hold{}
	for _, b := range h.Holds {
		if !granted[grant{b.Client, b.Name, b.Token}] {
			errs = append(errs, violation(NotExclusive, "a lease was held but never granted", b))
		}
		if at, ok := freed[b.Token]; ok && at.Before(b.Until) {
			b = new(*b)
			b.Until = at
		}
		if b.From.Before(b.Until) {
			byName[b.Name] = append(byName[b.Name], b)
		}
	}

	for _, holds := range byName {
		errs = append(errs, overlaps(holds)...)
	}
	return errors.Join(errs...)
}

// freed returns, by token, when the first immediate Break was sent.
func (h History) freed() map[tokens.Token]clock.Instant {
	first := map[tokens.Token]clock.Instant{}
	for _, e := range h.Events {
		if _, ok := first[e.Token]; !ok && e.Now && e.breaks() {
			first[e.Token] = e.Invoke
		}
	}
	return first
}

// breaks reports whether e is a Break that may have taken effect.
func (e *Event) breaks() bool {
	return e.Kind == Break && (e.Outcome == Done || e.Outcome == Unknown)
}

// overlaps compares each hold with the earlier hold that ends last.
func overlaps(holds []*Hold) (errs []error) {
	slices.SortFunc(holds, func(a, b *Hold) int { return cmp.Compare(a.From, b.From) })
	longest := holds[0]
	for _, b := range holds[1:] {
		if b.From.Before(longest.Until) {
			errs = append(errs, violation(NotExclusive, "two clients held one lease at once", longest, b))
		}
		if longest.Until.Before(b.Until) {
			longest = b
		}
	}
	return errs
}

// checkRenewals finds renewals and reclaims that were rejected before the holder's deadline, unless
// the holder had already given up the lease or an operator had sent a Break.
func (h History) checkRenewals() error {
	deadlines := h.deadlines()
	endedAt := map[tokens.Token]int{} // order of the first request that may end the lease
	note := func(t tokens.Token, order int) {
		if first, ok := endedAt[t]; !ok || order < first {
			endedAt[t] = order
		}
	}

	attempts := map[leases.ID][]tokens.Token{}
	for _, e := range h.grants() {
		attempts[e.Attempt] = append(attempts[e.Attempt], e.Token)
	}

	for _, e := range h.Events {
		switch {
		case e.Kind == Release, e.Kind == Transfer, e.breaks():
			note(e.Token, e.invoked)
		case e.Kind == Withdraw:
			for _, t := range attempts[e.Attempt] {
				note(t, e.invoked)
			}
		}
	}

	var errs []error
	for _, e := range h.Events {
		if e.Kind != Renew && e.Kind != Reclaim || e.Outcome != NotHeld {
			continue
		}
		held := deadlines[e.Token]
		ended, hasEnded := endedAt[e.Token]
		if held != nil && e.Return.Before(held.Deadline) && (!hasEnded || ended > e.returned) {
			errs = append(errs, violation(LostEarly, "a lease was lost before its holder's deadline", held, e))
		}
	}
	return errors.Join(errs...)
}

// deadlines returns the hold with the latest deadline for each token.
func (h History) deadlines() map[tokens.Token]*Hold {
	deadlines := map[tokens.Token]*Hold{}
	for _, b := range h.Holds {
		if o := deadlines[b.Token]; o == nil || o.Deadline.Before(b.Deadline) {
			deadlines[b.Token] = b
		}
	}
	return deadlines
}

// expired reports whether the holder's deadline for t had passed. A token without a hold is
// expired.
func expired(deadlines map[tokens.Token]*Hold, t tokens.Token, at clock.Instant) bool {
	b := deadlines[t]
	return b == nil || !at.Before(b.Deadline)
}
