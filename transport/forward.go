package transport

import (
	"context"
	"errors"
	"maps"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
)

// A member that cannot serve a call redirects the client to the leader, or to the delegate of the
// call's domain. But the client may be unable to reach that node, for example from behind a load
// balancer. It then returns to the member, called the referrer, and repeats the call with a header
// that asks the member to forward it.
//
// Forwarding costs an extra hop, so a client asks for it only for an address that it has recently
// failed to reach. Conn.unreachable remembers those.

const (
	// retryAfterTimeout is how long an address counts as unreachable if it did not respond.
	retryAfterTimeout = 30 * time.Second
	// retryAfterRefusal is the same for a connection that failed without a timeout. It is short,
	// because another try is cheap, the member may only be restarting, and a session that is opened
	// in this time stays forwarded.
	retryAfterRefusal = time.Second
)

// unreachable records a failure to reach an address.
type unreachable struct {
	err   error
	until time.Time // when the address deserves another try
}

// forwarding wraps the function that makes a search's call at each node. The result also records which
// addresses are reachable, and asks a member to forward a call that it redirects to one that is not.
func (c *Conn) forwarding(visit visitor) visitor {
	return func(try context.Context, l *link, s *search) error {
		err := c.verifyUnknown(try, l)
		if err == nil {
			err = visit(try, l, s)
		}

		if err != nil && callerGaveUp(try) {
			return err // this says nothing about the node
		}
		c.recordReachability(try, l, s, err)

		redirect, redirected := errors.AsType[*leases.NotLeaderError](err)
		if !redirected || c.cfg.Direct {
			return err
		}

		// If the client has not chosen a cluster yet, pin this member's now, so that all others are
		// rejected. The address that the member names may lead to another cluster from the client's
		// network.
		if c.isAdvertised(redirect.Leader) && c.pinnedCluster() == nil {
			_ = c.verifyCluster(try, l)
		}

		c.mu.Lock()
		leaderErr := c.unreachableError(redirect.Leader)
		c.mu.Unlock()

		// Let the search follow the redirect. If that fails, markUnreachable brings it back here.
		if leaderErr == nil {
			if !s.forwarded {
				s.referrer = l.addr
			}
			return err
		}

		// The leader is known to be unreachable, so ask this member to forward the call.
		s.referrer = ""
		s.forwarded = true
		forwardErr := visit(metadata.AppendToOutgoingContext(try, wire.ForwardHeader, "true"), l, s)
		if !errors.Is(forwardErr, leases.ErrUnavailable) {
			return forwardErr
		}

		// The member cannot help either. Report the redirect, and why the client could not follow it.
		s.failures = append(s.failures, failure{addr: redirect.Leader, err: leaderErr})
		return err
	}
}

// callerGaveUp reports whether an attempt was canceled, and not because its node failed a health
// check (see attempt.call).
func callerGaveUp(try context.Context) bool {
	return try.Err() == context.Canceled && context.Cause(try) != errFrozen
}

// recordReachability decides from the result of a call whether other members should forward the next ones.
func (c *Conn) recordReachability(try context.Context, l *link, s *search, err error) {
	responded := err == nil
	if !responded {
		responded = !contextDone(try) && l.ready()
	}
	if responded && s.domain == "" {
		s.responded = true
	}

	switch {
	case refusesClient(err), !responded && contextDone(try):
		c.markUnreachable(s, l.addr, err, retryAfterTimeout)
	case !responded:
		c.markUnreachable(s, l.addr, err, retryAfterRefusal)
	default:
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.unreachable, l.addr)
	}
}

// refusesClient reports whether a node is of no use to this client although it responds. It belongs to
// another cluster, or cannot verify the client's token. Another member may accept the token, and can
// forward the call.
func refusesClient(err error) bool {
	return errors.Is(err, leases.ErrWrongCluster) || lacksKeys(err) || errors.Is(err, leases.ErrUnauthenticated)
}

// lacksKeys reports whether a member does not have the keys of the token's issuer, as after a restart
// during an outage of that issuer.
func lacksKeys(err error) bool { return errors.Is(err, leases.CauseNoIssuerKeys) }

// markUnreachable makes members forward calls to addr for the time d. If a member has just
// redirected s to addr, s returns to that member.
func (c *Conn) markUnreachable(s *search, addr string, err error, d time.Duration) {
	if addr == s.leader && s.referrer != "" {
		s.retry(s.referrer)
		s.referrer = ""
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	maps.DeleteFunc(c.unreachable, func(_ string, u unreachable) bool { return time.Now().After(u.until) })
	c.unreachable[addr] = unreachable{err: err, until: time.Now().Add(d)}
}

// unreachableError returns why addr recently failed, or nil. The caller must hold mu.
func (c *Conn) unreachableError(addr string) error {
	u, ok := c.unreachable[addr]
	if !ok || time.Now().After(u.until) {
		return nil
	}

	// If an unused link is connected, a dial has completed in the background since the failure.
	l := c.links[addr]
	connectedSince := l != nil && l.refs == 0 && l.ready()
	if connectedSince && !refusesClient(u.err) {
		return nil
	}
	return u.err
}

// withHeaders returns ctx with coordd's outgoing headers from from, and no others. A stream needs
// this because it outlives the context of the attempt that opens it.
func withHeaders(ctx, from context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(from)
	maps.DeleteFunc(md, func(key string, _ []string) bool {
		return key != wire.ForwardHeader && key != wire.CallerHeader
	})
	return metadata.NewOutgoingContext(ctx, md)
}
