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

// changeTime is what one node is given to take a change and have it confirmed, and
// completeTime to hear all others, before another node is asked.
const (
	changeTime   = 5 * time.Second
	completeTime = time.Minute
)

// question is one that any node can answer.
type question struct {
	patience time.Duration // with each node, at most
	alone    bool          // a node may use up the time of those after it: half an answer is one too
	final    func(error) bool
	ask      func(context.Context, *link) error
}

// refused reports whether err is an answer of a node that any other would give too.
func refused(err error) bool { return errors.Is(err, leases.ErrInvalid) }

// decided is refused for what changes something.
func decided(err error) bool {
	for _, word := range []error{checkpoints.ErrStale, peers.ErrUnconfirmed, leases.ErrInvalid, leases.ErrExhausted} {
		if errors.Is(err, word) && !errors.Is(err, leases.ErrUnknownOutcome) {
			return true
		}
	}
	return false
}

// anyone asks one node after another until one has answered, with nil or finally. It
// begins where the last question was answered, or after the node that did not. An error
// that is not final is an unknown outcome where any node left it so.
func (c *Conn) anyone(ctx context.Context, q question) error {
	s := c.newTurn()
	s.patience, s.alone = q.patience, q.alone
	var final, unknown error
	_, err := c.walk(ctx, s, func(ctx context.Context, l *link, _ *search) error {
		err := c.recognize(ctx, l) // before it is asked, as far as can be seen: no other cluster is to take a change
		if err == nil {
			if err = q.ask(ctx, l); errors.Is(err, leases.ErrUnknownOutcome) {
				unknown = err
			}
		}
		if err == nil || q.final(err) {
			if other := c.recognize(ctx, l); other != nil { // it leads elsewhere since then
				return other
			}
			c.turnTo(l.addr, true)
			final = err
			return nil
		}
		c.turnTo(l.addr, false)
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

// newTurn is a search for any node.
func (c *Conn) newTurn() *search {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := newSearch(slices.Concat(c.cfg.Addrs[c.turn:], c.cfg.Addrs[:c.turn]), "", "")
	s.wanted = "node that answers"
	return s
}

// turnTo lets the next search for any node begin with the one at addr, or after it.
func (c *Conn) turnTo(addr string, answered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.Index(c.cfg.Addrs, addr)
	if !answered {
		i++
	}
	if i >= 0 {
		c.turn = i % len(c.cfg.Addrs)
	}
}
