package transport

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"
)

// A lost site drops packets instead of refusing connections. A search therefore dials further
// addresses while one is slow to connect, as in RFC 8305. It still sends one request at a time.
const (
	connectPoll = 25 * time.Millisecond
	// headStart is the number of polls before the next address is dialed. Counting polls keeps a
	// pause of this process from using it up.
	headStart = 10
	// directTimeout is how long a call waits to connect to an address that is not configured.
	// Behind a load balancer, such addresses may never respond.
	directTimeout = 500 * time.Millisecond
	// redialAfter limits a dial that no search waits for, because TCP retries ever more slowly.
	redialAfter = 2 * time.Second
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
	optional := !c.cfg.Direct && !slices.Contains(c.cfg.Addrs, l.addr)
	spare, rest := s.isSpare(l.addr), slices.Concat(s.queue, s.spare)
	for polls := 0; ; polls++ {
		l.cc.Connect() // a connection that breaks is idle again
		state := l.cc.GetState()
		pending := state == connectivity.Idle || state == connectivity.Connecting
		silent := l.silence() >= tryTimeout
		switch {
		case !pending || ctx.Err() != nil:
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
		case polls >= headStart && c.rebalance(l):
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
		poll, cancel := context.WithTimeout(ctx, connectPoll)
		l.cc.WaitForStateChange(poll, state)
		cancel()
	}
}

// silence returns how long l's address has left dials unanswered, or 0.
func (l *link) silence() time.Duration {
	if since := l.unansweredSince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// stale reports whether a dial that continued in the background should be started again.
func (l *link) stale() bool {
	state := l.cc.GetState()
	return state == connectivity.TransientFailure || state == connectivity.Connecting && time.Since(l.created) > redialAfter
}
