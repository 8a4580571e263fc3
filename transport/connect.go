package transport

import (
	"context"
	"runtime"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/coordd/coordd/internal/rpc/admission"
)

// A lost site drops packets instead of refusing connections. A search therefore dials further
// addresses while one is slow to connect, as in RFC 8305. It still sends one request at a time.
const (
	connectPoll = 25 * time.Millisecond
	// headStart is the number of polls before the next address is dialed. Counting polls keeps a
	// pause of this process from using it up.
	headStart = 10
	// silentHeadStart applies to a load balancer that has been silent for a whole try. It leaves time for two
	// more dials in each try, and each may have only an even chance to reach a live site.
	silentHeadStart = 4
	// dialSteps is about how often a dial waits for the CPU before it can see the member's first response.
	dialSteps = 8
	// directTimeout is how long a call waits to connect to an address that is not configured.
	// Behind a load balancer, such addresses may never respond.
	directTimeout = 500 * time.Millisecond
	// probeAfter is how long a call runs before its node is probed.
	probeAfter = 250 * time.Millisecond
	// rebalanceAfter limits how often a client dials a load balancer again while calls fail. Half of
	// the dials may reach a site that cannot serve, so a holder needs many before its lease runs out.
	rebalanceAfter = 250 * time.Millisecond
	// redialAfter limits a dial that no search waits for, because TCP retries ever more slowly. It is
	// also how long a connection must have been quiet to be replaced after a timeout.
	redialAfter = 2 * time.Second
	// handshakeTimeout applies instead once the address has accepted the connection. When all clients
	// reconnect at once, starting again would only add to the member's queue.
	handshakeTimeout = 15 * time.Second
	// queuedTimeout is how long a client relies on a member's report that its handshake is queued.
	queuedTimeout = admission.QueuedInterval + time.Second
)

// connect waits until the link has connected or failed, or ctx ends. It returns early with a queued address that
// connects first, or with the timeout that the link has exceeded if the search should go on without it.
func (a attempt) connect(ctx context.Context) (faster string, skip time.Duration) {
	c := a.conn
	s := a.search
	l := a.link
	race := dialRace{attempt: a, addrs: slices.Concat(s.queue, s.spare)}
	defer race.close()
	for polls := 0; ; polls++ {
		l.cc.Connect() // a connection that breaks is idle again
		state := l.cc.GetState()
		pending := state == connectivity.Idle || state == connectivity.Connecting
		if !pending || ctx.Err() != nil || c.isNew() && l.queued() {
			return "", 0
		} else if skip := a.exceededTimeout(polls); skip > 0 {
			return "", skip
		}
		if l.addr != s.leader {
			if faster, done := race.step(polls); done {
				return faster, 0
			}
		} else if !c.isAdvertised(l.addr) {
			return "", 0 // the call itself waits, because the others would only name this address again
		}
		race.wait(ctx, state, polls)
	}
}

// exceededTimeout returns a timeout after which the search should no longer wait for the dial, or 0.
func (a attempt) exceededTimeout(polls int) time.Duration {
	switch s, l := a.search, a.link; {
	case s.isSpare(l.addr) && s.responded && len(s.queue) == 0:
		return connectPoll // the dial continues, for the next search
	case polls == 0:
	case a.conn.isAdvertised(l.addr) && l.silence() >= directTimeout:
		return directTimeout
	case l.addr != s.leader && s.responded && l.silence() >= tryTimeout:
		return tryTimeout // a node that responds will soon serve or name the leader, so ask it again instead
	}
	return 0
}

// dialRace dials other addresses while an attempt is slow to connect.
type dialRace struct {
	attempt
	addrs  []string      // those that the search has not tried
	others []*link       // to the first of addrs
	lag    time.Duration // how late recent polls were
}

// step starts another dial if one is due. It ends the race if a dial has connected, and returns that address.
func (r *dialRace) step(polls int) (faster string, done bool) {
	s := r.search
	l := r.link
	silent := l.silence() >= tryTimeout
	if (polls >= headStart || silent && polls >= silentHeadStart) && r.conn.rebalance(l, r.lag) {
		return l.addr, true
	}
	if (silent || polls >= headStart || s.isSpare(l.addr) && len(s.queue) == 0) && len(r.others) < len(r.addrs) {
		o, err := r.conn.acquireLink(r.addrs[len(r.others)])
		if err != nil {
			return "", true
		}
		o.cc.Connect()
		r.others = append(r.others, o)
	}
	if i := slices.IndexFunc(r.others, (*link).ready); i >= 0 {
		return r.others[i].addr, true
	}
	return "", false
}

// wait returns at the next poll, or when the attempt's link leaves state.
func (r *dialRace) wait(ctx context.Context, state connectivity.State, polls int) {
	l := r.link
	interval := connectPoll
	if l.silence() >= tryTimeout && l.accepted.Load() && polls > len(r.addrs) {
		interval *= 4 // every address has been dialed, and the handshakes need the CPU
	}
	due := time.Now().Add(interval)
	poll, cancel := context.WithDeadline(ctx, due)
	defer cancel()
	l.cc.WaitForStateChange(poll, state)
	runtime.Gosched() // a timer runs ahead of the goroutines that have network input
	r.lag = max(r.lag/2, time.Since(due))
}

func (r *dialRace) close() {
	for _, o := range r.others {
		r.conn.releaseLink(o, false)
	}
}

// ready reports whether a call on l needs no handshake.
func (l *link) ready() bool { return l.cc.GetState() == connectivity.Ready }

// silence returns how long l's address has left dials unanswered, or 0.
func (l *link) silence() time.Duration {
	if since := l.unansweredSince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// queued reports whether l's handshake waits at a busy member. Another dial would only add to the queues.
func (l *link) queued() bool {
	at := l.queuedAt.Load()
	return at != nil && time.Since(*at) < queuedTimeout && l.cc.GetState() == connectivity.Connecting
}

// stale reports whether a dial that continued in the background should be started again.
func (l *link) stale() bool {
	state := l.cc.GetState()
	return state == connectivity.TransientFailure || state == connectivity.Connecting &&
		time.Since(l.created) > redialAfter && !l.accepted.Load()
}
