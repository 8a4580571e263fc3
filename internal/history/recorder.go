package history

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Recorder records a history. It is safe for concurrent use.
type Recorder struct {
	clock clock.Clock

	mu     sync.Mutex // guards the fields below, including each event and hold
	order  int        // position of the last invocation or return
	epoch  uint32
	events []*Event
	holds  []*ActiveHold
}

// NewRecorder returns a recorder that takes all times from c.
func NewRecorder(c clock.Clock) *Recorder { return &Recorder{clock: c} }

// Begin records that a client is about to send a request. The returned function records the
// response. Its token is used only for a granted Acquire.
func (r *Recorder) Begin(e Event) func(o Outcome, t tokens.Token, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.order++
	e.invoked = r.order
	e.returned = 0
	e.Invoke = r.clock.Now()
	e.Return = e.Invoke
	e.Outcome = Unknown
	r.events = append(r.events, &e)
	return func(o Outcome, t tokens.Token, err error) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.order++
		e.returned = r.order
		e.Return = r.clock.Now()
		e.Outcome = o
		e.Err = err
		if e.Kind == Acquire && o == Done {
			e.Token = t
		}
	}
}

// Epoch records the start of an epoch, which may not appear in any request or response yet.
func (r *Recorder) Epoch(e uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.epoch = max(r.epoch, e)
}

// Break calls do, records it as an operator's Break and returns its error.
func (r *Recorder) Break(name string, t tokens.Token, now bool, do func() error) error {
	end := r.Begin(Event{Kind: Break, Client: "operator", Name: name, Token: t, Now: now})
	err := do()
	end(OutcomeOf(err), 0, err)
	return err
}

// ActiveHold is a Hold that lasts until End is called.
type ActiveHold struct {
	r        *Recorder
	hold     Hold
	deadline func() clock.Instant
	ended    bool
}

// BeginHold records that a client now considers a lease valid. deadline returns the client's
// deadline on the recorder's clock. It is called when the hold ends and must not call the recorder.
func (r *Recorder) BeginHold(client, name string, t tokens.Token, deadline func() clock.Instant) *ActiveHold {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := &ActiveHold{r: r, hold: Hold{Client: client, Name: name, Token: t, From: r.clock.Now()}, deadline: deadline}
	r.holds = append(r.holds, h)
	return h
}

// End ends the hold. Call it before sending the release. Further calls do nothing.
func (h *ActiveHold) End() {
	deadline := h.deadline()
	h.r.mu.Lock()
	defer h.r.mu.Unlock()
	if !h.ended {
		h.ended = true
		h.hold.Deadline = deadline
		h.hold.Until = min(deadline, h.r.clock.Now())
	}
}

// History returns a copy of the record so far. Pending requests have unknown outcomes, and active
// holds last until their deadlines.
func (r *Recorder) History() History {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := History{Epoch: r.epoch, Events: slices.Clone(r.events)}
	for i, e := range h.Events {
		h.Events[i] = new(*e)
	}

	for _, b := range r.holds {
		held := b.hold
		if !b.ended {
			held.Deadline = b.deadline()
			held.Until = held.Deadline
		}
		h.Holds = append(h.Holds, &held)
	}
	return h
}

// Backend wraps b to record a client's requests. A leases.Ended event counts as a rejected renewal.
func (r *Recorder) Backend(client string, b leases.Backend) leases.Backend {
	return &backend{r: r, client: client, Backend: b}
}

type backend struct {
	leases.Backend
	r      *Recorder
	client string
}

func (b *backend) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s := &session{backend: b, id: id}
	inner, err := b.Backend.Open(ctx, id, domain, func(e leases.Event) {
		if x, ok := e.(leases.Ended); ok {
			s.begin(Event{Kind: Renew, Name: x.Ref.Name, Token: x.Ref.Token})(NotHeld, 0, x.Err)
		}
		on(e)
	})
	if err != nil {
		return nil, err
	}

	s.Session = inner
	return s, nil
}

type session struct {
	leases.Session
	backend *backend
	id      leases.ID
}

func (s *session) begin(e Event) func(Outcome, tokens.Token, error) {
	e.Client = s.backend.client
	e.Session = s.id
	return s.backend.r.Begin(e)
}

func (s *session) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	end := s.begin(Event{Kind: Acquire, Name: c.Name, Attempt: c.Attempt, TTL: c.TTL})
	g, err := s.Session.Acquire(ctx, c)
	end(OutcomeOf(err), g.Token, err)
	return g, err
}

func (s *session) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	end := s.begin(Event{Kind: Withdraw, Name: name, Attempt: attempt})
	err := s.Session.Withdraw(ctx, name, attempt)
	end(OutcomeOf(err), 0, err)
	return err
}

func (s *session) Renew(ctx context.Context, held []leases.Ref) ([]error, error) {
	ends := make([]func(Outcome, tokens.Token, error), len(held))
	for i, h := range held {
		ends[i] = s.begin(Event{Kind: Renew, Name: h.Name, Token: h.Token})
	}

	results, err := s.Session.Renew(ctx, held)
	for i, end := range ends {
		each := err
		if err == nil {
			each = results[i]
		}
		end(OutcomeOf(each), 0, each)
	}
	return results, err
}

func (s *session) Reclaim(ctx context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	ends := make([]func(Outcome, tokens.Token, error), len(held))
	for i, h := range held {
		ends[i] = s.begin(Event{Kind: Reclaim, Name: h.Name, Token: h.Token, Epoch: epoch})
	}

	results, err := s.Session.Reclaim(ctx, epoch, held)
	for i, end := range ends {
		each := err
		if err == nil {
			each = results[i]
		}
		end(reclaimOutcome(each), 0, each)
	}
	return results, err
}

// reclaimOutcome is OutcomeOf for a reclaim, where only ErrGrace proves that there was no effect.
func reclaimOutcome(err error) Outcome {
	o := OutcomeOf(err)
	if o == NoEffect && !errors.Is(err, leases.ErrGrace) {
		return Unknown
	}
	return o
}

func (s *session) Release(ctx context.Context, h leases.Ref) error {
	end := s.begin(Event{Kind: Release, Name: h.Name, Token: h.Token})
	err := s.Session.Release(ctx, h)
	end(OutcomeOf(err), 0, err)
	return err
}

func (s *session) Transfer(ctx context.Context, h leases.Ref, to leases.ID) (bool, error) {
	end := s.begin(Event{Kind: Transfer, Name: h.Name, Token: h.Token, Attempt: to})
	passed, err := s.Session.Transfer(ctx, h, to)
	end(OutcomeOf(err), 0, err)
	return passed, err
}

// OutcomeOf maps an error from a leases.Session to an outcome.
func OutcomeOf(err error) Outcome {
	is := func(target error) bool { return errors.Is(err, target) }
	switch {
	case err == nil:
		return Done
	case is(leases.ErrUnknownOutcome):
		return Unknown
	case is(leases.ErrHeld):
		return Held
	case is(leases.ErrNotHeld):
		return NotHeld
	case is(leases.ErrUnavailable), is(leases.ErrNotLeader), is(leases.ErrNoQuorum), is(leases.ErrExhausted),
		is(leases.ErrGrace), is(leases.ErrInvalid), is(leases.ErrWrongCluster):
		return NoEffect
	}
	return Unknown
}
