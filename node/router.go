package node

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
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
	return forward(r, func(to leases.Backend) (leases.Session, error) {
		s, err := to.Open(ctx, session, domain, on)
		if err != nil {
			return nil, err
		}

		// A domain that has just moved here must not be reached through the network from now on.
		redirectedHere := domain != "" && to != r.backend && s.Info().Node == r.cfg.Name
		if redirectedHere {
			s.Close()
			return r.backend.Open(ctx, session, domain, on)
		}
		return s, nil
	})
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

// tryRenew forwards a renewal to the Raft leader in one round trip, where a session takes three. In
// fallback mode a renewal may be slow, so it needs a session.
func (r *router) tryRenew(ctx context.Context, session leases.ID, held leases.Ref) (decided bool, err error) {
	_, err = r.lessors.require()
	redirect, ok := err.(*leases.NotLeaderError) // only in Raft mode
	if !ok || redirect.Leader == "" || leases.DomainOf(held.Name) != "" {
		return false, nil
	}
	conn, err := r.dir.Forward(redirect.Leader)
	if err != nil {
		return false, err
	}
	return conn.TryRenew(ctx, session, held)
}

// recovery says whether this node will take over after it has lost the majority. It does not if it cannot
// reach the arbiter, or if the majority has a leader. The result is known only while holders with the
// default TTL are at risk. After that, their retries would only waste CPU.
func (r *router) recovery() admission.Recovery {
	g := r.lessors.local.raftGroup()
	driver := r.lessors.driver
	if g == nil {
		return admission.RecoveryUnknown
	}

	alone := time.Since(g.Raft.LastContact())
	margin := r.voterMargin(g.Servers())
	_, leader := g.Raft.LeaderWithID()
	if leader == "" && margin > 0 && !g.Raft.LastContact().IsZero() && r.othersHaveLeader(alone) {
		return admission.RecoveryElsewhere
	}

	stalemate := margin == 0 && !driver.inUse() // neither half can serve
	if leader != "" || alone > leases.DefaultTTL || margin > 0 || stalemate {
		return admission.RecoveryUnknown
	}

	recovery := admission.RecoveryElsewhere
	if driver.inUse() && driver.writes.Err() == nil {
		driver.view(func(m *authority.Machine, now clock.Instant) {
			// A leader without a majority may write until it notices.
			if m.ArbiterReachable(now) && !m.LeaderWroteWithin(now, alone-2*r.cfg.ElectionTimeout) {
				recovery = admission.RecoveryHere
			}
		})
	}
	return recovery
}

// othersHaveLeader reports whether a peer still has a leader, although this node has had none for the time alone.
// A follower needs up to 1.5 election timeouts to notice a crash, or longer under load, and its response may be late.
func (r *router) othersHaveLeader(alone time.Duration) bool {
	noticed := r.clock.Now().Add(4*r.cfg.ElectionTimeout - alone)
	return slices.ContainsFunc(r.dir.Reachable(), func(p directory.Peer) bool {
		return p.HasLeader && noticed.Before(p.HasLeaderAt)
	})
}

// voterMargin returns the number of voters that this node reaches, minus the number of the others.
func (r *router) voterMargin(servers []raft.Server) (margin int) {
	self := r.lessors.local.identity().ServerID()
	for _, s := range servers {
		switch _, alive := r.dir.Alive(string(s.ID)); {
		case s.Suffrage != raft.Voter:
		case alive || string(s.ID) == self:
			margin++
		default:
			margin--
		}
	}
	return margin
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
