package transport

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// Watch is described at leases.Directory. Any node will do; each address is asked
// at most once, where the last watch broke comes last. When the node breaks it
// ends with leases.ErrUnavailable: the next Watch asks another one. It ends with
// leases.ErrMissed where none of the nodes that answered remembers enough.
func (c *Conn) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	if err := wire.ValidateWatch(prefix, from); err != nil {
		return err
	}
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[coorddv1.WatchResponse], error) {
		return coorddv1.NewCoorddClient(cc).Watch(ctx, &coorddv1.WatchRequest{Prefix: prefix, Epoch: from.Epoch, Revision: from.Revision})
	}
	w := &watch{conn: c}
	left := false
	err := readStream(ctx, c, w.find, open, func(r *coorddv1.WatchResponse) error {
		b, err := wire.FromWatchResponse(r)
		if err == nil {
			err = on(b)
			left = err != nil
		}
		return err
	})
	if err == nil {
		err = &leases.UnavailableError{Reason: fmt.Sprintf("the node at %s ended the watch", w.addr)}
	}
	if !left && ctx.Err() == nil && !errors.Is(err, leases.ErrMissed) {
		w.avoidNode()
	}
	return err
}

// watch is whom a Watch asks.
type watch struct {
	conn *Conn
	addr string // of the node that tells; empty: none does yet
}

// find is a finding.
func (w *watch) find(ctx context.Context, begin func(context.Context, *link) error) error {
	c := w.conn
	c.mu.Lock()
	s := newSearch(c.cfg.Addrs, "", c.watchAvoid)
	c.mu.Unlock()
	s.wanted = "node that tells changes"
	var refused error
	addr, err := c.walk(ctx, s, func(try context.Context, l *link, _ *search) error {
		err := begin(try, l)
		if err == nil {
			err = c.verifyCluster(try, l)
		}
		if errors.Is(err, leases.ErrMissed) || errors.Is(err, leases.ErrInvalid) {
			refused = err // by the last one that did
		}
		return err
	})
	w.addr = addr
	if err != nil && refused != nil {
		return refused
	}
	return err
}

// avoidNode lets the next watch ask another node first.
func (w *watch) avoidNode() {
	if w.addr != "" {
		w.conn.mu.Lock()
		defer w.conn.mu.Unlock()
		w.conn.watchAvoid = w.addr
	}
}
