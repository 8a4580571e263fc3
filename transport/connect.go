package transport

import (
	"context"
	"runtime"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
)

// A search for the serving node tries one address at a time (search.go), and this file waits for that
// address to connect. A lost site drops packets instead of refusing connections, so waiting for a
// timeout at each of its addresses could outlast a lease. The search therefore dials further
// addresses while one is slow, as in RFC 8305, and moves on to the first that connects. It still
// sends one request at a time.
//
// For example, if a is silent and the search has b and c left, it dials b after 250ms and c 25ms
// later. If c connects first, the search tries c, and then returns to a.
//
// A link is the gRPC connection to one address, and its silence is how long that address has left
// dials unanswered. An advertised address is one that the client knows only from the members, and not
// from its configuration. A search keeps those as spares, for after its queue.

const (
	// connectPoll is how often the dials are checked.
	connectPoll = 25 * time.Millisecond
	// headStart is the number of polls before the next address is dialed. Counting polls keeps a
	// pause of this process from using it up.
	headStart = 10
	// silentHeadStart is the number of polls before a load balancer is dialed again, if it has been
	// silent for tryTimeout. It leaves time for two more dials in each attempt, and each may have only
	// an even chance to reach a live site.
	silentHeadStart = 4
	// directTimeout is how long a call waits to connect to an address that is not configured.
	// Behind a load balancer, such addresses may never respond.
	directTimeout = 500 * time.Millisecond
)

// connectResult says why an attempt stopped waiting for its link. At most one field is set. If neither
// is, the attempt makes its call, which reports any failure to connect.
type connectResult struct {
	// faster is an address that has connected first. It is the attempt's own address if a second dial
	// through that load balancer has connected.
	faster string
	// gaveUpAfter is the timeout that the link has exceeded. The search goes on without it.
	gaveUpAfter time.Duration
}

// connect waits until the link has connected or failed, ctx ends, or the search should go elsewhere.
func (a attempt) connect(ctx context.Context) connectResult {
	c := a.conn
	s := a.search
	l := a.link

	race := dialRace{attempt: a, addrs: slices.Concat(s.queue, s.spare)}
	defer race.close()

	for polls := 0; ; polls++ {
		l.cc.Connect() // on every poll, because a connection that breaks is idle again
		state := l.cc.GetState()
		pending := state == connectivity.Idle || state == connectivity.Connecting
		if !pending || ctx.Err() != nil {
			return connectResult{}
		}
		if c.isNew() && l.queued() {
			return connectResult{} // a new client waits for its turn; see awaitAdmission
		}
		if timeout := a.exceededTimeout(polls); timeout > 0 {
			return connectResult{gaveUpAfter: timeout}
		}

		// There is no race against the leader, which a redirect has named, because the others would
		// only name it again. If its address is configured, the call itself can wait. Otherwise
		// directTimeout must still apply.
		if l.addr != s.leader {
			if faster, done := race.step(polls); done {
				return connectResult{faster: faster}
			}
		} else if !c.isAdvertised(l.addr) {
			return connectResult{}
		}

		race.wait(ctx, state, polls)
	}
}

// exceededTimeout returns a timeout after which the search should no longer wait for the dial, or 0.
func (a attempt) exceededTimeout(polls int) time.Duration {
	s := a.search
	l := a.link

	// Once a node has responded, do not wait for addresses that were only discovered. The dial
	// continues, for the next search.
	if s.isSpare(l.addr) && s.responded && len(s.queue) == 0 {
		return connectPoll
	}

	// The silence may date from an earlier search, so give this dial at least one poll.
	if polls == 0 {
		return 0
	}

	if a.conn.isAdvertised(l.addr) && l.silence() >= directTimeout {
		return directTimeout
	}

	// A node that responds will soon serve or name the leader, so it is better to ask it again.
	if l.addr != s.leader && s.responded && l.silence() >= tryTimeout {
		return tryTimeout
	}
	return 0
}

// dialRace dials other addresses while an attempt is slow to connect.
type dialRace struct {
	attempt
	addrs  []string      // those that the search has not tried
	others []*link       // the dials so far; others[i] leads to addrs[i]
	lag    time.Duration // how late recent polls were, which shows how busy this machine is
}

// step starts another dial if one is due. It ends the race if a dial has connected, and returns that
// address. If it cannot start a dial, it ends the race without an address.
func (r *dialRace) step(polls int) (faster string, done bool) {
	s := r.search
	l := r.link
	silent := l.silence() >= tryTimeout

	// If the address is a load balancer, another connection to it may reach a live member.
	redialAt := headStart
	if silent {
		redialAt = silentHeadStart
	}
	if polls >= redialAt && r.conn.rebalance(l, r.lag) {
		return l.addr, true
	}

	// Dial one more address on each poll. An address gets no head start if it has been silent, or if it
	// is no more promising than the rest.
	onlySpares := s.isSpare(l.addr) && len(s.queue) == 0
	due := polls >= headStart || silent || onlySpares
	if due && len(r.others) < len(r.addrs) {
		other, err := r.conn.acquireLink(r.addrs[len(r.others)])
		if err != nil {
			return "", true
		}

		other.cc.Connect()
		r.others = append(r.others, other)
	}

	if i := slices.IndexFunc(r.others, (*link).ready); i >= 0 {
		return r.others[i].addr, true
	}
	return "", false
}

// wait returns at the next poll, or when the attempt's link leaves state.
func (r *dialRace) wait(ctx context.Context, state connectivity.State, polls int) {
	l := r.link

	// Poll less often once every address has been dialed, because slow handshakes need the CPU.
	interval := connectPoll
	slowHandshake := l.silence() >= tryTimeout && l.accepted.Load()
	if slowHandshake && polls > len(r.addrs) {
		interval *= 4
	}

	due := time.Now().Add(interval)
	poll, cancel := context.WithDeadline(ctx, due)
	defer cancel()
	l.cc.WaitForStateChange(poll, state)

	// A timer runs ahead of the goroutines that have network input. Let those finish their dials.
	runtime.Gosched()

	// Keep the worst recent delay, and let it fade by half on each poll.
	r.lag = max(r.lag/2, time.Since(due))
}

// close releases the other links. Those to known addresses stay in the pool, and keep connecting.
func (r *dialRace) close() {
	for _, other := range r.others {
		r.conn.releaseLink(other, keepLink)
	}
}
