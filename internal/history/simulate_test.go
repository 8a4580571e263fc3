package history

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// simulation generates valid histories. It runs a correct lease service behind a network that
// loses, delays and reorders messages. Occasional takeovers drop all leases until they are
// reclaimed.
type simulation struct {
	rand      *rand.Rand
	clock     manualClock
	rec       *Recorder
	names     []simName
	inFlight  []*flight
	delivered int // messages delivered out of 20
	last      tokens.Token
	ids       uint64

	epoch    uint32
	fallback bool
	graceEnd clock.Instant // end of the grace period in fallback mode
}

type simName struct {
	name    string
	clients []*simClient

	// The current lease, with the server's deadline.
	holder   *simClient
	attempt  leases.ID
	token    tokens.Token
	before   tokens.Token // the previous lease
	deadline clock.Instant
	broken   bool
	closed   bool // granted in this epoch, so reclaims fail
}

// simClient repeatedly acquires one name.
type simClient struct {
	name       string
	session    leases.ID
	attempt    leases.ID
	sent       clock.Instant // first send of the attempt
	token      tokens.Token
	deadline   clock.Instant
	holding    *ActiveHold
	stopping   bool   // a renewal was rejected; the client stops and releases
	continuing bool   // a renewal was rejected; the client continues until its deadline
	epoch      uint32 // epoch in which to reclaim the lease
}

// flight is a request or response in transit.
type flight struct {
	c        *simClient // nil for an operator's request
	name     *simName
	event    Event
	sent     clock.Instant
	end      func(Outcome, tokens.Token, error)
	applied  bool
	timedOut bool // the client has already seen a timeout
	outcome  Outcome
	token    tokens.Token
	epoch    uint32 // epoch in which to reclaim the lease
}

const simTTL = 10 * time.Second

// simulate runs the given number of steps over the given number of names.
func simulate(seed uint64, steps, names int) History {
	s := &simulation{
		rand: rand.New(rand.NewPCG(seed, 0)), names: make([]simName, names), epoch: 1, last: tokens.New(1, 0),
	}
	s.delivered = 12 + s.rand.IntN(9)
	s.rec = NewRecorder(&s.clock)
	for i := range s.names {
		s.names[i].name = fmt.Sprintf("n%d", i)
		for range 2 + s.rand.IntN(4) {
			s.names[i].clients = append(s.names[i].clients,
				&simClient{name: fmt.Sprintf("c%d", s.ids), session: s.id()})
		}
	}
	for range steps {
		s.clock.now = s.clock.now.Add(time.Duration(s.rand.Int64N(int64(simTTL) / 20 / int64(names))))
		s.maybeSwitchMode()
		if len(s.inFlight) < 3*names && s.rand.IntN(2) == 0 {
			s.send(&s.names[s.rand.IntN(names)])
		} else if len(s.inFlight) > 0 {
			s.move(s.rand.IntN(len(s.inFlight)))
		}
	}
	return s.rec.History()
}

// maybeSwitchMode occasionally simulates a takeover or a failback.
func (s *simulation) maybeSwitchMode() {
	switch n := s.rand.IntN(40 * len(s.names)); {
	case !s.fallback && n == 0:
		for i := range s.names {
			s.names[i].holder = nil
		}
		s.fallback, s.graceEnd = true, s.clock.now.Add(simTTL)
	case s.fallback && n <= 1 && !s.grace():
		for i := range s.names {
			s.names[i].deadline = s.clock.now.Add(simTTL)
		}
		s.fallback = false
	default:
		return
	}
	s.epoch++
	s.rec.Epoch(s.epoch)
	s.last = tokens.New(s.epoch, 0)
	for i := range s.names {
		s.names[i].closed = false
	}
}

// grace reports whether a grace period is in effect.
func (s *simulation) grace() bool { return s.fallback && s.clock.now.Before(s.graceEnd) }

func (s *simulation) id() leases.ID {
	s.ids++
	var id leases.ID
	binary.BigEndian.PutUint64(id[:], s.ids)
	return id
}

// send starts a random valid request for n.
func (s *simulation) send(n *simName) {
	if n.token != 0 && s.rand.IntN(12) == 0 {
		s.sendBreak(n)
		return
	}
	c := n.clients[s.rand.IntN(len(n.clients))]
	for _, other := range n.clients {
		if other.holding != nil && s.rand.IntN(2) == 0 { // favor the holder
			c = other
		}
	}
	e := Event{Client: c.name, Session: c.session, Name: n.name}
	held := c.holding != nil && s.clock.now.Before(c.deadline)
	switch {
	case held && !c.stopping && !c.continuing && c.epoch != 0 && s.rand.IntN(4) > 0:
		e.Kind, e.Token, e.Epoch = Reclaim, c.token, c.epoch
		if s.rand.IntN(2) == 0 {
			c.epoch = 0
		}
	case held && !c.stopping && s.rand.IntN(8) > 0:
		e.Kind, e.Token = Renew, c.token
	case held:
		e.Kind, e.Token = Release, c.token
		if s.rand.IntN(2) == 0 {
			e.Kind = Transfer
		}
		c.holding.End()
		c.forget()
	case c.holding != nil: // the lease has expired
		c.holding.End()
		c.forget()
		return
	case c.attempt.IsZero():
		c.attempt, c.sent = s.id(), s.clock.now
		e.Kind, e.Attempt = Acquire, c.attempt
	case s.rand.IntN(2) == 0:
		e.Kind, e.Attempt = Acquire, c.attempt
	default:
		e.Kind, e.Attempt = Withdraw, c.attempt
		c.forget()
	}
	s.enqueue(c, n, e)
}

// sendBreak starts a Break of the current or the previous lease of n.
func (s *simulation) sendBreak(n *simName) {
	e := Event{Kind: Break, Client: "operator", Name: n.name, Token: n.token, Now: s.rand.IntN(3) > 0}
	if n.before != 0 && s.rand.IntN(4) == 0 {
		e.Token = n.before
	}
	s.enqueue(nil, n, e)
}

func (s *simulation) enqueue(c *simClient, n *simName, e Event) {
	s.inFlight = append(s.inFlight, &flight{c: c, name: n, event: e, sent: s.clock.now, end: s.rec.Begin(e)})
}

// forget clears the client's token and attempt, so that it ignores late responses.
func (c *simClient) forget() {
	c.attempt, c.token, c.holding, c.stopping, c.continuing, c.epoch = leases.ID{}, 0, nil, false, false, 0
}

// move advances request i by one step.
func (s *simulation) move(i int) {
	f := s.inFlight[i]
	lost := s.rand.IntN(20) >= s.delivered
	switch {
	case f.applied || f.timedOut && lost:
		s.inFlight = slices.Delete(s.inFlight, i, i+1)
		if !f.timedOut && !lost {
			s.respond(f)
		} else if !f.timedOut && s.rand.IntN(2) == 0 {
			f.end(Unknown, 0, nil)
		}
	case !f.timedOut && lost:
		f.timedOut = true
		f.end(Unknown, 0, nil)
	default:
		f.applied = true
		s.apply(f)
	}
}

// apply executes a request on the server.
func (s *simulation) apply(f *flight) {
	n, e := f.name, f.event
	if n.holder != nil && !s.clock.now.Before(n.deadline) && s.rand.IntN(2) == 0 {
		n.holder = nil
	}
	held := n.holder != nil && n.token == e.Token
	mine := held && n.holder == f.c
	unknown := s.grace() && (n.holder == nil || n.token < e.Token) // the lease may still be reclaimed
	f.outcome = Done
	switch {
	case e.Kind == Reclaim:
		s.reclaim(f)
	case e.Kind == Acquire && s.grace() && n.holder == nil, (e.Kind == Renew || e.Kind == Break) && unknown:
		f.outcome, f.epoch = NoEffect, s.epoch
	case (e.Kind == Release || e.Kind == Transfer) && unknown: // succeeds without effect
	case e.Kind == Acquire && n.holder == nil:
		s.grant(f)
	case e.Kind == Acquire && n.attempt == e.Attempt:
		f.token = n.token
	case e.Kind == Acquire:
		f.outcome = Held
	case e.Kind == Withdraw:
		if n.holder != nil && n.attempt == e.Attempt {
			n.holder = nil
		}
	case e.Kind == Break && !held, e.Kind != Break && !mine, e.Kind == Renew && n.broken:
		f.outcome = NotHeld
	case e.Kind == Renew:
		n.deadline = max(n.deadline, s.clock.now.Add(simTTL))
	case e.Kind == Break && !e.Now:
		n.broken = true
	default: // the lease ends
		n.holder = nil
		if e.Kind == Transfer && !s.grace() {
			s.transfer(n, f.c)
		}
	}
}

func (s *simulation) reclaim(f *flight) {
	n, e := f.name, f.event
	mine := n.holder == f.c && n.token == e.Token
	switch {
	case e.Epoch != s.epoch || n.closed && mine:
		f.outcome, f.epoch = NoEffect, s.epoch
	case n.closed, mine && n.broken, n.holder != nil && n.token > e.Token:
		f.outcome = NotHeld
	default:
		n.holder, n.token, n.attempt, n.broken = f.c, e.Token, leases.ID{}, false
		n.deadline = s.clock.now.Add(simTTL)
	}
}

// grant gives the free name to the sender of f.
func (s *simulation) grant(f *flight) {
	n := f.name
	s.last++
	n.before, n.token = n.token, s.last
	n.holder, n.attempt, n.deadline, n.broken, n.closed = f.c, f.event.Attempt, s.clock.now.Add(simTTL), false, true
	f.applied, f.outcome, f.token = true, Done, s.last
}

// transfer grants the name to another client with a pending acquire, if there is one.
func (s *simulation) transfer(n *simName, from *simClient) {
	for _, f := range s.inFlight {
		if f.name == n && f.event.Kind == Acquire && !f.applied && f.c != from {
			s.grant(f)
			return
		}
	}
}

// respond delivers a response to the client.
func (s *simulation) respond(f *flight) {
	c, e, deadline := f.c, f.event, f.sent.Add(simTTL)
	f.end(f.outcome, f.token, nil)
	if c == nil {
		return
	}
	switch {
	case e.Kind == Acquire && f.outcome == Done && c.attempt == e.Attempt && c.holding == nil:
		if c.deadline = c.sent.Add(simTTL); s.clock.now.Before(c.deadline) {
			c.token = f.token
			c.holding = s.rec.BeginHold(c.name, e.Name, c.token, func() clock.Instant { return c.deadline })
		}
	case e.Kind == Acquire && f.outcome == Held && c.attempt == e.Attempt && c.holding == nil:
		c.forget()
	case (e.Kind == Renew || e.Kind == Reclaim) && c.holding != nil && c.token == e.Token &&
		s.clock.now.Before(c.deadline):
		switch {
		case f.outcome == Done:
			c.deadline = max(c.deadline, deadline)
		case f.outcome == NoEffect:
			c.epoch = f.epoch
		case s.rand.IntN(2) == 0: // otherwise the client uses its remaining time
			c.holding.End()
			c.stopping = true
		default:
			c.continuing = true
		}
	}
}

func TestLegalHistoriesAreAccepted(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h := drawLegal(t)
		if err := h.Check(time.Minute); err != nil {
			t.Fatalf("valid history rejected: %v", err)
		}
	})
}

func drawLegal(t *rapid.T) History {
	return simulate(rapid.Uint64().Draw(t, "seed"), rapid.IntRange(100, 600).Draw(t, "steps"),
		rapid.IntRange(1, 4).Draw(t, "names"))
}

// mutations each add a violation to a valid history, and report whether they found a place for it.
var mutations = map[string]func(History) bool{
	"a duplicate token": func(h History) bool {
		for _, e := range h.grants()[min(1, len(h.grants())):] {
			if first := h.grants()[0]; first.Attempt != e.Attempt {
				e.Token = first.Token
				return true
			}
		}
		return false
	},
	"a decreasing token": func(h History) bool {
		for _, a := range h.grants() {
			for _, b := range h.grants() {
				if a.Name == b.Name && a.returned < b.invoked && a.Token < b.Token {
					a.Token, b.Token = b.Token, a.Token
					return true
				}
			}
		}
		return false
	},
	"an overlap": func(h History) bool {
		for _, a := range h.Holds {
			for _, b := range h.Holds {
				if a.Name == b.Name && a.From < b.From && b.From < b.Until && !h.affectedBy(a.Token, Break) &&
					!h.affectedBy(b.Token, Break) {
					a.Until = b.From + 1
					return true
				}
			}
		}
		return false
	},
	"a lost grant": func(h History) bool {
		for _, b := range h.Holds {
			for _, e := range h.Events {
				if e.Kind == Renew && e.Outcome == Done && e.Token == b.Token && b.From < e.Invoke &&
					e.Return < b.Until && !h.affectedBy(e.Token, Break) {
					e.Outcome = NotHeld
					return true
				}
			}
		}
		return false
	},
	"a renewal after a break": func(h History) bool {
		for _, b := range h.Events {
			for _, e := range h.Events {
				if b.Kind == Break && b.Outcome == Done && e.Kind == Renew && e.Outcome == NotHeld &&
					e.Token == b.Token && b.returned < e.invoked && !h.affectedBy(e.Token, Reclaim) {
					e.Outcome = Done
					return true
				}
			}
		}
		return false
	},
	"a plain break that ends the lease": func(h History) bool {
		for _, e := range h.Events {
			if e.Kind == Break && e.Now && e.Outcome == Done && h.regrantedEarly(e.Token) &&
				!h.affectedBy(e.Token, Release, Transfer) {
				for _, other := range h.Events {
					if other.Token == e.Token {
						other.Now = false
					}
				}
				return true
			}
		}
		return false
	},
	"a lost reclaim": func(h History) bool {
		for _, b := range h.Holds {
			for _, e := range h.Events {
				if e.Kind == Reclaim && e.Outcome == Done && e.Token == b.Token && e.Return < b.Until &&
					!h.affectedBy(e.Token, Break) {
					e.Outcome = NotHeld
					return true
				}
			}
		}
		return false
	},
	"a forged reclaim": func(h History) bool {
		for _, e := range h.Events {
			for _, other := range h.Events {
				if e.Kind == Reclaim && e.Outcome == Done && other.Kind != Break && other.Session != e.Session {
					e.Client, e.Session = other.Client, other.Session
					return true
				}
			}
		}
		return false
	},
	"a reclaim after a newer grant": func(h History) bool {
		for e, g := range h.superseded(h.Events) {
			for _, first := range h.grants() {
				if e.Kind == Acquire && e.Outcome == Held && e.Name == first.Name && e.Session == first.Session &&
					first.Token < g.Token && !h.affectedBy(first.Token, Break) {
					*e = Event{
						Kind: Reclaim, Client: e.Client, Session: e.Session, Name: e.Name, Token: first.Token,
						Epoch: tokens.MaxEpoch, Outcome: Done,
						Invoke: e.Invoke, Return: e.Return, invoked: e.invoked, returned: e.returned,
					}
					return true
				}
			}
		}
		return false
	},
	"a transfer without effect": func(h History) bool {
		for _, e := range h.Events {
			if e.Kind == Transfer && e.Outcome == Done && h.regrantedEarly(e.Token) &&
				!h.affectedBy(e.Token, Break, Release) {
				e.Outcome = NoEffect
				return true
			}
		}
		return false
	},
}

// affectedBy reports whether a request of one of the kinds may have taken effect on token t.
func (h History) affectedBy(t tokens.Token, kinds ...Kind) bool {
	return slices.ContainsFunc(h.Events, func(e *Event) bool {
		return e.Token == t && slices.Contains(kinds, e.Kind) && (e.Outcome == Done || e.Outcome == Unknown)
	})
}

// regrantedEarly reports whether the name was certainly granted again before the deadline for t.
func (h History) regrantedEarly(t tokens.Token) bool {
	b := h.deadlines()[t]
	if b == nil {
		return false
	}
	late := map[tokens.Token]bool{} // tokens with a response after the deadline
	for _, e := range h.Events {
		if !e.Return.Before(b.Deadline) {
			late[e.Token] = true
		}
	}
	var next tokens.Token
	for _, e := range h.grants() {
		if e.Name == b.Name && e.Token > t && (next == 0 || e.Token < next) {
			next = e.Token
		}
	}
	return next != 0 && !late[t] && !late[next]
}

// The seeds are fixed because few histories allow some mutations, and random seeds may find none.
func TestMutatedHistoriesAreRejected(t *testing.T) {
	if race.Enabled {
		t.Skip("too slow with the race detector; runs in make test")
	}
	for name, mutate := range mutations {
		t.Run(name, func(t *testing.T) {
			const want, seeds = 40, 2000
			mutated := 0
			for seed := 0; seed < seeds && mutated < want; seed++ {
				h := simulate(uint64(seed), 100+seed*37%500, 1+seed%4)
				if !mutate(h) {
					continue
				}
				mutated++
				if err := h.Check(time.Minute); err == nil {
					t.Fatalf("seed %d: violation not detected", seed)
				}
			}
			if mutated < want {
				t.Errorf("mutated %d of %d histories, want %d", mutated, seeds, want)
			}
		})
	}
}

func TestSimulationCoversAllRequestKinds(t *testing.T) {
	h := simulate(1, 5000, 2)
	unknown := 0
	for _, e := range h.Events {
		if e.Outcome == Unknown {
			unknown++
		}
	}
	if c := h.Counts(); c.Grants < 50 || c.Rejections < 20 || c.Transfers < 10 || c.Breaks < 20 || c.Reclaims < 20 ||
		unknown < 100 || len(h.Holds) < 30 {
		t.Errorf("too little activity: %+v, %d unknown outcomes, %d holds", c, unknown, len(h.Holds))
	}
}

func TestCheckHandlesLargeHistory(t *testing.T) {
	h := simulate(2, 40000, 16)
	if len(h.Events) < 10000 {
		t.Fatalf("%d events, want at least 10,000", len(h.Events))
	}
	start := time.Now()
	if err := h.Check(time.Minute); err != nil {
		t.Error(err)
	}
	t.Logf("%+v in %v", h.Counts(), time.Since(start))
}

func BenchmarkCheck(b *testing.B) {
	h := simulate(2, 40000, 16)
	for b.Loop() {
		if err := h.Check(time.Minute); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(len(h.Events)), "events")
}
