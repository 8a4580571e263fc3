package transport

import (
	"context"
	"errors"
	"maps"
	"time"

	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport/internal/wire"
)

const (
	// maxDelegates limits the cached delegate addresses.
	maxDelegates = 4096
	// retryAfterTimeout is how long other members forward to a delegate that did not respond.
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

// visitor makes a call at one node of a search. It returns nil if the search is over.
type visitor func(context.Context, *link, *search) error

// searchFor finds the node that serves a domain, or the serving node if domain is empty.
func (c *Conn) searchFor(ctx context.Context, domain string, visit visitor) error {
	if domain == "" {
		return c.search(ctx, visit)
	}
	forwardable, err := c.searchDelegate(ctx, domain, visit)
	if err != nil && forwardable && !contextDone(ctx) {
		_, err = c.searchDelegate(ctx, domain, visit)
	}
	return err
}

// searchDelegate starts at the last known delegate and then tries the addresses in their configured
// order, because the first member asked takes a free domain. A member forwards the call if its
// delegate is known to be unreachable. forwardable reports that this has just become known.
func (c *Conn) searchDelegate(ctx context.Context, domain string, visit visitor) (forwardable bool, err error) {
	c.mu.Lock()
	s := newSearch(c.cfg.Addrs, c.delegates[domain], "")
	delete(c.delegates, domain)
	for _, addr := range c.cfg.Addrs {
		if c.unreachableError(addr) != nil && addr != s.queue[len(s.queue)-1] {
			s.add(addr, false)
		}
	}
	c.mu.Unlock()
	s.wanted, s.domain = "delegate for "+domain, domain
	addr, err := c.walk(ctx, s, func(try context.Context, l *link, s *search) error {
		err := visit(try, l, s)
		if c.recordReachability(try, l, err) && l.addr == s.leader {
			forwardable = true
		}
		redirect, ok := errors.AsType[*leases.NotLeaderError](err)
		if !ok {
			return err
		}
		c.mu.Lock()
		direct := c.unreachableError(redirect.Leader)
		c.mu.Unlock()
		if direct == nil {
			return err
		}
		forwarded := visit(metadata.AppendToOutgoingContext(try, wire.ForwardHeader, "true"), l, s)
		if !errors.Is(forwarded, leases.ErrUnavailable) {
			return forwarded
		}
		s.failures = append(s.failures, failure{redirect.Leader, direct})
		return err
	})
	if err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.delegates) == maxDelegates {
			clear(c.delegates)
		}
		c.delegates[domain] = addr
	}
	return forwardable, err
}

// recordReachability records the result of a call on l, and reports whether the node was silent.
func (c *Conn) recordReachability(try context.Context, l *link, err error) (silent bool) {
	silent = err != nil && (contextDone(try) || l.cc.GetState() != connectivity.Ready)
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.unreachable, func(addr string, u unreachable) bool {
		return addr == l.addr || time.Now().After(u.until)
	})
	switch {
	case silent && contextDone(try):
		c.unreachable[l.addr] = unreachable{err, time.Now().Add(retryAfterTimeout)}
	case silent:
		c.unreachable[l.addr] = unreachable{err, time.Now().Add(retryAfterRefusal)}
	}
	return silent
}

// unreachableError returns why addr recently failed, or nil. The caller must hold mu.
func (c *Conn) unreachableError(addr string) error {
	if u, ok := c.unreachable[addr]; ok && !time.Now().After(u.until) {
		return u.err
	}
	return nil
}

// withHeaders returns ctx with the outgoing headers of from. A stream outlives the try that opens it.
func withHeaders(ctx, from context.Context) context.Context {
	if md, ok := metadata.FromOutgoingContext(from); ok && len(md.Get(wire.ForwardHeader)) > 0 {
		return metadata.AppendToOutgoingContext(ctx, wire.ForwardHeader, "true")
	}
	return ctx
}
