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

// Leases need the leader, but any member can serve checkpoints, topics and run records. This file makes
// those calls. It stays with one member for as long as that works, and otherwise searches for another
// (search.go). Each call says which errors are final, because another member would return the same
// error, or because repeating the call would be unsafe.

// How long one node may take before the call moves on to the next.
const (
	nodeTimeout         = 5 * time.Second
	arbiterTimeout      = 12 * time.Second // for a request that makes many calls to the arbiter
	completeReadTimeout = time.Minute      // for a read that waits for many members or registers
)

// anyNodeCall is a call that any node can serve. By default, each node gets at most an equal part of the
// caller's deadline.
type anyNodeCall struct {
	timeout      time.Duration // per node
	fullDeadline bool          // one node may use the whole deadline
	long         bool          // the first node may use most of it, because an equal part may be too short for any

	final func(error) bool // reports whether an error ends the call, without trying the next node
	call  func(context.Context, *link) error
}

// isFinalForRead reports whether every other node would also return err. A denial is not final, because
// their policies may differ.
func isFinalForRead(err error) bool { return errors.Is(err, leases.ErrInvalid) && !isAccessError(err) }

// isFinalForWrite reports whether a write that failed with err must not be retried elsewhere. It is for
// idempotent writes, which are repeated after an unknown outcome.
func isFinalForWrite(err error) bool {
	if errors.Is(err, leases.ErrUnknownOutcome) {
		return false
	}
	return isFinalForRead(err) ||
		errs.IsAny(err, checkpoints.ErrStale, peers.ErrUnconfirmed, runs.ErrPaused, leases.ErrExhausted)
}

// readAnyNode is callAnyNode for an ordinary read.
func (c *Conn) readAnyNode(ctx context.Context, timeout time.Duration, call func(context.Context, *link) error) error {
	return c.callAnyNode(ctx, anyNodeCall{timeout: timeout, final: isFinalForRead, call: call})
}

// writeReplicated is callAnyNode for a write of a checkpoint or a topic. The node waits until other
// members have confirmed the write, so it may use the whole deadline.
func (c *Conn) writeReplicated(
	ctx context.Context, final func(error) bool, write func(context.Context, *link) (peers.Receipt, error),
) (peers.Receipt, error) {
	var receipt peers.Receipt
	call := func(ctx context.Context, l *link) error {
		var err error
		receipt, err = write(ctx, l)
		return err
	}

	err := c.callAnyNode(ctx, anyNodeCall{timeout: nodeTimeout, fullDeadline: true, final: final, call: call})
	return receipt, err
}

// callAnyNode tries the nodes in turn until one succeeds or returns a final error. It starts at the
// last node that responded. If all fail and any outcome was unknown, so is the overall outcome.
func (c *Conn) callAnyNode(ctx context.Context, req anyNodeCall) error {
	s := c.newAnyNodeSearch()
	s.timeout = req.timeout
	s.fullDeadline = req.fullDeadline
	s.long = req.long

	var result error // of the node that ended the search
	outcomeUnknown := false

	// The function returns an error to try the next node, and nil to end the search. A final error
	// therefore leaves through result.
	_, err := c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		// Verify first, to avoid writing to another cluster.
		err := c.verifyCluster(ctx, l)
		if err == nil {
			err = req.call(ctx, l)
			outcomeUnknown = outcomeUnknown || errors.Is(err, leases.ErrUnknownOutcome)
		}
		if err != nil && !req.final(err) {
			const stay = false
			c.recordAnyNodeResult(l.addr, stay)
			return err
		}

		// Verify again, because the link may have reconnected meanwhile.
		if err := c.verifyCluster(ctx, l); err != nil {
			return err
		}

		// If this node cannot reach the arbiter, the external store that some of these calls need,
		// the next call starts at another, which may.
		c.recordAnyNodeResult(l.addr, !peers.NeedsArbiter(err))
		result = err
		return nil
	})
	if err == nil {
		return result
	}

	if outcomeUnknown && !errors.Is(err, leases.ErrUnknownOutcome) {
		return fmt.Errorf("%w: %w", leases.ErrUnknownOutcome, err)
	}
	return err
}

func (c *Conn) newAnyNodeSearch() *search {
	c.mu.Lock()
	defer c.mu.Unlock()

	s := newSearch(rotated(c.addrs, c.anyNodeStart), c.anyNodeFirst, avoidNone)
	s.wanted = "available node"
	c.anyNodeFirst = ""
	return s
}

// recordAnyNodeResult makes the next call start at addr if stay is set, and after addr otherwise.
func (c *Conn) recordAnyNodeResult(addr string, stay bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// A discovered address has no index among the configured ones, so it needs anyNodeFirst.
	i := slices.Index(c.addrs, addr)
	discovered := i < 0

	switch {
	case discovered && stay:
		c.anyNodeFirst = addr
	case discovered:
		c.anyNodeFirst = ""
	case stay:
		c.anyNodeStart = i
		c.anyNodeFirst = ""
	default:
		c.anyNodeStart = (i + 1) % len(c.addrs)
	}
}
