package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// How long one node may take before the call moves on to the next.
const (
	nodeTimeout         = 5 * time.Second
	arbiterTimeout      = 12 * time.Second // for a request that makes many calls to the arbiter
	completeReadTimeout = time.Minute
)

// anyNodeCall is a call that any node can serve.
type anyNodeCall struct {
	timeout      time.Duration // per node
	fullDeadline bool          // one node may use the whole deadline
	long         bool          // the first node may use most of it, because an equal part may be too short for any
	final        func(error) bool
	call         func(context.Context, *link) error
}

// isFinalForRead reports whether every other node would also return err. Their policies may differ.
func isFinalForRead(err error) bool { return errors.Is(err, leases.ErrInvalid) && !isAccessError(err) }

// isFinalForWrite reports whether a write that failed with err must not be retried elsewhere.
func isFinalForWrite(err error) bool {
	return !errors.Is(err, leases.ErrUnknownOutcome) && (isFinalForRead(err) ||
		errs.IsAny(err, checkpoints.ErrStale, peers.ErrUnconfirmed, runs.ErrPaused, leases.ErrExhausted))
}

// callAnyNode tries the nodes in turn until one succeeds or returns a final error. It starts at the
// last node that responded. If all fail and any outcome was unknown, so is the overall outcome.
func (c *Conn) callAnyNode(ctx context.Context, q anyNodeCall) error {
	s := c.newAnyNodeSearch()
	s.timeout = q.timeout
	s.fullDeadline = q.fullDeadline
	s.long = q.long
	var final, unknown error
	_, err := c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		err := c.verifyCluster(ctx, l) // check first, to avoid writing to another cluster
		if err == nil {
			if err = q.call(ctx, l); errors.Is(err, leases.ErrUnknownOutcome) {
				unknown = err
			}
		}
		if err == nil || q.final(err) {
			if other := c.verifyCluster(ctx, l); other != nil { // the link may have reconnected meanwhile
				return other
			}
			c.recordAnyNodeResult(l.addr, !peers.NeedsArbiter(err)) // the next node may reach it
			final = err
			return nil
		}
		c.recordAnyNodeResult(l.addr, false)
		return err
	})

	switch {
	case err == nil:
		return final
	case unknown != nil && !errors.Is(err, leases.ErrUnknownOutcome):
		return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, err)
	}
	return err
}

func (c *Conn) newAnyNodeSearch() *search {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := newSearch(slices.Concat(c.addrs[c.anyNodeStart:], c.addrs[:c.anyNodeStart]), c.anyNodeFirst, "")
	c.anyNodeFirst = ""
	s.wanted = "available node"
	return s
}

// recordAnyNodeResult makes the next call start at addr if it responded, and after addr otherwise.
func (c *Conn) recordAnyNodeResult(addr string, responded bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.addrs, addr)
	switch {
	case i < 0 && responded:
		c.anyNodeFirst = addr
	case i < 0:
		c.anyNodeFirst = ""
	case responded:
		c.anyNodeStart = i
		c.anyNodeFirst = ""
	default:
		c.anyNodeStart = (i + 1) % len(c.addrs)
	}
}
