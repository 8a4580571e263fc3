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

// failure is the result of an attempt after which the search went on.
type failure struct {
	addr      string
	err       error
	responded bool // err is the node's own error
	timedOut  bool
}

func (f failure) isResponse() bool { return f.responded }

// ErrNoServer means that every address refused the connection. It matches leases.ErrUnavailable.
var ErrNoServer = errs.Errorf(leases.ErrUnavailable, "no server is listening")

// searchError returns the error of a failed search; see DialConfig.FailOnMismatch.
func (c *Conn) searchError(s *search) error {
	if c.ctx.Err() != nil {
		return errConnClosed
	} else if denial := c.denial(s); denial != nil {
		return denial
	}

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
	responded := false
	advice := ""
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

// relevance ranks errors by how much they say about the cause.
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
