package transport

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/peers"
)

// A search tries each address for a node that can serve a call (search.go). If it finds none, it has
// one failure per address, and this file turns those into a single error. What that error matches
// decides whether the caller retries. Its text has the form "cause; next step" (see package errs,
// whose Errorf matches its first argument and prints only the format):
//
//	no serving node at a:7420, b:7420 (timed out after 1s), c:7420 (connection refused); check the ...

// ErrNoServer means that every address refused the connection. It matches leases.ErrUnavailable.
var ErrNoServer = errs.Errorf(leases.ErrUnavailable, "no server is listening")

const seeStatus = "see coordd status for the cause"

// failure is the result of an attempt after which the search went on.
type failure struct {
	addr      string
	err       error
	responded bool // err is the node's own error
	timedOut  bool // the address was silent
}

func (f failure) isResponse() bool { return f.responded }

// allFailedWith reports whether s has tried its whole queue, and each failure matches one of targets.
func (s *search) allFailedWith(targets ...error) bool {
	other := func(f failure) bool { return !errs.IsAny(f.err, targets...) }
	return len(s.queue) == 0 && !slices.ContainsFunc(s.failures, other)
}

// searchError returns the error of a failed search.
func (c *Conn) searchError(s *search) error {
	if c.ctx.Err() != nil {
		return errConnClosed
	}
	if err := c.denial(s); err != nil {
		return err
	}

	failOnMismatch := c.cfg.FailOnMismatch && !c.reached.Load()
	if failOnMismatch && s.allFailedWith(mux.ErrTLS, leases.ErrWrongCluster) {
		return errs.Errorf(leases.ErrInvalid, "%v", s.err())
	}
	if len(s.failures) > 0 && s.allFailedWith(syscall.ECONNREFUSED) {
		return errs.Errorf(ErrNoServer, "%v", s.err())
	}
	return s.err()
}

// denial returns the latest access error of a failed search that counts, or nil. A search goes on after
// such an error, because members load a new policy one by one.
//
// Another cluster denies a stranger without naming itself. So if the client's own cluster may be at
// another address, a denial from an unknown address does not count. denial rewrites it as a failure to
// reach the cluster, which the caller retries.
func (c *Conn) denial(s *search) error {
	// The client's cluster may be at an address that failed for any other reason, if that address
	// responded, or if the cluster has been reached before and may just be down.
	mayBeElsewhere := slices.ContainsFunc(s.failures, func(f failure) bool {
		plausible := f.responded || c.reached.Load()
		return plausible && !isAccessError(f.err) && !errors.Is(f.err, leases.ErrWrongCluster)
	})

	c.mu.Lock()
	defer c.mu.Unlock()

	for i, f := range slices.Backward(s.failures) {
		if !isAccessError(f.err) {
			continue
		}

		fromMember := f.addr == s.leader || c.leadsToMember(f.addr)
		if fromMember || !mayBeElsewhere {
			return f.err
		}
		s.failures[i].err = errs.Errorf(leases.ErrUnavailable, "%v", f.err)
	}
	return nil
}

// isAccessError reports whether a member rejected the caller.
func isAccessError(err error) bool {
	return errors.Is(err, leases.ErrDenied) || errors.Is(err, leases.ErrUnauthenticated)
}

// err describes a failed search. It wraps the most relevant failure, so it matches
// leases.ErrWrongCluster only if every failure does.
func (s *search) err() error {
	if len(s.failures) == 0 {
		return &leases.UnavailableError{Reason: "timed out before any node was tried"}
	}

	byRelevance := func(a, b failure) int { return relevance(a.err) - relevance(b.err) }
	best := slices.MaxFunc(s.failures, byRelevance).err

	if err := s.singleCause(best); err != nil {
		return err
	}
	return s.summary(best)
}

// relevance ranks errors by how much they say about the cause. A higher rank says more.
func relevance(err error) int {
	switch {
	case errors.Is(err, leases.ErrWrongCluster):
		return 0
	case errors.Is(err, leases.ErrNoQuorum), errors.Is(err, leases.ErrExhausted):
		return 3
	case errors.Is(err, leases.ErrNotLeader), errors.Is(err, peers.ErrBehind):
		return 2
	default:
		return 1
	}
}

// singleCause returns an error that matches best if one failure explains the whole search, or else nil.
func (s *search) singleCause(best error) error {
	redirect, redirected := errors.AsType[*leases.NotLeaderError](best)

	for _, f := range s.failures {
		// A node that gives advice knows the cause, so the others add nothing.
		_, advice := errs.Split(f.err)
		if f.responded && advice != "" && relevance(f.err) == relevance(best) {
			return errs.Errorf(best, "%v", f.err)
		}

		if redirected && f.addr == redirect.Leader && errors.Is(f.err, leases.ErrUnavailable) {
			return s.leaderError(best, f)
		}
	}
	return nil
}

// leaderError describes the failure f of the leader or delegate that redirect names.
func (s *search) leaderError(redirect error, f failure) error {
	const noResponse = false // the advice is for a node that could not be reached

	switch {
	case s.domain != "":
		return errs.Errorf(redirect, "the delegate of %s at %s is unavailable (%v); %s",
			s.domain, f.addr, f.err, s.nextStep(redirect, noResponse))
	case f.responded:
		return errs.Errorf(redirect, "the leader at %s is not serving (%v); %s", f.addr, f.err, seeStatus)
	default:
		return errs.Errorf(redirect, "cannot reach the leader at %s (%v); %s",
			f.addr, f.err, s.nextStep(f.err, noResponse))
	}
}

// summary returns an error that lists each distinct cause once, and ends with one next step.
func (s *search) summary(best error) error {
	// If no node has responded, a TLS failure says more than a node that is down.
	responded := slices.ContainsFunc(s.failures, failure.isResponse)
	tlsFailure := slices.IndexFunc(s.failures, func(f failure) bool { return errors.Is(f.err, mux.ErrTLS) })
	if tlsFailure >= 0 && !responded {
		best = s.failures[tlsFailure].err
	}

	advice := ""
	for _, f := range s.failures {
		_, next := errs.Split(f.err)
		advice = cmp.Or(advice, next)
	}

	err := errs.Errorf(best, "no %s at %s", s.wanted, s.addrsByCause())
	return errs.Advise(err, cmp.Or(advice, s.nextStep(best, responded)))
}

// addrsByCause lists the failures in the form "a, b (cause), c (other cause)".
func (s *search) addrsByCause() string {
	// The timeouts differ in length. Use the last one for all, so that hung nodes are listed together.
	var timeout string
	for _, f := range s.failures {
		if f.timedOut {
			timeout, _ = errs.Split(f.err)
		}
	}

	var causes []string                // in the order of their first failures
	addrs := make(map[string][]string) // by cause
	for _, f := range s.failures {
		cause, _ := errs.Split(f.err)
		if f.timedOut {
			cause = timeout
		}

		if addrs[cause] == nil {
			causes = append(causes, cause)
		}
		if addr := dialAddr(f.addr); !slices.Contains(addrs[cause], addr) {
			addrs[cause] = append(addrs[cause], addr)
		}
	}

	groups := make([]string, len(causes))
	for i, cause := range causes {
		groups[i] = fmt.Sprintf("%s (%s)", strings.Join(addrs[cause], ", "), cause)
	}
	return strings.Join(groups, ", ")
}

// nextStep returns the advice for a failure that has none of its own. responded says whether any node did.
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
	default:
		return "check the nodes, their addresses and the network"
	}
}
