package node

import (
	"cmp"
	"context"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/tokens"
)

// localBackend serves requests from this node's lessors. It never forwards them.
type localBackend struct {
	*env
	local    *localMember
	driver   *authorityDriver
	lessors  *lessorManager
	watches  *watchMonitor
	domains  *domains.Manager
	renewals *renewalAdvisor
}

// Open implements leases.Backend.
func (b *localBackend) Open(
	ctx context.Context, session leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	if session.IsZero() {
		return nil, &leases.InvalidError{Field: "session", Value: "none", Want: "16 random bytes"}
	}

	quota := server.CallerOf(ctx).Quota
	if domain == "" {
		le, err := b.lessors.require()
		if err != nil {
			return nil, err
		}
		return le.Open(session, b.info(""), on, quota)
	}
	if err := leases.ValidateDomain(domain); err != nil {
		return nil, err
	}

	d, err := b.domains.Take(ctx, domain, quota(domain))
	if err != nil {
		return nil, err
	}
	return d.Lessor.Open(session, b.info(domain), on, quota)
}

// info describes a session in a domain, or outside domains if that is empty.
func (b *localBackend) info(domain string) leases.Info {
	info := leases.Info{
		Cluster: b.local.identity().Cluster, Node: b.cfg.Name, MaxClockDrift: leases.MaxClockDrift,
		ElectionTimeout: b.cfg.ElectionTimeout, RenewInterval: b.renewals.embeddedInterval(domain),
	}
	if domain == "" { // takeovers do not affect delegated leases
		root, _ := b.driver.root()
		info.MaxTTL, info.AuthorityLease = b.cfg.MaxTTL, root.Params.Lease()
	}
	return info
}

// reader responds to reads of some names.
type reader interface {
	Get(ctx context.Context, name string) (leases.State, error)
	List(ctx context.Context, prefix, after string, limit int) (leases.Page, error)
	Queue(ctx context.Context, name string) ([]leases.Waiter, error)
	Check(ctx context.Context, h leases.Ref) (leases.CheckResult, error)
}

// read calls the local reader for a name or prefix, unless invalid is set.
func read[T any](
	ctx context.Context, b *localBackend, name string, invalid error, call func(reader) (T, error),
) (none T, err error) {
	if invalid != nil {
		return none, invalid
	}

	le, err := b.lessorFor(ctx, name)
	switch {
	case err != nil:
		return none, err
	case le == nil:
		return call(domains.Free{})
	}
	return call(le)
}

// lessorFor returns the local lessor for a name or prefix. It returns nil if that is in a domain
// without a delegate.
func (b *localBackend) lessorFor(ctx context.Context, name string) (*lessor.Lessor, error) {
	domain := leases.DomainOf(name)
	if domain == "" {
		return b.lessors.require()
	}
	d, err := b.domains.Find(ctx, domain)
	if d == nil {
		return nil, err
	}
	return d.Lessor.Lessor, nil
}

// Get implements leases.Reader.
func (b *localBackend) Get(ctx context.Context, name string) (leases.State, error) {
	return read(ctx, b, name, leases.ValidateName(name),
		func(r reader) (leases.State, error) { return r.Get(ctx, name) })
}

// List implements leases.Reader.
func (b *localBackend) List(ctx context.Context, prefix, after string, limit int) (leases.Page, error) {
	return read(ctx, b, prefix, leases.ValidateList(prefix, after, limit), func(r reader) (leases.Page, error) {
		return r.List(ctx, prefix, after, limit)
	})
}

// Queue implements leases.Reader.
func (b *localBackend) Queue(ctx context.Context, name string) ([]leases.Waiter, error) {
	return read(ctx, b, name, leases.ValidateName(name),
		func(r reader) ([]leases.Waiter, error) { return r.Queue(ctx, name) })
}

// Check implements leases.Reader.
func (b *localBackend) Check(ctx context.Context, name string, token tokens.Token) (leases.CheckResult, error) {
	h := leases.Ref{Name: name, Token: token}
	return read(ctx, b, name, h.Validate(), func(r reader) (leases.CheckResult, error) { return r.Check(ctx, h) })
}

// breakLease breaks a lease that this node serves.
func (b *localBackend) breakLease(ctx context.Context, h leases.Ref, now bool) (leases.BreakResult, error) {
	if err := h.Validate(); err != nil {
		return leases.BreakResult{}, err
	}
	le, err := b.lessorFor(ctx, h.Name)
	if le == nil {
		return leases.BreakResult{}, cmp.Or(err, error(&leases.NotHeldError{Name: h.Name, Token: h.Token}))
	}
	return le.Break(ctx, h, now)
}

// Watch implements leases.Reader.
func (b *localBackend) Watch(
	ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error,
) error {
	if err := leases.ValidatePart("prefix", prefix); err != nil {
		return err
	}

	watch := b.watches.watchTable
	if leases.DomainOf(prefix) != "" {
		watch = b.domains.Watch
	}

	b.metrics.watchers.Inc()
	defer b.metrics.watchers.Dec()
	err := watch(ctx, prefix, from, on)
	b.metrics.countDroppedWatch(err)
	return err
}
