package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// This file holds the messages of the lease API, and the unreliable network between clients and
// nodes. A client sends a request with Sim.deliver. The node routes it to whichever of its parts may
// serve it now, and that part calls node.reply. Unlike a real node, it never forwards a request: it
// responds "unavailable", and the client tries another.

// requestKind is the type of a request.
type requestKind uint8

const (
	acquire  requestKind = iota // asks for a lease
	renew                       // extends it
	reclaim                     // restores it after a takeover, when the cluster may not know it
	release                     // gives it up
	withdraw                    // cancels an acquire whose outcome is unknown
	transfer                    // gives it to the first waiter

	// Only a delegate sends these; see delegate.go.
	grantDomain // acquires the domain
	reserve     // asks for more tokens
)

// requestNames holds the names of the requests that clients send.
var requestNames = [...]string{"acquire", "renew", "reclaim", "release", "withdraw", "transfer"}

// request is an immutable message from a client or a delegate to a node.
type request struct {
	kind requestKind

	// Exactly one of these is set, and says where the response goes.
	sender  *attempt       // for a client
	respond func(response) // for a delegate

	name    int          // index in leaseNames
	session leases.ID    // identifies the holder
	attempt leases.ID    // the same in all retries of one acquire
	token   tokens.Token // 0 before the grant
	proof   leases.Proof // a signature from the grant, which a reclaim must present
	ttl     time.Duration
	wait    bool          // an acquire queues if the name is held
	epoch   uint32        // identifies the takeover that a reclaim is for
	sent    clock.Instant // on the client's clock
}

// response is the answer to a request. The zero value reports success.
type response struct {
	grant leases.Grant // for acquire and grantDomain
	block table.Block  // tokens for a delegate
	err   error
}

// fromHolderOf reports whether the request names lease and comes from its holder. The lease may be nil.
func (req *request) fromHolderOf(lease *leases.Lease) bool {
	return lease != nil && lease.Token == req.token && lease.Session == req.session
}

// acquireOp returns the op on the lease table for an acquire.
func (req *request) acquireOp() table.Op {
	return table.Op{
		Kind:    table.KindAcquire,
		Name:    leaseNames[req.name],
		Session: req.session,
		Attempt: req.attempt,
		TTL:     req.ttl,
	}
}

// notHeldError returns the rejection that makes the sender give up its lease.
func (req *request) notHeldError() error {
	return &leases.NotHeldError{Name: leaseNames[req.name], Token: req.token}
}

func (req *request) withdrawnError() error {
	return &leases.NotHeldError{Name: leaseNames[req.name], Reason: leases.ReasonWithdrawn}
}

// deliver passes a client's request to the node with index to after a delay, unless it is lost.
func (s *Sim) deliver(req *request, to int, delay time.Duration) {
	c := req.sender.client
	if c.chance(s.profile.Lose) {
		return
	}

	n := s.nodes[to]
	n.after(delay, func() {
		if n.up && s.clientCut[c.id][to] <= s.now {
			n.handle(req)
		}
	})
}

// handle serves a request that has reached the node.
func (n *node) handle(req *request) {
	if req.name == delegated {
		n.handleDelegated(req)
		return
	}
	n.handleReplicated(req)
}

// handleReplicated serves a request for a lease that is stored in Raft or in the arbiter.
func (n *node) handleReplicated(req *request) {
	switch {
	case n.servesAsLeader():
		n.lessor.handle(req)
	case n.fallback.serving():
		n.fallback.handle(req)
	default:
		n.fail(req, errNoWindow)
	}
}

// fail responds with an error.
func (n *node) fail(req *request, err error) { n.reply(req, response{err: err}) }

// reply sends a response, which the network may drop, delay or duplicate. It adds the proof to a grant.
func (n *node) reply(req *request, resp response) {
	if token := resp.grant.Token; token != 0 {
		resp.grant.Proof = n.root.ProofKey.Signer().Sign(leases.Ref{Name: leaseNames[req.name], Token: token})
	}
	if req.respond != nil {
		req.respond(resp)
		return
	}

	// A wrong rejection is a violation even if it never arrives.
	s := n.sim
	s.checkRejection(n, req, resp)

	c := req.sender.client
	if c.chance(s.profile.Lose) || s.responsesCut[n.id][c.id] > s.now {
		return
	}

	c.after(c.latency(), func() {
		if resp.err == nil && !c.pinned {
			*c.preferredNode(req.name) = n.id
		}
		req.sender.receive(req, resp)

		if c.chance(s.profile.Duplicate) {
			c.after(c.longDelay(), func() { req.sender.receive(req, resp) })
		}
	})
}
