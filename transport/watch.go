package transport

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// A watch is a stream of the changes to leases. Any member can serve one for replicated leases. The
// names in a domain, such as @jobs/42, exist only at the member that is the domain's delegate, so their
// watch must go there. readStream (stream.go) runs the stream. This file chooses the node, and decides
// which errors the caller should retry.

// Watch implements leases.Reader on any node. If that node fails, it returns leases.ErrUnavailable
// and the next Watch tries the node last. It returns leases.ErrMissed if no reachable node has
// enough history.
func (c *Conn) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	if err := wire.ValidateWatch(prefix, from); err != nil {
		return err
	}

	type response = coorddv1.WatchResponse
	open := func(ctx context.Context, cc grpc.ClientConnInterface) (grpc.ServerStreamingClient[response], error) {
		req := &coorddv1.WatchRequest{Prefix: prefix, Epoch: from.Epoch, Revision: from.Revision}
		return coorddv1.NewCoorddClient(cc).Watch(ctx, req)
	}

	w := &watch{conn: c, domain: leases.DomainOf(prefix)}
	stoppedByCaller := false
	err := readStream(ctx, c, w.find, open, func(resp *response) error {
		batch, err := wire.FromWatchResponse(resp)
		if err != nil {
			return err
		}

		err = on(batch)
		stoppedByCaller = err != nil
		return err
	})
	if stoppedByCaller {
		return err
	}

	// A watch has no natural end. A redirect means that the domain had no delegate when the watch
	// began, and now has one.
	if err == nil || errors.Is(err, leases.ErrNotLeader) {
		err = w.endedError()
	}

	nodeFailed := ctx.Err() == nil && !errors.Is(err, leases.ErrMissed) && !policyChanged(err)
	if nodeFailed {
		w.avoidNode()
	}
	return err
}

// watch tracks which node serves a Watch.
type watch struct {
	conn   *Conn
	domain string // empty for replicated leases
	addr   string // empty until a node is found, and for a domain
}

// find is a nodeFinder. If it finds no node, it prefers an error that tells the caller not to retry,
// because a watch has no timeout that would end its retries.
func (w *watch) find(ctx context.Context, begin func(context.Context, *link) error) error {
	var (
		rejected        error // the last rejection of the request itself, or of its position
		unauthenticated error // the last rejection of the client's token
		mayAccept       bool  // some node has failed for another reason, and may accept the token
	)

	err := w.search(ctx, func(try context.Context, l *link, _ *search) error {
		err := w.beginAt(try, l, begin)
		switch {
		case errors.Is(err, leases.ErrMissed), isFinalForRead(err):
			rejected = err
		case errors.Is(err, leases.ErrUnauthenticated):
			unauthenticated = err
		default:
			mayAccept = true
		}
		return err
	})

	switch {
	case err == nil:
		return nil
	case rejected != nil:
		return rejected
	case unauthenticated != nil && !mayAccept:
		return unauthenticated
	default:
		return err
	}
}

// search calls visit on the nodes that may serve the watch, until it returns nil.
func (w *watch) search(ctx context.Context, visit visitor) error {
	c := w.conn
	if w.domain != "" {
		return c.searchFor(ctx, w.domain, visit)
	}

	c.mu.Lock()
	const noFirst = "" // keep the configured order
	s := newSearch(c.addrs, noFirst, c.watchAvoid)
	c.mu.Unlock()
	s.wanted = "available node"

	addr, err := c.walk(ctx, s, visit)
	w.addr = addr
	return err
}

// beginAt opens the stream at l. It verifies the cluster, in which alone the position has a meaning.
func (w *watch) beginAt(try context.Context, l *link, begin func(context.Context, *link) error) error {
	if err := w.conn.verifyUnknown(try, l); err != nil {
		return err
	}
	if err := begin(try, l); err != nil {
		return err
	}
	return w.conn.verifyCluster(try, l)
}

// endedError is the error for a watch that the node has ended, and that the caller should start again.
func (w *watch) endedError() error {
	if w.domain != "" {
		return &leases.UnavailableError{Reason: "the delegate of " + w.domain + " has changed"}
	}
	return &leases.UnavailableError{Reason: fmt.Sprintf("the node at %s ended the watch", dialAddr(w.addr))}
}

// avoidNode makes the next watch try the other nodes first.
func (w *watch) avoidNode() {
	if w.addr == "" {
		return
	}

	w.conn.mu.Lock()
	defer w.conn.mu.Unlock()

	w.conn.watchAvoid = w.addr
}
