package fallback

import (
	"errors"
	"slices"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// clientStep makes a random client send a request that the protocol allows (section 3).
func (s *simulation) clientStep() {
	c, name := pick(s, s.clients), pick(s, s.names)
	if n := pick(s, s.names); c.holds[name] == nil || c.holds[name].token == 0 { // prefer names that the client holds
		name = n
	}
	h := c.holds[name]
	if h != nil && h.token != 0 && s.now >= h.deadline {
		h.holding.End()
		delete(c.holds, name)
		h = nil
	}
	switch {
	case h == nil:
		h = &simHold{attempt: s.id(), first: s.now}
		c.holds[name] = h
		s.send(c, h, history.Acquire,
			table.Op{Kind: table.KindAcquire, Name: name, Session: c.session, Attempt: h.attempt, TTL: simTTL})
	case h.token == 0 && s.now < h.first.Add(simTTL) && !s.chance(6): // retry
		s.send(c, h, history.Acquire,
			table.Op{Kind: table.KindAcquire, Name: name, Session: c.session, Attempt: h.attempt, TTL: simTTL})
	case h.token == 0:
		delete(c.holds, name)
		s.withdrawn[h.attempt] = true
		s.send(c, h, history.Withdraw,
			table.Op{Kind: table.KindWithdraw, Name: name, Session: c.session, Attempt: h.attempt})
	case s.chance(20):
		s.stopHolding(c, name)
		if successor, hh := s.successor(c, name); successor != nil && s.chance(2) {
			// The successor may have abandoned its attempt by the time of the grant.
			s.rec.Begin(history.Event{
				Kind: history.Acquire, Client: successor.name, Session: successor.session, Name: name,
				Attempt: hh.attempt, TTL: simTTL,
			})
			s.send(c, h, history.Transfer, table.Op{
				Kind: table.KindTransfer, Name: name, Session: c.session, Token: h.token, Successor: successor.session,
				Attempt: hh.attempt, TTL: simTTL,
			})
			return
		}
		s.send(c, h, history.Release, table.Op{Kind: table.KindRelease, Name: name, Session: c.session, Token: h.token})
	case h.epoch != 0 && !s.chance(4):
		s.send(c, h, history.Renew, table.Op{
			Kind: table.KindReclaim, Epoch: h.epoch, Name: name, Session: c.session, Token: h.token, TTL: simTTL,
		})
	default:
		s.send(c, h, history.Renew, table.Op{Kind: table.KindRenew, Name: name, Session: c.session, Token: h.token})
	}
}

// stopHolding ends a client's use of a lease before it releases or transfers it.
func (s *simulation) stopHolding(c *simClient, name string) {
	h := c.holds[name]
	h.holding.End()
	s.released[h.token] = true
	delete(c.holds, name)
}

// successor returns another client that is acquiring the name.
func (s *simulation) successor(holder *simClient, name string) (*simClient, *simHold) {
	for _, c := range s.clients {
		if h := c.holds[name]; c != holder && h != nil && h.token == 0 {
			return c, h
		}
	}
	return nil, nil
}

func (s *simulation) send(c *simClient, h *simHold, kind history.Kind, op table.Op) {
	r := &simRequest{c: c, op: op, hold: h, sent: s.now, received: new(bool)}
	r.end = s.rec.Begin(history.Event{
		Kind: kind, Client: c.name, Session: c.session, Name: op.Name, Attempt: op.Attempt, Token: op.Token,
		TTL: op.TTL,
	})
	s.route(r)
	s.requests = append(s.requests, r)
	if op.Kind != table.KindAcquire && s.chance(6) {
		r.copied = true
		copied := *r
		s.route(&copied)
		s.requests = append(s.requests, &copied)
	}
}

// route picks the request's destination, usually a serving node.
func (s *simulation) route(r *simRequest) {
	r.node = pick(s, s.nodes)
	if n := pick(s, s.nodes); !r.node.serves {
		r.node = n
	}
	if s.mode == "raft" != s.chance(20) {
		r.node = nil
	}
}

// requestStep delivers or drops one request or response.
func (s *simulation) requestStep() {
	waiting := slices.DeleteFunc(slices.Clone(s.requests), func(r *simRequest) bool {
		return r.delivered && !r.completed
	})
	if len(waiting) == 0 {
		return
	}
	r := waiting[s.draw(min(len(waiting), 1+s.draw(len(waiting))))] // prefer older requests
	switch {
	case s.chance(25):
		s.drop(r)
	case r.completed:
		s.drop(r)
		s.receive(r)
	case r.node == nil:
		r.delivered = true
		s.callRaft(r)
	default:
		r.delivered = true
		k := s.shards.Of(r.op.Name)
		r.node.shards[k].Propose(r.op, func(result table.Result, err error) {
			if r.completed {
				s.violate("two responses to %v", r.op.Kind)
			}
			r.completed, r.result, r.err = true, result, err
		})
	}
}

func (s *simulation) drop(r *simRequest) {
	s.requests = slices.DeleteFunc(s.requests, func(o *simRequest) bool { return o == r })
}

// callRaft handles a request as the Raft group would.
func (s *simulation) callRaft(r *simRequest) {
	r.completed = true
	if s.mode != "raft" {
		r.err = leases.ErrUnavailable
		return
	}
	for name, at := range s.deadlines {
		if l, held := s.raft.Get(name); held && s.now >= at {
			s.raft.Apply(table.Op{Kind: table.KindExpire, Epoch: s.raft.Epoch(), Name: name, Token: l.Token})
		}
	}
	op := r.op
	op.Epoch = s.raft.Epoch()
	l, held := s.raft.Get(op.Name)
	switch op.Kind {
	case table.KindReclaim:
		r.err = leases.ErrUnavailable
	case table.KindRenew:
		if r.result.Outcome = table.Absent; held && l.Token == op.Token && l.Session == op.Session {
			r.result = table.Result{Outcome: table.Renewed, Lease: l}
			s.deadlines[op.Name] = s.now.Add(simTTL)
		}
	default:
		r.result = s.raft.Apply(op)
		if r.result.Outcome == table.Granted || r.result.Outcome == table.Transferred {
			s.deadlines[op.Name] = s.now.Add(simTTL)
			s.checkToken(r.result.Lease)
		}
	}
}

// receive delivers a response to its client.
func (s *simulation) receive(r *simRequest) {
	if *r.received {
		return
	}
	*r.received = true
	c, name := r.c, r.op.Name
	mine := c.holds[name] == r.hold
	alive := mine && r.hold.token != 0 && s.now < r.hold.deadline
	outcome := s.outcome(r)
	var token tokens.Token
	if r.op.Kind == table.KindAcquire && outcome == history.Done {
		token = r.result.Lease.Token
		s.recordGrant(r.result.Lease)
	}
	r.end(outcome, token, r.err)
	s.counts[r.op.Kind.String()+" "+outcome.String()]++
	var grace *leases.GraceError
	switch {
	case errors.As(r.err, &grace):
		if alive {
			r.hold.epoch = grace.Epoch
		}
	case r.op.Kind == table.KindAcquire && mine && r.hold.token == 0:
		if outcome == history.Held {
			delete(c.holds, name)
		}
		if outcome == history.Done && s.now < r.hold.first.Add(simTTL) {
			h := r.hold
			h.token, h.deadline = token, h.first.Add(simTTL)
			h.holding = s.rec.BeginHold(c.name, name, token, func() clock.Instant { return h.deadline })
		}
	case r.op.Kind == table.KindRenew || r.op.Kind == table.KindReclaim:
		switch {
		case !alive:
		case outcome == history.NotHeld:
			s.violate("%s lost %s (%v) before its deadline: %v %v", c.name, name, r.hold.token, r.op.Kind,
				r.result.Outcome)
		case outcome == history.Done:
			r.hold.deadline = max(r.hold.deadline, r.sent.Add(simTTL))
			if r.op.Kind == table.KindReclaim {
				r.hold.epoch = 0
			}
		}
	}
}

// recordGrant checks that no token is granted for two names.
func (s *simulation) recordGrant(l *leases.Lease) {
	if name, ok := s.granted[l.Token]; ok && name != l.Name {
		s.violate("token %v was granted for %s and for %s", l.Token, name, l.Name)
	}
	s.granted[l.Token] = l.Name
}

// outcome converts a response to the outcome that a client would see.
func (s *simulation) outcome(r *simRequest) history.Outcome {
	switch {
	case errors.Is(r.err, leases.ErrGrace):
		switch r.op.Kind {
		case table.KindRelease, table.KindWithdraw, table.KindTransfer:
			return history.Unknown // an earlier reclaim may still restore the lease
		}
		return history.NoEffect
	case r.copied && r.op.Kind != table.KindRenew && r.op.Kind != table.KindReclaim: // the duplicate may take effect
		return history.Unknown
	case r.err != nil:
		return history.OutcomeOf(r.err)
	}
	switch r.result.Outcome {
	case table.Granted, table.Repeated, table.Freed, table.Transferred, table.Renewed, table.Reclaimed:
		return history.Done
	case table.Absent, table.Closed:
		if r.op.Kind == table.KindWithdraw {
			return history.Done
		}
		return history.NotHeld
	case table.Rejected:
		if r.op.Kind == table.KindAcquire {
			if s.released[r.result.Lease.Token] { // a delayed reclaim restored a released lease (V10)
				return history.NoEffect
			}
			return history.Held
		}
		return history.NotHeld
	}
	s.violate("%v had unexpected outcome %v", r.op.Kind, r.result.Outcome)
	return history.Unknown
}
