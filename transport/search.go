package transport

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/leases"
)

// Most calls need one particular node: the serving node, which grants leases, or the delegate, which
// grants those of one domain, such as @jobs/42 in @jobs. The client does not know where that is, so
// it searches. This file chooses each address and its timeout. An attempt connects to that address
// and makes the call (attempt.go). If all fail, search_error.go explains why.

// Limits of one search.
const (
	// maxHints limits the redirects that a search follows.
	maxHints = 3
	// tryTimeout keeps a hung node from using up the time for the others. The last address gets
	// lastTryTimeout.
	tryTimeout     = time.Second
	lastTryTimeout = 3 * time.Second
)

// maxDelegates limits the cached delegate addresses.
const maxDelegates = 4096

// noDomain is the domain of the names that are not delegated. The serving node grants those.
const noDomain = ""

// avoidNone is the avoid argument of newSearch if no address has failed recently.
const avoidNone = ""

// visitor makes a call at one node of a search. It returns nil if the search is over.
type visitor func(context.Context, *link, *search) error

// search is one pass over the candidate addresses, and belongs to one goroutine.
//
// It tries the queue first, and then the spare addresses. The queue starts with the configured
// addresses, and a node that redirects the call puts the leader at its front. The spare addresses
// come last because only the members have named them, so the client may be unable to reach them.
//
// Each address is tried once, with three exceptions: retry returns to a member that can forward the
// call, postpone to an address that was slow to connect, and attempt.call to one that seemed frozen.
type search struct {
	// The caller sets these.
	wanted       string        // the kind of node, for the error message
	domain       string        // set in a search for a delegate
	timeout      time.Duration // per address; 0 selects tryTimeout and lastTryTimeout
	fullDeadline bool          // reserve none of the deadline for later addresses
	long         bool          // reserve only a fifth of it, until a node has responded or timed out
	slow         bool          // a connected node may use arbiterTimeout while it passes health checks

	// These order the addresses.
	queue      []string // addresses still to try, in order
	spare      []string // addresses to try after the queue
	discovered []string // what spare was at the start; see Conn.discovered
	avoid      string   // a recently failed address, which stays last in the queue, or empty
	tried      map[string]bool

	// The attempts record what they learn here.
	hints     int      // the number of redirects followed
	leader    string   // where the latest one led, or empty
	referrer  string   // a member that can forward the call if leader is unreachable, or empty
	forwarded bool     // a member has been asked to forward the call
	responded bool     // a node has responded, in a search for the serving node
	frozen    []string // addresses that failed a health check during a call
	failures  []failure
}

// newSearch returns a search of addrs, in order, but with first before them and avoid at the end.
// Both of those may be empty.
func newSearch(addrs []string, first, avoid string) *search {
	s := &search{wanted: "serving node", avoid: avoid, tried: make(map[string]bool)}
	for _, addr := range addrs {
		s.moveToBack(addr)
	}
	if first != "" {
		s.moveToFront(first)
	}
	return s
}

// moveToFront makes addr the next address, unless it has been tried or is the avoided one.
func (s *search) moveToFront(addr string) {
	if addr == s.avoid {
		s.moveToBack(addr)
		return
	}
	if s.tried[addr] {
		return
	}

	s.queue = slices.Insert(without(s.queue, addr), 0, addr)
}

// moveToBack puts addr at the back of the queue, unless it has been tried. The avoided address stays
// behind it.
func (s *search) moveToBack(addr string) {
	if s.tried[addr] {
		return
	}

	s.queue = without(s.queue, addr)
	at := len(s.queue)
	if at > 0 && s.queue[at-1] == s.avoid {
		at--
	}
	s.queue = slices.Insert(s.queue, at, addr)
}

// without removes addr from addrs, in place.
func without(addrs []string, addr string) []string {
	return slices.DeleteFunc(addrs, func(a string) bool { return a == addr })
}

// retry queues addr again.
func (s *search) retry(addr string) {
	delete(s.tried, addr)
	s.moveToBack(addr)
}

// postpone undoes next for addr and puts a faster address ahead of it. For example, with the queue [b
// c], postpone(a, c) leaves [c a b]. The two may be the same.
func (s *search) postpone(addr, faster string) {
	delete(s.tried, addr)
	rest := without(s.queue, faster)
	s.queue = append(slices.Compact([]string{faster, addr}), rest...)
}

// hint follows a redirect to leader, which may be empty.
func (s *search) hint(leader string) {
	if leader == "" || s.tried[leader] || s.hints == maxHints {
		return
	}

	s.hints++
	s.leader = leader
	s.moveToFront(leader)
}

// recordFailure adds f to the failures, and follows its redirect if it has one.
func (s *search) recordFailure(f failure) {
	s.failures = append(s.failures, f)
	if redirect, ok := errors.AsType[*leases.NotLeaderError](f.err); ok {
		s.hint(redirect.Leader)
	}
}

// next returns the next address, or "" if none is left.
func (s *search) next() string {
	var addr string
	switch {
	case len(s.queue) > 0:
		addr = s.queue[0]
		s.queue = s.queue[1:]
	case len(s.spare) > 0:
		addr = s.spare[0]
	default:
		return ""
	}

	s.spare = without(s.spare, addr)
	s.tried[addr] = true

	// A slow call does not return to a frozen node once another has responded. The network is then
	// not to blame, and the others may soon have a leader.
	if s.slow && s.isFrozen(addr) && slices.ContainsFunc(s.failures, failure.isResponse) {
		return s.next()
	}
	return addr
}

// isSpare reports whether addr is a candidate only because it was discovered.
func (s *search) isSpare(addr string) bool {
	return addr != s.leader && slices.Contains(s.discovered, addr)
}

func (s *search) isFrozen(addr string) bool { return slices.Contains(s.frozen, addr) }

// timeoutFor returns the time limit for the address that next has just returned.
func (s *search) timeoutFor(ctx context.Context, addr string) time.Duration {
	limit := tryTimeout
	if s.isLastTry(addr) {
		limit = lastTryTimeout
	}
	limit = cmp.Or(s.timeout, limit)

	end, hasDeadline := ctx.Deadline()
	if !hasDeadline || s.fullDeadline {
		return limit
	}

	// Divide the time that is left among this address and the queued ones. After the last of those,
	// keep one share for a forwarded call or the spare addresses. For example, with 900ms left and
	// two more addresses in the queue, this one gets 300ms. What it does not use goes to them.
	shares := len(s.queue) + 1
	hasMore := s.referrer != "" || len(s.spare) > 0
	if shares == 1 && hasMore {
		shares++
	}
	share := time.Until(end) / time.Duration(shares)

	respondedOrTimedOut := func(f failure) bool { return f.responded || f.timedOut }
	if s.long && !slices.ContainsFunc(s.failures, respondedOrTimedOut) {
		share = max(share, time.Until(end)/5*4)
	}

	return min(limit, share)
}

// isLastTry reports whether addr is the last good candidate, and so deserves more time.
func (s *search) isLastTry(addr string) bool {
	failedRecently := addr == s.avoid && len(s.tried) != 1 // unless it is all there is
	oneOfSeveralSpares := len(s.spare) > 0 && s.isSpare(addr)
	return len(s.queue) == 0 && !failedRecently && !oneOfSeveralSpares
}

// newSearch returns a search for the delegate of domain, or for the serving node if domain is empty.
// It starts where that node was last found. That hint is used only once.
func (c *Conn) newSearch(domain string) *search {
	c.mu.Lock()
	defer c.mu.Unlock()

	if domain == "" {
		first := c.first
		c.first = ""
		return newSearch(rotated(c.addrs, c.start), first, c.avoid)
	}

	// Keep the configured order, because the first member that is asked becomes the delegate of a
	// domain that has none.
	s := newSearch(c.addrs, c.delegates[domain], avoidNone)
	s.wanted = "delegate for " + domain
	s.domain = domain
	delete(c.delegates, domain)

	for _, addr := range c.addrs {
		if c.unreachableError(addr) != nil {
			s.moveToBack(addr)
		}
	}
	return s
}

// rotated returns a copy of addrs that begins at the index start and wraps around.
func rotated(addrs []string, start int) []string { return slices.Concat(addrs[start:], addrs[:start]) }

// searchFor finds the node that serves a domain, or the serving node if domain is empty, by calling
// visit on each address until it returns nil.
func (c *Conn) searchFor(ctx context.Context, domain string, visit visitor) error {
	return c.runSearch(ctx, c.newSearch(domain), visit)
}

// runSearch is searchFor with a search from newSearch. It records where the next one should start.
func (c *Conn) runSearch(ctx context.Context, s *search, visit visitor) error {
	addr, err := c.walk(ctx, s, c.forwarding(visit))

	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case s.domain == "" && addr != "":
		c.first = addr
	case s.domain == "": // it failed, so begin with another address next time
		c.start = (c.start + 1) % len(c.addrs)
	case addr != "":
		if len(c.delegates) == maxDelegates {
			clear(c.delegates)
		}
		c.delegates[s.domain] = addr
	}
	return err
}

// walk calls visit on each address of s until it returns nil, and returns that address. It returns
// an address with an error if the next search should start there.
func (c *Conn) walk(ctx context.Context, s *search, visit visitor) (addr string, err error) {
	if !c.enter() {
		return "", errConnClosed
	}
	defer c.running.Done()

	// Closing the Conn ends the search.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stop := context.AfterFunc(c.ctx, func() { cancel(errConnClosed) })
	defer stop()

	// A new client that a busy member has refused stays away for a while (admission.go).
	if err := c.awaitBackoff(ctx, waitUnlessConnected); err != nil {
		return "", err
	}

	// Complete the order: a member that was too busy for this client goes to the back of the queue,
	// and the addresses that only the members have named become the spares.
	c.postponeBusy(s)
	s.discovered = c.discovered(s.domain)
	s.spare = slices.Clone(s.discovered)

	for !contextDone(ctx) {
		addr := s.next()
		if addr == "" {
			break
		}

		l, err := c.acquireLink(addr)
		if err != nil {
			s.recordFailure(failure{addr: addr, err: err})
			continue
		}

		a := attempt{conn: c, search: s, link: l}
		if result := a.run(ctx, visit); result != nil {
			return result.addr, result.err
		}
	}

	return "", c.searchError(s)
}
