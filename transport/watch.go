package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Watch implements leases.Reader on any node. If that node fails, it returns leases.ErrUnavailable
// and the next Watch tries the node last. It returns leases.ErrMissed if no reachable node has
// enough history.
func (c *Conn) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	if err := wire.ValidateWatch(prefix, from); err != nil {
		return err
	}

	open := func(
		ctx context.Context, cc grpc.ClientConnInterface,
	) (grpc.ServerStreamingClient[coorddv1.WatchResponse], error) {
		return coorddv1.NewCoorddClient(cc).Watch(ctx,
			&coorddv1.WatchRequest{Prefix: prefix, Epoch: from.Epoch, Revision: from.Revision})
	}

	w := &watch{conn: c, domain: leases.DomainOf(prefix)}
	stopped := false
	err := readStream(ctx, c, w.find, open, func(r *coorddv1.WatchResponse) error {
		b, err := wire.FromWatchResponse(r)
		if err == nil {
			err = on(b)
			stopped = err != nil
		}
		return err
	})
	if err == nil || errors.Is(err, leases.ErrNotLeader) && !stopped { // a free domain now has a delegate
		err = &leases.UnavailableError{Reason: fmt.Sprintf("the node at %s ended the watch", dialAddr(w.addr))}
		if w.domain != "" {
			err = &leases.UnavailableError{Reason: "the delegate of " + w.domain + " has changed"}
		}
	}
	if !stopped && ctx.Err() == nil && !errors.Is(err, leases.ErrMissed) && !policyChanged(err) {
		w.avoidNode()
	}
	return err
}

// watch tracks which node serves a Watch.
type watch struct {
	conn   *Conn
	domain string
	addr   string // empty until a node is found, and for a domain
}

// find is a nodeFinder.
func (w *watch) find(ctx context.Context, begin func(context.Context, *link) error) error {
	c := w.conn
	var rejected, unauthenticated error
	mayAccept := false // some node has not rejected the token
	visit := func(try context.Context, l *link, _ *search) error {
		err := c.verifyUnknown(try, l)
		if err == nil {
			err = begin(try, l)
		}
		if err == nil {
			err = c.verifyCluster(try, l)
		}
		if errors.Is(err, leases.ErrMissed) || isFinalForRead(err) {
			rejected = err // keep the last rejection
		} else if errors.Is(err, leases.ErrUnauthenticated) {
			unauthenticated = err
		} else {
			mayAccept = true
		}
		return err
	}

	var err error
	if w.domain != "" {
		err = c.searchFor(ctx, w.domain, visit)
	} else {
		c.mu.Lock()
		s := newSearch(c.addrs, "", c.watchAvoid)
		c.mu.Unlock()
		s.wanted = "available node"
		w.addr, err = c.walk(ctx, s, visit)
	}
	if err == nil {
		return nil
	} else if !mayAccept { // a watch has no timeout that would end its retries
		rejected = cmp.Or(rejected, unauthenticated)
	}
	return cmp.Or(rejected, err)
}

// avoidNode makes the next watch try the other nodes first.
func (w *watch) avoidNode() {
	if w.addr != "" {
		w.conn.mu.Lock()
		defer w.conn.mu.Unlock()
		w.conn.watchAvoid = w.addr
	}
}
