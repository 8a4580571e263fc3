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

const (
	// retryAfterTimeout is how long other members forward to a node that did not respond.
	retryAfterTimeout = 30 * time.Second
	// retryAfterRefusal is the same for a connection that failed without a timeout. It is short,
	// because another try is cheap, the member may only be restarting, and a session that is opened
	// in this time stays forwarded.
	retryAfterRefusal = time.Second
)

// unreachable records a failure to reach an address.
type unreachable struct {
	err   error
	until time.Time
}

// forwarding returns a visitor that repeats a redirected call at the same member, asking it to
// forward the call, if the leader or delegate is known to be unreachable.
func (c *Conn) forwarding(visit visitor) visitor {
	return func(try context.Context, l *link, s *search) error {
		err := c.verifyUnknown(try, l)
		if err == nil {
			err = visit(try, l, s)
		}
		if err != nil && try.Err() == context.Canceled && context.Cause(try) != errFrozen {
			return err // the caller gave up, which says nothing about the node
		}
		c.recordReachability(try, l, s, err)
		redirect, ok := errors.AsType[*leases.NotLeaderError](err)
		if !ok || c.cfg.Direct {
			return err
		}
		if c.isAdvertised(redirect.Leader) && c.pinnedCluster() == nil {
			_ = c.verifyCluster(try, l) // pin this cluster, not the one at the leader's address
		}
		c.mu.Lock()
		direct := c.unreachableError(redirect.Leader)
		c.mu.Unlock()
		if direct == nil {
			if !s.forwarded {
				s.referrer = l.addr
			}
			return err
		}
		s.referrer = ""
		s.forwarded = true
		forwarded := visit(metadata.AppendToOutgoingContext(try, wire.ForwardHeader, "true"), l, s)
		if !errors.Is(forwarded, leases.ErrUnavailable) {
			return forwarded
		}
		s.failures = append(s.failures, failure{addr: redirect.Leader, err: direct})
		return err
	}
}

// recordReachability decides from the result of a call whether other members should forward the next ones.
func (c *Conn) recordReachability(try context.Context, l *link, s *search, err error) {
	silent := err != nil && (contextDone(try) || !l.ready())
	s.responded = s.responded || !silent && s.domain == ""
	switch {
	case errors.Is(err, leases.ErrWrongCluster), rejectsToken(err), silent && contextDone(try):
		c.markUnreachable(s, l.addr, err, retryAfterTimeout)
	case silent:
		c.markUnreachable(s, l.addr, err, retryAfterRefusal)
	default:
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.unreachable, l.addr)
	}
}

// lacksKeys reports whether a member cannot verify this client's token, as after a restart during an
// outage of the issuer. Another member may still have the keys, and can forward the call.
func lacksKeys(err error) bool { return errors.Is(err, leases.CauseNoIssuerKeys) }

// rejectsToken is lacksKeys, but includes a member whose policy lists other issuers.
func rejectsToken(err error) bool { return lacksKeys(err) || errors.Is(err, leases.ErrUnauthenticated) }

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
	c.unreachable[addr] = unreachable{err, time.Now().Add(d)}
}

// unreachableError returns why addr recently failed, or nil. The caller must hold mu.
func (c *Conn) unreachableError(addr string) error {
	u, ok := c.unreachable[addr]
	if !ok || time.Now().After(u.until) {
		return nil
	}
	if l := c.links[addr]; l != nil && l.refs == 0 && l.ready() &&
		!errors.Is(u.err, leases.ErrWrongCluster) && !rejectsToken(u.err) {
		return nil // a dial has completed since
	}
	return u.err
}

// withHeaders returns ctx with coordd's outgoing headers from from. A stream outlives the try that
// opens it.
func withHeaders(ctx, from context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(from)
	maps.DeleteFunc(md, func(key string, _ []string) bool {
		return key != wire.ForwardHeader && key != wire.CallerHeader
	})
	return metadata.NewOutgoingContext(ctx, md)
}
