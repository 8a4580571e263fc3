package sim

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// client is a simulated application that acquires leases and keeps renewing them.
//
// The decisions that matter for safety, such as whether a response still counts and when a lease
// ends, are made by the production state machine holder.Holder. This file does what the real client
// library does around it: it sends requests, sets timers, retries, and switches to another node when
// one does not help. The schedule tells it when to acquire and release.
//
// After a takeover, in which other nodes continue without the Raft leader, the cluster may not know a
// lease. Its holder then reclaims it, in the epoch that the takeover began. A withdrawal cancels an
// acquire. Labels such as S13 are counterexamples in docs/design/protocol-rationale.md.
type client struct {
	process

	sim     *Sim
	id      int // index in Sim.clients
	name    string
	rng     *rand.Rand
	skew    skewedClock
	session leases.ID // identifies it as a holder; changes when it restarts

	node         int  // index of the node that gets its requests
	delegateNode int  // the same for the delegated name, which another node may serve
	pinned       bool // a script keeps it on node

	attempts [numNames]*attempt // the latest for each name, or nil
}

// attempt is one acquire, with all its retries, and the lease that results from it.
type attempt struct {
	client *client
	name   int       // index in leaseNames
	id     leases.ID // lets a node recognize a retry
	ttl    time.Duration
	wait   bool // queue if the name is held
	holder holder.Holder
	proof  leases.Proof // from the grant; needed to reclaim the lease
	ended  bool         // released, transferred or withdrawn, or the client has restarted

	// Scheduled events cannot be canceled. Instead, a timer remembers one of these counters, and does
	// nothing if it has changed.
	tries   int // acquires sent; once the attempt has ended, retries of its last request
	timerID int // identifies the current renewal timer

	// For the invariant checks.
	broken bool // an operator tried to break the lease, so it may be rejected
	issued bool // listed in Sim.issued
}

// maxEndRetries limits the retries of a release, transfer or withdrawal. If all fail, the lease
// expires.
const maxEndRetries = 3

// noEpoch is the epoch argument for everything but a reclaim.
const noEpoch = 0

var errWithdrawn = errors.New("withdrawn")

// clock reads the client's own clock.
func (c *client) clock() clock.Instant { return c.skew.at(c.sim.now) }

// after schedules do. A pause of the client postpones the call, and a restart cancels it.
func (c *client) after(delay time.Duration, do func()) { c.sim.after(delay, &c.process, driver, do) }

func (c *client) chance(probability float64) bool { return chance(c.rng, probability) }

func (c *client) randomNode() int { return c.rng.IntN(len(c.sim.nodes)) }

// latency returns a random delay for a message between the client and a node.
func (c *client) latency() time.Duration {
	if c.chance(c.sim.profile.LateMessage) {
		return c.longDelay()
	}
	return latency(c.rng)
}

// longDelay returns a random delay for a message that a fault holds up.
func (c *client) longDelay() time.Duration { return randomDuration(c.rng, c.sim.profile.LateBy) }

// preferredNode returns the field that says which node gets the requests for a name.
func (c *client) preferredNode(name int) *int {
	if name == delegated && !c.pinned {
		return &c.delegateNode
	}
	return &c.node
}

// needsAttempt reports whether the client neither holds name nor is trying to get it.
func (c *client) needsAttempt(name int) bool {
	a := c.attempts[name]
	return a == nil || a.ended || a.holder.Err() != nil
}

// begin starts a new attempt.
func (c *client) begin(name int, ttl time.Duration, wait bool) {
	a := &attempt{client: c, name: name, id: nonce(c.rng), ttl: ttl, wait: wait}
	a.holder = holder.New(leaseNames[name], ttl, c.sim.rules)
	c.attempts[name] = a

	a.sendAcquire()
}

// restart drops the client's state, without releasing its leases, and gives it a new session.
func (c *client) restart() {
	c.generation++

	for name, a := range c.attempts {
		if a != nil {
			a.ended = true
			a.holder.Abandon(errWithdrawn)
			c.attempts[name] = nil
		}
	}

	c.session = nonce(c.rng)
}

// valid reports whether the client considers its lease valid now, by its own clock.
func (a *attempt) valid() bool {
	return a.holder.Stage() == holder.Held && a.client.clock() < a.holder.Deadline()
}

// timeout returns how long to wait for a response before trying another node.
func (a *attempt) timeout() time.Duration { return min(a.ttl/6, a.client.sim.lease/3) }

// renewInterval returns the time from one successful request to the next renewal.
func (a *attempt) renewInterval() time.Duration { return a.ttl / 3 }

// switchNode picks a random node for the next requests. It may be the same one.
func (a *attempt) switchNode() {
	if c := a.client; !c.pinned {
		*c.preferredNode(a.name) = c.randomNode()
	}
}

// send sends a request to the preferred node or, occasionally, a random one.
func (a *attempt) send(kind requestKind, epoch uint32) {
	c := a.client
	s := c.sim
	req := &request{
		kind:    kind,
		sender:  a,
		name:    a.name,
		session: c.session,
		attempt: a.id,
		token:   a.holder.Token(),
		proof:   a.proof,
		ttl:     a.ttl,
		wait:    a.wait,
		epoch:   epoch,
		sent:    c.clock(),
	}

	to := *c.preferredNode(a.name)
	if c.chance(s.profile.Misroute) {
		to = c.randomNode()
	}
	s.deliver(req, to, c.latency())

	// Sometimes a copy reaches any node much later. A stale reclaim is the most dangerous, because it
	// could bring back a lease that has ended, so those get more and later copies (S13, S14).
	probability := s.profile.Duplicate
	maxDelay := s.profile.LateBy
	if kind == reclaim {
		probability *= 10
		maxDelay *= 4
	}
	if c.chance(probability) {
		s.deliver(req, c.randomNode(), randomDuration(c.rng, maxDelay))
	}

	if s.tracing {
		s.trace("%s sends to %s: %s %s %s",
			c.name, s.nodes[to].name, requestNames[kind], leaseNames[a.name], formatToken(req.token))
	}
}

// receive handles a response, which may be late or a duplicate.
func (a *attempt) receive(req *request, resp response) {
	c := a.client
	now := c.clock()
	if c.sim.tracing {
		c.sim.trace("%s receives: %s %s %s: %v %v", c.name, requestNames[req.kind], leaseNames[a.name],
			formatToken(req.token), formatToken(resp.grant.Token), resp.err)
	}

	switch req.kind {
	case acquire:
		a.handleAcquireResponse(resp, now)
	case renew, reclaim:
		a.handleRenewResponse(req, resp, now)
	default:
		a.handleEndResponse(req, resp)
	}
}

// perform executes an action that the holder returned.
func (a *attempt) perform(action holder.Action, epoch uint32) {
	c := a.client
	s := c.sim

	switch action {
	case holder.Send:
		a.renew()
	case holder.SendReclaim:
		a.send(reclaim, epoch)
	case holder.Extend: // the application would now rely on the lease
		s.checkHold(a)
	case holder.End:
		if s.tracing {
			s.trace("%s has lost %s %s: %v", c.name, leaseNames[a.name], formatToken(a.holder.Token()), a.holder.Err())
		}
		if a.holder.NeedsRelease() && a.holder.Release(c.clock()) {
			a.send(release, noEpoch)
		}
	}
}

// sendAcquire sends the acquire if the holder allows it, and retries on timeout.
func (a *attempt) sendAcquire() {
	c := a.client
	if a.holder.Attempted(c.clock()) != holder.Send {
		return
	}

	a.send(acquire, noEpoch)
	a.tries++

	tries := a.tries
	c.after(3*a.timeout(), func() {
		if a.tries == tries && a.awaitsGrant() {
			a.switchNode()
			a.sendAcquire()
		}
	})
}

func (a *attempt) awaitsGrant() bool { return a.holder.Stage() == holder.Waiting && !a.ended }

func (a *attempt) handleAcquireResponse(resp response, now clock.Instant) {
	if resp.err != nil {
		a.handleAcquireError(resp.err)
		return
	}

	a.perform(a.holder.Granted(resp.grant, now), noEpoch)

	// The holder may have ignored the grant, or may need a renewal to confirm it.
	if a.holder.Token() == resp.grant.Token {
		a.proof = resp.grant.Proof
	}
	if a.holder.Stage() == holder.Held {
		a.renewAt(a.holder.SentAt().Add(a.renewInterval()))
	}
}

func (a *attempt) handleAcquireError(err error) {
	if !a.awaitsGrant() {
		return
	}

	refused := errors.Is(err, leases.ErrHeld) && !a.wait
	if refused || errors.Is(err, leases.ErrNotHeld) {
		a.holder.Abandon(err)
		return
	}

	// Any other error may be temporary, or affect only that node.
	a.switchNode()
	tries := a.tries
	a.client.after(a.timeout()/2, func() {
		if a.tries == tries && !a.ended {
			a.sendAcquire()
		}
	})
}

// renewAt schedules the next renewal, replacing any earlier timer.
func (a *attempt) renewAt(at clock.Instant) {
	c := a.client
	a.timerID++
	timerID := a.timerID

	c.sim.at(c.skew.when(at), &c.process, driver, func() {
		if a.timerID == timerID && !a.ended {
			a.renew()
		}
	})
}

// renew sends a renewal if the holder allows it, and retries on timeout.
func (a *attempt) renew() {
	c := a.client

	action := a.holder.Renew(c.clock())
	if action == holder.End {
		a.perform(action, noEpoch)
	}
	if action != holder.Send {
		return
	}

	a.send(renew, noEpoch)

	a.timerID++
	timerID := a.timerID
	c.after(a.timeout(), func() {
		if a.timerID == timerID && !a.ended {
			a.switchNode()
			a.renew()
		}
	})
}

// handleRenewResponse handles the response to a renewal or reclaim.
func (a *attempt) handleRenewResponse(req *request, resp response, now clock.Instant) {
	if resp.err != nil {
		a.handleRenewError(req, resp.err, now)
		return
	}

	action := a.holder.Renewed(req.sent, now)
	a.perform(action, noEpoch)
	if action == holder.Extend {
		a.renewAt(req.sent.Add(a.renewInterval()))
	}
}

func (a *attempt) handleRenewError(req *request, err error, now clock.Instant) {
	if errors.Is(err, leases.ErrNotHeld) {
		a.perform(a.holder.Rejected(err, now), noEpoch)
		return
	}

	// After a takeover, the node may not know the lease, and asks the holder to reclaim it. A reclaim
	// is followed by another only if a later epoch has begun.
	var grace *leases.GraceError
	if errors.As(err, &grace) {
		if req.kind == renew || grace.Epoch > req.epoch {
			a.reclaim(grace.Epoch, now)
			return
		}
	}

	// Any other error leaves the lease valid until its deadline, so try another node.
	a.holder.RenewFailed(err)
	if stage := a.holder.Stage(); stage == holder.Held || stage == holder.Confirming {
		a.switchNode()
		a.renewAt(now.Add(a.timeout() / 2))
	}
}

// reclaim sends a reclaim if the holder allows it. If no response arrives, a renewal follows.
func (a *attempt) reclaim(epoch uint32, now clock.Instant) {
	action := a.holder.Reclaim(epoch, now)
	a.perform(action, epoch)
	if action == holder.SendReclaim {
		a.renewAt(now.Add(a.timeout()))
	}
}

// relinquish gives up the lease. The kind is release or transfer.
func (a *attempt) relinquish(kind requestKind) {
	if a.holder.Release(a.client.clock()) {
		a.end(kind)
	}
}

// withdraw cancels the acquire, if the holder allows it.
func (a *attempt) withdraw() {
	if a.holder.Withdraw(errWithdrawn) {
		a.end(withdraw)
	}
}

// end sends the attempt's last request.
func (a *attempt) end(kind requestKind) {
	a.ended = true
	a.tries = 0
	a.send(kind, noEpoch)
}

// handleEndResponse handles the response to a release, transfer or withdrawal.
func (a *attempt) handleEndResponse(req *request, resp response) {
	leaseIsGone := resp.err == nil || errors.Is(resp.err, leases.ErrNotHeld)
	if leaseIsGone || a.tries >= maxEndRetries {
		return
	}

	a.tries++
	a.switchNode()
	a.client.after(a.timeout(), func() { a.send(req.kind, noEpoch) })
}
