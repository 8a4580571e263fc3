package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/peers"
)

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
	wanted       string        // the kind of node, for the error message
	domain       string        // set in a search for a delegate
	timeout      time.Duration // per address; 0 selects tryTimeout and lastTryTimeout
	fullDeadline bool          // do not reserve part of the deadline for later addresses
	long         bool          // reserve only half of it at first
	slow         bool          // a connected node may use arbiterTimeout while it passes its probes
	queue        []string      // addresses still to try, in order
	discovered   []string      // member addresses that are not configured
	spare        []string      // those still to try, after the queue
	avoid        string        // a recently failed address, tried last
	tried        map[string]bool
	hints        int
	leader       string   // the latest hint
	referrer     string   // a member that can forward the call if leader is unreachable
	forwarded    bool     // a member has been asked to forward the call
	responded    bool     // a node has responded that it is not serving
	frozen       []string // addresses that failed a probe
	failures     []failure
}

type failure struct {
	addr      string
	err       error
	responded bool // err is the node's own error
	timedOut  bool
}

func (f failure) isResponse() bool { return f.responded }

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

// next returns the next address and its timeout.
func (s *search) next() (addr string, limit time.Duration, ok bool) {
	switch {
	case len(s.queue) > 0:
		addr, s.queue = s.queue[0], s.queue[1:]
	case len(s.spare) > 0:
		addr = s.spare[0]
	default:
		return "", 0, false
	}
	s.spare = slices.DeleteFunc(s.spare, func(a string) bool { return a == addr })
	s.tried[addr] = true
	if s.timeout > 0 {
		return addr, s.timeout, true
	}
	if len(s.queue) == 0 && (addr != s.avoid || len(s.tried) == 1) && (len(s.spare) == 0 || !s.isSpare(addr)) {
		return addr, lastTryTimeout, true
	}
	return addr, tryTimeout, true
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

func (s *search) recordFailure(f failure) {
	s.failures = append(s.failures, f)
	s.follow(f.err)
}

// follow moves the leader named in err to the front of the queue.
func (s *search) follow(err error) {
	var other *leases.NotLeaderError
	if errors.As(err, &other) {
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

// err summarizes a failed search: each distinct cause once, then the next step. It wraps the most
// relevant failure, so it matches leases.ErrWrongCluster only if every failure does.
func (s *search) err() error {
	if len(s.failures) == 0 {
		return &leases.UnavailableError{Reason: "timed out before any node was tried"}
	}
	best := slices.MaxFunc(s.failures, func(a, b failure) int { return relevance(a.err) - relevance(b.err) }).err
	redirect, _ := errors.AsType[*leases.NotLeaderError](best)
	var timeout string // all hung nodes are reported together
	for _, f := range s.failures {
		cause, next := errs.Split(f.err)
		switch {
		case f.responded && next != "" && relevance(f.err) == relevance(best):
			return errs.Errorf(best, "%v", f.err) // the node knows the cause, so the others add nothing
		case redirect != nil && f.addr == redirect.Leader && errors.Is(f.err, leases.ErrUnavailable):
			if s.domain != "" {
				return errs.Errorf(best, "the delegate of %s at %s is unavailable (%v); %s",
					s.domain, f.addr, f.err, s.nextStep(best, false))
			}
			if f.responded {
				return errs.Errorf(best, "the leader at %s is not serving (%v); %s", f.addr, f.err, seeStatus)
			}
			return errs.Errorf(best, "cannot reach the leader at %s (%v); %s", f.addr, f.err, s.nextStep(f.err, false))
		case f.timedOut:
			timeout = cause
		}
	}

	var causes []string
	addrs := make(map[string][]string) // by cause
	responded, advice := false, ""
	for _, f := range s.failures {
		cause, next := errs.Split(f.err)
		if f.timedOut {
			cause = timeout
		}
		if addrs[cause] == nil {
			causes = append(causes, cause)
		}
		if addr := dialAddr(f.addr); !slices.Contains(addrs[cause], addr) {
			addrs[cause] = append(addrs[cause], addr)
		}
		responded, advice = responded || f.responded, cmp.Or(advice, next)
	}
	mismatch := slices.IndexFunc(s.failures, func(f failure) bool { return errors.Is(f.err, mux.ErrTLS) })
	if mismatch >= 0 && !responded { // it says more than a node that is down
		best = s.failures[mismatch].err
	}
	for i, cause := range causes {
		causes[i] = fmt.Sprintf("%s (%s)", strings.Join(addrs[cause], ", "), cause)
	}
	err := errs.Errorf(best, "no %s at %s", s.wanted, strings.Join(causes, ", "))
	return errs.Advise(err, cmp.Or(advice, s.nextStep(best, responded)))
}

const seeStatus = "see coordd status for the cause"

// nextStep returns the advice for a failure that has none of its own.
func (s *search) nextStep(err error, responded bool) string {
	switch {
	case s.domain != "" && errors.Is(err, leases.ErrNotLeader):
		return "if it has crashed, wait for the domain to expire (see coordd lease get " + s.domain + ")"
	case errors.Is(err, leases.ErrNoQuorum), errors.Is(err, leases.ErrNotLeader):
		return seeStatus
	case errors.Is(err, leases.ErrWrongCluster):
		return "check the addresses and the cluster ID, or restart the client if the cluster was replaced"
	case !errors.Is(err, leases.ErrUnavailable):
		return ""
	case errors.Is(err, mux.ErrTLSRequired), errors.Is(err, mux.ErrPlaintext):
		return "use TLS on both sides or on neither"
	case errors.Is(err, mux.ErrTLS):
		return "check the certificate, key and CA on both sides"
	case responded:
		return seeStatus
	}
	return "check the nodes, their addresses and the network"
}

// isAccessError reports whether a member rejected the caller.
func isAccessError(err error) bool {
	return errors.Is(err, leases.ErrDenied) || errors.Is(err, leases.ErrUnauthenticated)
}

// ErrNoServer means that every address refused the connection. It matches leases.ErrUnavailable.
var ErrNoServer = errs.Errorf(leases.ErrUnavailable, "no server is listening")

// searchError returns the error of a failed search; see DialConfig.FailOnMismatch.
func (c *Conn) searchError(s *search) error {
	transient := func(f failure) bool { return !errs.IsAny(f.err, mux.ErrTLS, leases.ErrWrongCluster) }
	if c.cfg.FailOnMismatch && !c.reached.Load() && len(s.queue) == 0 && !slices.ContainsFunc(s.failures, transient) {
		return errs.Errorf(leases.ErrInvalid, "%v", s.err())
	}
	mayRun := func(f failure) bool { return !errors.Is(f.err, syscall.ECONNREFUSED) }
	if len(s.failures) > 0 && len(s.queue) == 0 && !slices.ContainsFunc(s.failures, mayRun) {
		return errs.Errorf(ErrNoServer, "%v", s.err())
	}
	return s.err()
}

func relevance(err error) int {
	switch {
	case errors.Is(err, leases.ErrWrongCluster):
		return 0
	case errors.Is(err, leases.ErrNoQuorum), errors.Is(err, leases.ErrExhausted):
		return 3
	case errors.Is(err, leases.ErrNotLeader), errors.Is(err, peers.ErrBehind):
		return 2
	}
	return 1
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
		addr, limit, ok := s.next()
		if !ok {
			break
		}
		if s.slow && slices.Contains(s.frozen, addr) && slices.ContainsFunc(s.failures, failure.isResponse) {
			continue // the network is not slow, and the others may soon have a leader
		}
		l, err := c.acquireLink(addr)
		if err != nil {
			s.recordFailure(failure{addr: addr, err: err})
			continue
		}
		if end, hasDeadline := ctx.Deadline(); hasDeadline && !s.fullDeadline { // leave time for the other addresses
			shares := len(s.queue) + 1
			if shares == 1 && (s.referrer != "" || len(s.spare) > 0) {
				shares++
			}
			share := time.Until(end) / time.Duration(shares)
			if s.long && !slices.ContainsFunc(s.failures, func(f failure) bool { return f.responded || f.timedOut }) {
				share = max(share, time.Until(end)/5*4)
			}
			limit = min(limit, share)
		}
		try, done := context.WithTimeoutCause(ctx, limit,
			fmt.Errorf("timed out after %v", limit.Round(time.Millisecond)))
		faster, skip := c.awaitConnection(try, s, l)
		switch {
		case c.isNew() && (l.queued() || l.refused()):
			done()
			if err := c.awaitAdmission(ctx, l); err != nil {
				if l.refused() {
					return "", err // the next search starts elsewhere
				}
				return addr, err
			}
			s.postpone(addr, addr)
			continue
		case faster != "":
			s.postpone(addr, faster)
			c.releaseLink(l, false)
			done()
			continue
		case skip > 0:
			err = &leases.UnavailableError{Reason: fmt.Sprintf("timed out after %v", skip)}
			if skip >= directTimeout {
				c.markUnreachable(s, addr, err, retryAfterTimeout)
			}
		case s.slow && l.cc.GetState() == connectivity.Ready && !slices.Contains(s.frozen, addr):
			done()
			try, done = context.WithTimeoutCause(ctx, arbiterTimeout, fmt.Errorf("timed out after %v", arbiterTimeout))
			fallthrough
		default:
			try, err = c.visitWithProbe(try, l, s, visit)
		}
		connected := l.cc.GetState() == connectivity.Ready
		if err != nil && connected && contextDone(try) {
			l.timeouts.Add(1)
		} else if s.referrer != addr {
			l.timeouts.Store(0)
			// After its first rejection, reopen asks the member again, which may then hold the request.
			if err != nil && connected && l.rejected.Swap(true) && time.Since(l.created) > rebalanceAfter {
				c.rebalance(l, 0) // this member may be cut off from the others
			}
		}
		redial := err != nil && l.needsRedial(contextDone(try) && c.suspect(l))
		if errors.Is(err, leases.ErrDenied) && c.hasOldName(l) {
			err, redial = errs.Errorf(leases.ErrUnavailable, "%v", err), true
		}
		if errors.Is(err, leases.ErrUnauthenticated) && c.reached.Load() {
			// A token has worked. The next may just be late, or only this member's issuers may be wrong.
			err = errs.Advise(errs.Errorf(leases.ErrUnavailable, "%v", err), "check the token and the members' issuers")
		}
		c.releaseLink(l, redial)
		f := failure{addr: addr, err: err, responded: connected && !contextDone(try)}
		f.timedOut = skip > 0 || contextDone(try) && errors.Is(err, leases.ErrUnavailable) && l.lastErr.Load() == nil
		done()
		if err == nil {
			return addr, nil
		} else if leases.IsClientLimit(err) { // asking other members would cost handshakes
			return c.afterClientLimit(addr), err
		}
		if connected || isAccessError(err) || !s.isSpare(addr) || len(s.failures) == 0 {
			s.recordFailure(f)
		}
	}
	if c.ctx.Err() != nil {
		return "", errConnClosed
	}
	if denial := c.denial(s); denial != nil {
		return "", denial
	}
	return "", c.searchError(s)
}

// denial returns the latest denial of a failed search, if it counts. Members load a new policy one by one, so a search
// goes on after it. Another cluster denies a stranger without naming itself. So a denial from an unknown address is
// only a failure to reach the cluster, if that may be at another address.
func (c *Conn) denial(s *search) error {
	elsewhere := slices.ContainsFunc(s.failures, func(f failure) bool {
		return (f.responded || c.reached.Load()) && !isAccessError(f.err) && !errors.Is(f.err, leases.ErrWrongCluster)
	})
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, f := range slices.Backward(s.failures) {
		if !isAccessError(f.err) {
			continue
		}
		if !elsewhere || f.addr == s.leader || c.leadsToMember(f.addr) {
			return f.err
		}
		s.failures[i].err = errs.Errorf(leases.ErrUnavailable, "%v", f.err)
	}
	return nil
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
	s.wanted, s.domain = "delegate for "+domain, domain
	delete(c.delegates, domain)
	for _, addr := range c.addrs {
		if c.unreachableError(addr) != nil {
			s.add(addr, false)
		}
	}
	return s
}
