package transport

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/leases"
)

// A call finds its node in three parts. A search chooses each address and its timeout (this file). An attempt
// connects to that address and makes the call (attempt.go). If all fail, search_error.go explains why.

// Limits of one search for the serving node.
const (
	maxHints = 3
	// tryTimeout keeps a hung node from using up the time for the others.
	tryTimeout     = time.Second
	lastTryTimeout = 3 * time.Second
)

// maxDelegates limits the cached delegate addresses.
const maxDelegates = 4096

// visitor makes a call at one node of a search. It returns nil if the search is over.
type visitor func(context.Context, *link, *search) error

// search is one pass over the candidate addresses. It tries each once, except after retry.
type search struct {
	// The caller sets these.
	wanted       string        // the kind of node, for the error message
	domain       string        // set in a search for a delegate
	timeout      time.Duration // per address; 0 selects tryTimeout and lastTryTimeout
	fullDeadline bool          // do not reserve part of the deadline for later addresses
	long         bool          // reserve only a fifth of it at first
	slow         bool          // a connected node may use arbiterTimeout while it passes its probes

	// These order the addresses.
	queue      []string // addresses still to try, in order
	discovered []string // member addresses that are not configured
	spare      []string // those still to try, after the queue
	avoid      string   // a recently failed address, tried last
	tried      map[string]bool

	// The attempts record what they learn here.
	hints     int
	leader    string   // the latest hint
	referrer  string   // a member that can forward the call if leader is unreachable
	forwarded bool     // a member has been asked to forward the call
	responded bool     // a node has responded that it is not serving
	frozen    []string // addresses that failed a probe
	failures  []failure
}

func newSearch(addrs []string, first, avoid string) *search {
	s := &search{wanted: "serving node", avoid: avoid, tried: make(map[string]bool)}
	for _, addr := range addrs {
		s.add(addr, false)
	}
	if first != "" {
		s.add(first, true)
	}
	return s
}

// add moves addr to the front or back of the queue. The avoided address always stays last.
func (s *search) add(addr string, next bool) {
	if s.tried[addr] {
		return
	}

	s.queue = slices.DeleteFunc(s.queue, func(a string) bool { return a == addr })
	at := len(s.queue)
	switch {
	case addr == s.avoid:
	case next:
		at = 0
	case at > 0 && s.queue[at-1] == s.avoid:
		at--
	}

	s.queue = slices.Insert(s.queue, at, addr)
}

// retry queues addr again.
func (s *search) retry(addr string) {
	delete(s.tried, addr)
	s.add(addr, false)
}

// next returns the next address, or "" if none is left.
func (s *search) next() (addr string) {
	switch {
	case len(s.queue) > 0:
		addr = s.queue[0]
		s.queue = s.queue[1:]
	case len(s.spare) > 0:
		addr = s.spare[0]
	default:
		return ""
	}

	s.spare = slices.DeleteFunc(s.spare, func(a string) bool { return a == addr })
	s.tried[addr] = true
	if s.slow && slices.Contains(s.frozen, addr) && slices.ContainsFunc(s.failures, failure.isResponse) {
		return s.next() // the network is not slow, and the others may soon have a leader
	}
	return addr
}

// timeoutFor returns the time limit for the address that next has just returned.
func (s *search) timeoutFor(ctx context.Context, addr string) time.Duration {
	limit := tryTimeout
	if len(s.queue) == 0 && (addr != s.avoid || len(s.tried) == 1) && (len(s.spare) == 0 || !s.isSpare(addr)) {
		limit = lastTryTimeout
	}

	limit = cmp.Or(s.timeout, limit)
	end, hasDeadline := ctx.Deadline()
	if !hasDeadline || s.fullDeadline {
		return limit
	}

	shares := len(s.queue) + 1 // leave time for the other addresses
	if shares == 1 && (s.referrer != "" || len(s.spare) > 0) {
		shares++
	}

	share := time.Until(end) / time.Duration(shares)
	if s.long && !slices.ContainsFunc(s.failures, func(f failure) bool { return f.responded || f.timedOut }) {
		share = max(share, time.Until(end)/5*4)
	}
	return min(limit, share)
}

// isSpare reports whether addr is a candidate only because it was discovered.
func (s *search) isSpare(addr string) bool {
	return addr != s.leader && slices.Contains(s.discovered, addr)
}

// postpone undoes next for addr and puts a faster address ahead of it.
func (s *search) postpone(addr, faster string) {
	delete(s.tried, addr)
	rest := slices.DeleteFunc(s.queue, func(a string) bool { return a == faster })
	s.queue = append(slices.Compact([]string{faster, addr}), rest...)
}

// recordFailure also moves a leader that the error names to the front of the queue.
func (s *search) recordFailure(f failure) {
	s.failures = append(s.failures, f)
	if other, ok := errors.AsType[*leases.NotLeaderError](f.err); ok {
		s.hint(other.Leader)
	}
}

func (s *search) hint(leader string) {
	if leader == "" || s.tried[leader] || s.hints == maxHints {
		return
	}
	s.hints++
	s.leader = leader
	s.add(leader, true)
}

// searchFor finds the node that serves a domain, or the serving node if domain is empty, by calling
// visit on each address until it returns nil.
func (c *Conn) searchFor(ctx context.Context, domain string, visit visitor) error {
	return c.runSearch(ctx, c.newSearch(domain), visit)
}

// runSearch is searchFor with a search from newSearch.
func (c *Conn) runSearch(ctx context.Context, s *search, visit visitor) error {
	domain := s.domain
	addr, err := c.walk(ctx, s, c.forwarding(visit))
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case domain == "" && addr != "":
		c.first = addr
	case domain == "":
		c.start = (c.start + 1) % len(c.addrs)
	case addr != "":
		if len(c.delegates) == maxDelegates {
			clear(c.delegates)
		}
		c.delegates[domain] = addr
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
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(c.ctx, func() { cancel(errConnClosed) })()
	if err := c.awaitBackoff(ctx, true); err != nil {
		return "", err
	}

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
		} else if result := (attempt{c, s, l}).run(ctx, visit); result != nil {
			return result.addr, result.err
		}
	}
	return "", c.searchError(s)
}

// newSearch starts at the last known serving node or delegate. That hint is used only once. A search
// for a delegate keeps the configured order, because the first member asked takes a free domain.
func (c *Conn) newSearch(domain string) *search {
	c.mu.Lock()
	defer c.mu.Unlock()
	if domain == "" {
		first := c.first
		c.first = ""
		return newSearch(slices.Concat(c.addrs[c.start:], c.addrs[:c.start]), first, c.avoid)
	}

	s := newSearch(c.addrs, c.delegates[domain], "")
	s.wanted = "delegate for " + domain
	s.domain = domain
	delete(c.delegates, domain)
	for _, addr := range c.addrs {
		if c.unreachableError(addr) != nil {
			s.add(addr, false)
		}
	}
	return s
}
