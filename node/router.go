package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/tokens"
)

// router is the leases.Backend that serves a request on this node, or forwards it to the leader or
// the delegate.
type router struct {
	*env
	dir     *directory.Directory
	lessors *lessorManager
	backend *localBackend
}

// Open implements leases.Backend.
func (r *router) Open(
	ctx context.Context, session leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	return forward(r, func(to leases.Backend) (leases.Session, error) { return to.Open(ctx, session, domain, on) })
}

// forward makes a call on this node, and follows a redirect.
func forward[T any](r *router, call func(leases.Backend) (T, error)) (none T, err error) {
	if r.ctx.Err() != nil {
		return none, fmt.Errorf("%w: %w", leases.ErrClosed, r.lessors.notServing())
	}
	result, err := call(r.backend)
	redirect, ok := err.(*leases.NotLeaderError)
	if !ok || redirect.Leader == "" {
		return result, err
	}
	conn, err := r.dir.Forward(redirect.Leader)
	if err != nil {
		return none, err
	}
	return call(conn)
}

// Get implements leases.Reader.
func (r *router) Get(ctx context.Context, name string) (leases.State, error) {
	return forward(r, func(to leases.Backend) (leases.State, error) { return to.Get(ctx, name) })
}

// List implements leases.Reader.
func (r *router) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return forward(r, func(to leases.Backend) (leases.Page, error) { return to.List(ctx, prefix, after, limit) })
}

// Queue implements leases.Reader.
func (r *router) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return forward(r, func(to leases.Backend) ([]leases.Waiter, error) { return to.Queue(ctx, name) })
}

// Check implements leases.Reader.
func (r *router) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	return forward(r, func(to leases.Backend) (leases.CheckResult, error) { return to.Check(ctx, name, token) })
}

// Watch implements leases.Reader.
func (r *router) Watch(ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error) error {
	_, err := forward(r, func(to leases.Backend) (struct{}, error) {
		return struct{}{}, to.Watch(ctx, prefix, from, func(b leases.Batch) error {
			from = b.At // a redirect can follow the first batch
			return on(b)
		})
	})
	return err
}
