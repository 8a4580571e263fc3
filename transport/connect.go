package transport

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/internal/mux"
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
	queuedTimeout = mux.QueuedInterval + time.Second
)

// awaitConnection waits until l has connected or failed, or ctx ends. It returns early with a
// queued address that connects first, or with the timeout that l has exceeded if the search should
// go on without it.
func (c *Conn) awaitConnection(ctx context.Context, s *search, l *link) (faster string, skip time.Duration) {
	var others []*link
	defer func() {
		for _, o := range others {
			c.releaseLink(o, false)
		}
	}()
	optional := c.isAdvertised(l.addr)
	spare, rest := s.isSpare(l.addr), slices.Concat(s.queue, s.spare)
	var lag time.Duration
	for polls := 0; ; polls++ {
		l.cc.Connect() // a connection that breaks is idle again
		state := l.cc.GetState()
		pending := state == connectivity.Idle || state == connectivity.Connecting
		silent := l.silence() >= tryTimeout
		switch {
		case !pending || ctx.Err() != nil || c.isNew() && l.queued():
			return "", 0
		case spare && s.responded && len(s.queue) == 0:
			return "", connectPoll // the dial continues, for the next search
		case optional && l.silence() >= directTimeout && polls > 0:
			return "", directTimeout
		case l.addr == s.leader && !optional:
			return "", 0
		case l.addr == s.leader:
		case silent && s.responded && polls > 0:
			// A node that responds will soon serve or name the leader, so ask it again instead.
			return "", tryTimeout
		case (polls >= headStart || silent && polls >= silentHeadStart) && c.rebalance(l, lag):
			return l.addr, 0
		case (silent || polls >= headStart || spare && len(s.queue) == 0) && len(others) < len(rest):
			o, err := c.acquireLink(rest[len(others)])
			if err != nil {
				return "", 0
			}
			o.cc.Connect()
			others = append(others, o)
		}
		for _, o := range others {
			if o.cc.GetState() == connectivity.Ready {
				return o.addr, 0
			}
		}
		interval := connectPoll
		if silent && l.accepted.Load() && polls > len(rest) {
			interval *= 4 // every address has been dialed, and the handshakes need the CPU
		}
		due := time.Now().Add(interval)
		poll, cancel := context.WithDeadline(ctx, due)
		l.cc.WaitForStateChange(poll, state)
		runtime.Gosched() // a timer runs ahead of the goroutines that have network input
		lag = max(lag/2, time.Since(due))
		cancel()
	}
}

// visitWithProbe calls visit, and gives up early if the node fails a health check meanwhile. That
// tells a frozen node from a slow call, however long the call may take. s returns to such an
// address last, without a probe, because the network may be slow or a balancer may pick another
// member. It returns the context of the visit, which ends with try.
func (c *Conn) visitWithProbe(try context.Context, l *link, s *search, visit visitor) (context.Context, error) {
	c.mu.Lock()
	alternative := s.slow || len(s.queue)+len(s.spare) > 0 || c.mayBalance(l.addr)
	c.mu.Unlock()
	if !alternative || slices.Contains(s.frozen, l.addr) {
		return try, visit(try, l, s)
	}
	try, abandon := context.WithCancelCause(try)
	probing, stop := context.WithCancel(try)
	timer := time.AfterFunc(probeAfter, func() {
		for probing.Err() == nil {
			probe, cancel := context.WithTimeout(probing, tryTimeout)
			_, err := healthv1.NewHealthClient(l.cc).Check(probe, &healthv1.HealthCheckRequest{})
			<-probe.Done()
			cancel()
			if err != nil && !isAccessError(err) && !lacksKeys(err) && !contextDone(probing) {
				abandon(errFrozen)
			}
		}
	})
	err := visit(try, l, s)
	timer.Stop()
	stop()
	if err != nil && context.Cause(try) == errFrozen {
		s.frozen, s.spare = append(s.frozen, l.addr), append(s.spare, l.addr)
	}
	return try, err
}

var errFrozen = fmt.Errorf("timed out after %v", probeAfter+tryTimeout)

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
