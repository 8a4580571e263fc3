package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// nodeTimeout is what one node is given to take a change and have it confirmed, and
// completeReadTimeout to hear all others, before another node is asked.
const (
	nodeTimeout         = 5 * time.Second
	completeReadTimeout = time.Minute
)

// anyNodeCall is one that any node can answer.
type anyNodeCall struct {
	timeout      time.Duration // with each node, at most
	fullDeadline bool          // a node may use up the time of those after it: half an answer is one too
	final        func(error) bool
	call         func(context.Context, *link) error
}

// isFinalForRead reports whether err is an answer of a node that any other would give too.
func isFinalForRead(err error) bool { return errors.Is(err, leases.ErrInvalid) }

// isFinalForWrite is refused for what changes something.
func isFinalForWrite(err error) bool {
	for _, word := range []error{checkpoints.ErrStale, peers.ErrUnconfirmed, leases.ErrInvalid, leases.ErrExhausted} {
		if errors.Is(err, word) && !errors.Is(err, leases.ErrUnknownOutcome) {
			return true
		}
	}
	return false
}

// callAnyNode asks one node after another until one has answered, with nil or finally. It
// begins where the last question was answered, or after the node that did not. An error
// that is not final is an unknown outcome where any node left it so.
func (c *Conn) callAnyNode(ctx context.Context, q anyNodeCall) error {
	s := c.newAnyNodeSearch()
	s.timeout, s.fullDeadline = q.timeout, q.fullDeadline
	var final, unknown error
	_, err := c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		err := c.verifyCluster(ctx, l) // before it is asked, as far as can be seen: no other cluster is to take a change
		if err == nil {
			if err = q.call(ctx, l); errors.Is(err, leases.ErrUnknownOutcome) {
				unknown = err
			}
		}
		if err == nil || q.final(err) {
			if other := c.verifyCluster(ctx, l); other != nil { // it leads elsewhere since then
				return other
			}
			c.recordAnyNodeResult(l.addr, true)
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

// newAnyNodeSearch is a search for any node.
func (c *Conn) newAnyNodeSearch() *search {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := newSearch(slices.Concat(c.cfg.Addrs[c.anyNodeStart:], c.cfg.Addrs[:c.anyNodeStart]), "", "")
	s.wanted = "node that answers"
	return s
}

// recordAnyNodeResult lets the next search for any node begin with the one at addr, or after it.
func (c *Conn) recordAnyNodeResult(addr string, answered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.cfg.Addrs, addr)
	if !answered {
		i++
	}
	if i >= 0 {
		c.anyNodeStart = i % len(c.cfg.Addrs)
	}
}
