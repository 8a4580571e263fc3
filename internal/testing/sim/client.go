package sim

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// client is a simulated lease client. It drives one holder.Holder per attempt.
type client struct {
	process
	s        *Sim
	id       int
	name     string
	rng      *rand.Rand
	skew     skewedClock
	session  leases.ID
	node     int  // preferred node
	delegate int  // the same for the delegated name, which has its own session
	pinned   bool // never switches to another node
	attempts [names]*attempt
}

// attempt is one acquire and the lease that results from it.
type attempt struct {
	c       *client
	name    int
	id      leases.ID
	ttl     time.Duration
	wait    bool
	holder  holder.Holder
	proof   leases.Proof
	ended   bool // released, transferred or withdrawn, or the client has died
	broken  bool // an operator tried to break the lease, so it may be rejected
	issued  bool // listed in Sim.issued
	timerID int  // identifies the current renewal timer
	tries   int
}

// kind is the type of a request.
type kind uint8

const (
	acquire kind = iota
	renew
	reclaim
	release
	withdraw
	transfer
	grantDomain // from a node
	reserve     // from a node
)

var kinds = [...]string{"acquire", "renew", "reclaim", "release", "withdraw", "transfer"}

// request is an immutable message from a client or a delegate to a node.
type request struct {
	kind    kind
	a       *attempt       // nil for a delegate
	respond func(response) // nil for a client
	name    int
	session leases.ID
	attempt leases.ID
	token   tokens.Token
	proof   leases.Proof
	ttl     time.Duration
	wait    bool
	epoch   uint32
	sent    clock.Instant // on the client's clock
}

type response struct {
	grant leases.Grant
	block table.Block
	err   error
}

func (c *client) clock() clock.Instant { return c.skew.at(c.s.now) }

func (c *client) after(d time.Duration, do func()) { c.s.after(d, &c.process, driver, do) }

// timeout returns how long to wait for a response before trying another node.
func (a *attempt) timeout() time.Duration { return min(a.ttl/6, a.c.s.lease/3) }

// send sends a request to the preferred node or, occasionally, a random one.
func (a *attempt) send(k kind, epoch uint32) {
	c := a.c
	r := &request{
		kind: k, a: a, name: a.name, session: c.session, attempt: a.id, token: a.holder.Token(), ttl: a.ttl,
		wait:  a.wait,
		proof: a.proof, epoch: epoch, sent: c.clock(),
	}

	to := *c.preferred(a.name)
	if c.chance(c.s.p.Misroute) {
		to = c.rng.IntN(len(c.s.nodes))
	}

	c.s.deliver(r, to, c.latency())
	copies := c.s.p.Duplicate
	late := c.s.p.LateBy
	if k == reclaim { // delayed reclaims are the most dangerous (S13, S14)
		copies = 10 * copies
		late = 4 * late
	}
	if c.chance(copies) { // duplicate the request, with a random delay and destination
		c.s.deliver(r, c.rng.IntN(len(c.s.nodes)), time.Duration(c.rng.Int64N(int64(late))))
	}
	if c.s.tracing {
		c.s.trace("%s sends to %s: %s %s %s", c.name, c.s.nodes[to].name, kinds[k], leaseNames[a.name], show(r.token))
	}
}

func (c *client) chance(p float64) bool { return p > 0 && c.rng.Float64() < p }

// latency returns a random delay for a message between the client and a node.
func (c *client) latency() time.Duration {
	if c.chance(c.s.p.LateMessage) {
		return time.Duration(c.rng.Int64N(int64(c.s.p.LateBy)))
	}
	return latency(c.rng)
}

// deliver passes r to a node after d, unless the network drops it.
func (s *Sim) deliver(r *request, to int, d time.Duration) {
	n := s.nodes[to]
	c := r.a.c
	if c.chance(s.p.Lose) {
		return
	}
	s.after(d, &n.process, driver, func() {
		if n.up && s.clientCut[c.id][to] <= s.now {
			n.handle(r)
		}
	})
}

func (n *node) handle(r *request) {
	if r.name == delegated {
		n.handleDelegated(r)
	} else {
		n.handleReplicated(r)
	}
}

// handleReplicated routes r to the lessor that has authority, if any.
func (n *node) handleReplicated(r *request) {
	if left, _ := n.window(); left > 0 && n.lessor != nil && n.lessor.open() {
		n.lessor.handle(r)
		return
	}
	if n.fallback.cfg.Epoch != 0 {
		n.fallback.handle(r)
		return
	}
	n.reply(r, response{err: errNoWindow})
}

// reply sends a response, which the network may drop or duplicate.
func (n *node) reply(r *request, a response) {
	if a.grant.Token != 0 {
		a.grant.Proof = n.root.ProofKey.Signer().Sign(leases.Ref{Name: leaseNames[r.name], Token: a.grant.Token})
	}
	if r.respond != nil {
		r.respond(a)
		return
	}

	s := n.s
	c := r.a.c
	s.checkRejection(n, r, a)
	if c.chance(s.p.Lose) || s.responsesCut[n.id][c.id] > s.now {
		return
	}

	c.after(c.latency(), func() {
		if a.err == nil && !c.pinned {
			*c.preferred(r.name) = n.id
		}
		r.a.receive(r, a)
		if c.chance(s.p.Duplicate) {
			c.after(time.Duration(c.rng.Int64N(int64(s.p.LateBy))), func() { r.a.receive(r, a) })
		}
	})
}

// preferred returns the node that gets the requests for a name.
func (c *client) preferred(name int) *int {
	if name == delegated && !c.pinned {
		return &c.delegate
	}
	return &c.node
}

// switchNode picks a random preferred node.
func (a *attempt) switchNode() {
	if c := a.c; !c.pinned {
		*c.preferred(a.name) = c.rng.IntN(len(c.s.nodes))
	}
}

func (a *attempt) receive(r *request, resp response) {
	now := a.c.clock()
	if a.c.s.tracing {
		a.c.s.trace("%s receives: %s %s %s: %v %v", a.c.name, kinds[r.kind], leaseNames[a.name], show(r.token),
			show(resp.grant.Token), resp.err)
	}

	switch r.kind {
	case acquire:
		a.acquired(resp, now)
	case renew, reclaim:
		a.renewed(r, resp, now)
	default:
		if resp.err != nil && !errors.Is(resp.err, leases.ErrNotHeld) && a.tries < 3 {
			a.tries++
			a.switchNode()
			a.c.after(a.timeout(), func() { a.send(r.kind, 0) }) // retry
		}
	}
}

// begin starts a new attempt.
func (c *client) begin(name int, ttl time.Duration, wait bool) {
	a := &attempt{c: c, name: name, id: nonce(c.rng), ttl: ttl, wait: wait}
	a.holder = holder.New(leaseNames[name], ttl, c.s.rules)
	c.attempts[name] = a
	a.sendAcquire()
}

// sendAcquire sends the acquire request and retries it on timeout.
func (a *attempt) sendAcquire() {
	c := a.c
	if a.holder.Attempted(c.clock()) != holder.Send {
		return
	}

	a.send(acquire, 0)
	a.tries++
	tries := a.tries
	c.after(3*a.timeout(), func() {
		if a.tries == tries && a.holder.Stage() == holder.Waiting && !a.ended {
			a.switchNode()
			a.sendAcquire()
		}
	})
}

func (a *attempt) acquired(resp response, now clock.Instant) {
	switch {
	case resp.err == nil:
		a.perform(a.holder.Granted(resp.grant, now), 0)
		if a.holder.Token() == resp.grant.Token {
			a.proof = resp.grant.Proof
		}
		if a.holder.Stage() == holder.Held {
			a.renewAt(a.holder.SentAt().Add(a.ttl / 3))
		}
	case a.holder.Stage() != holder.Waiting || a.ended:
	case errors.Is(resp.err, leases.ErrHeld) && !a.wait, errors.Is(resp.err, leases.ErrNotHeld):
		a.holder.Abandon(resp.err)
	default:
		a.switchNode()
		tries := a.tries
		a.c.after(a.timeout()/2, func() {
			if a.tries == tries && !a.ended {
				a.sendAcquire()
			}
		})
	}
}

// renewed handles the response to a renewal or reclaim.
func (a *attempt) renewed(r *request, resp response, now clock.Instant) {
	h := &a.holder
	var grace *leases.GraceError
	switch {
	case resp.err == nil:
		v := h.Renewed(r.sent, now)
		a.perform(v, 0)
		if v == holder.Extend {
			a.renewAt(r.sent.Add(a.ttl / 3))
		}
		return
	case errors.Is(resp.err, leases.ErrNotHeld):
		a.perform(h.Rejected(resp.err, now), 0)
		return
	case errors.As(resp.err, &grace) && (r.kind == renew || grace.Epoch > r.epoch):
		v := h.Reclaim(grace.Epoch, now)
		a.perform(v, grace.Epoch)
		if v == holder.SendReclaim {
			a.renewAt(now.Add(a.timeout()))
		}
		return
	}

	h.RenewFailed(resp.err)
	if h.Stage() == holder.Held || h.Stage() == holder.Confirming {
		a.switchNode()
		a.renewAt(now.Add(a.timeout() / 2))
	}
}

// perform executes the action that the holder returned.
func (a *attempt) perform(v holder.Action, epoch uint32) {
	s := a.c.s
	switch v {
	case holder.Send:
		a.renew()
	case holder.SendReclaim:
		a.send(reclaim, epoch)
	case holder.Extend:
		s.checkHold(a)
	case holder.End:
		if s.tracing {
			s.trace("%s has lost %s %s: %v", a.c.name, leaseNames[a.name], show(a.holder.Token()), a.holder.Err())
		}
		if a.holder.NeedsRelease() && a.holder.Release(a.c.clock()) {
			a.send(release, 0)
		}
	}
}

// renewAt schedules the next renewal, replacing any earlier timer.
func (a *attempt) renewAt(at clock.Instant) {
	c := a.c
	a.timerID++
	timerID := a.timerID
	c.s.at(c.skew.when(at), &c.process, driver, func() {
		if a.timerID == timerID && !a.ended {
			a.renew()
		}
	})
}

// renew sends a renewal if the holder allows it, and retries on timeout.
func (a *attempt) renew() {
	v := a.holder.Renew(a.c.clock())
	if v == holder.End {
		a.perform(v, 0)
	}
	if v != holder.Send {
		return
	}

	a.send(renew, 0)
	c := a.c
	a.timerID++
	timerID := a.timerID
	c.after(a.timeout(), func() {
		if a.timerID == timerID && !a.ended {
			a.switchNode()
			a.renew()
		}
	})
}

// relinquish releases or transfers the lease.
func (a *attempt) relinquish(k kind) {
	if !a.holder.Release(a.c.clock()) {
		return
	}
	a.ended = true
	a.tries = 0
	a.send(k, 0)
}

func (a *attempt) withdraw() {
	if !a.holder.Withdraw(errWithdrawn) {
		return
	}
	a.ended = true
	a.tries = 0
	a.send(withdraw, 0)
}

var errWithdrawn = errors.New("withdrawn")

// restart drops the client's state and gives it a new session.
func (c *client) restart() {
	c.generation++
	for i, a := range c.attempts {
		if a != nil {
			a.ended = true
			a.holder.Abandon(errWithdrawn)
			c.attempts[i] = nil
		}
	}
	c.session = nonce(c.rng)
}

// valid reports whether the client currently considers its lease valid.
func (a *attempt) valid() bool {
	return a.holder.Stage() == holder.Held && a.c.clock() < a.holder.Deadline()
}
