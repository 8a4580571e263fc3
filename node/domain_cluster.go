package node

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// domainCluster implements domains.Cluster.
type domainCluster struct {
	*env
	dir     *directory.Directory
	local   *localMember
	driver  *authorityDriver
	lessors *lessorManager
	router  *router
	prober  *prober
	tokens  *tokenVerifier
}

func (c *domainCluster) Get(ctx context.Context, name string) (leases.State, error) {
	return c.router.Get(ctx, name)
}

func ownDomains(m *domains.Manager) (all []*peerv1.Domain) {
	for _, s := range m.Status() {
		all = append(all, &peerv1.Domain{Name: s.Name, Leases: uint32(s.Leases), Waiters: uint32(s.Waiters)})
	}
	return all
}

// fullestDomainQuotas returns as much of the use of m's domains as another member's status can show.
func fullestDomainQuotas(m *domains.Manager, policy *auth.Policy) (all []*coorddv1.QuotaUse) {
	fullest, others := rankQuotas(m.QuotaUse(policy.Quotas(auth.Acquire)))
	for _, u := range append(others, fullest) {
		if u.Used > 0 {
			all = append(all, quotaProto(u))
		}
	}
	return all
}

func (c *domainCluster) HasInvalidCertificate() bool {
	cert := c.certificate.Load()
	return cert != nil && cert.Err != nil
}

func (c *domainCluster) Epoch() uint32 { return c.tokens.NewestEpoch() }

func (c *domainCluster) InGrace() bool {
	root, _ := c.driver.root()
	return root.Mode == authority.Fallback && !root.GraceDone
}

func (c *domainCluster) LessorConfig() lessor.Config {
	config := c.lessors.lessorConfig(0, c.log)
	config.Limits.Leases = (4*c.cfg.MaxLeases + c.cfg.MaxDomains - 1) / c.cfg.MaxDomains // it has no log or snapshots
	return config
}

func (c *domainCluster) Cached(name string) (l *leases.Lease) {
	if root, _ := c.driver.root(); root.Mode == authority.Fallback && c.lessors.active() != nil {
		return c.tokens.cachedLease(name)
	}
	c.fsm.View(func(t *table.Table) { l, _ = t.Get(name) })
	return l
}

func (c *domainCluster) Members() (self domains.Member, others []domains.Member) {
	for _, e := range c.dir.Reachable() {
		others = append(others, domains.Member{
			Name:            e.Name,
			Site:            e.Site,
			Address:         e.Address,
			Domains:         len(e.Domains),
			Expiring:        isExpiring(e),
			Stopping:        e.Stopping,
			RecentlyStarted: e.RecentlyStarted,
			Requested:       e.RequestedDomains,
			Used:            e.UsedDomains,
		})
	}
	return domains.Member{Name: c.cfg.Name, Site: c.cfg.Site, Address: c.cfg.Advertise}, others
}

func (c *domainCluster) Probe(member domains.Member, timeout time.Duration) bool {
	resp, err := c.prober.helloWithin(member.Address, timeout)
	return err == nil && resp.GetSelf().GetName() == member.Name && !resp.GetSelf().GetStopping()
}

// remoteDelegate returns the other member that last held a domain, as far as this node knows.
func (c *domainCluster) remoteDelegate(domain string) (Delegate, bool) {
	if root, _ := c.driver.root(); root.Mode == authority.Fallback { // this node may never read the domain's shard
		for _, e := range c.dir.Reachable() {
			if slices.ContainsFunc(e.Domains, func(d *peerv1.Domain) bool { return d.GetName() == domain }) {
				return Delegate{Name: e.Name, Site: e.Site, Address: e.Address}, true
			}
		}
		return Delegate{}, false
	}

	l := c.Cached(domain)
	if l == nil || l.Owner.Label == c.cfg.Name {
		return Delegate{}, false
	}
	return Delegate{Name: l.Owner.Label, Site: l.Owner.Site, Address: string(l.Attributes)}, true
}

func (c *domainCluster) Silent() (silent []domains.Member) {
	for _, e := range c.dir.Silent() {
		silent = append(silent, domains.Member{Name: e.Name, Site: e.Site, Address: e.Address, Stopping: e.Stopping})
	}
	return silent
}

// DomainTTL returns a TTL that covers the longest sub-lease, a renewal interval and a takeover (D6).
// A cluster without an arbiter uses the same TTL as one with the defaults.
func (c *domainCluster) DomainTTL() time.Duration {
	root, known := c.driver.root()
	if !known {
		return timing.DomainTTL(c.cfg.MaxDelegatedTTL, authority.DefaultLease, c.cfg.ElectionTimeout)
	}
	ttl := timing.DomainTTL(c.cfg.MaxDelegatedTTL, root.Params.Lease(), c.cfg.ElectionTimeout)
	if root.Mode == authority.Fallback || !c.driver.arbiterUsable() { // the ceiling cannot rise
		c.driver.view(func(m *authority.Machine, _ clock.Instant) { ttl = min(ttl, m.Ceiling()) })
	}
	return ttl
}

// Send tries this node or the leader. Every second retry goes to another member instead, which may
// have a better connection to the leader or the arbiter.
func (c *domainCluster) Send(ctx context.Context, r *delegation.Request, failures int) delegation.Response {
	le, err := c.lessors.require()
	redirect, _ := errors.AsType[*leases.NotLeaderError](err)
	_, others := c.Members()
	others = domains.Staying(others)
	switch {
	case failures > 0 && failures%2 == 0 && len(others) > 0:
		return c.sendTo(ctx, others[failures/2%len(others)].Address, r)
	case le != nil:
		return le.ServeDelegate(ctx, r.Op, r.Proof)
	case redirect != nil && redirect.Leader != "":
		return c.sendTo(ctx, redirect.Leader, r)
	}
	return delegation.Response{Err: err}
}

func (c *domainCluster) sendTo(ctx context.Context, address string, r *delegation.Request) delegation.Response {
	client, err := c.dir.Dial(address)
	if err != nil {
		return delegation.Response{Err: err}
	}

	resp, err := client.Delegate(ctx, &peerv1.DelegateRequest{
		Cluster: idBytes(c.local.identity().Cluster), Op: table.AppendOp(nil, r.Op), Proof: r.Proof[:],
	})

	grant := leases.Grant{Token: tokens.Token(resp.GetToken()), AcquiredAt: time.UnixMilli(resp.GetAcquiredAtUnixMs())}
	copy(grant.Proof[:], resp.GetProof())
	return delegation.Response{
		Grant: grant, Err: wire.FromGRPC(err),
		Block: table.Block{
			First: tokens.Token(resp.GetBlockFirst()), Count: resp.GetBlockCount(), Stride: resp.GetBlockStride(),
		},
	}
}

// HandOver uses a new connection. If the successor has just restarted, the shared one rejects calls
// until its backoff ends.
func (c *domainCluster) HandOver(ctx context.Context, address string, h domains.Handover) error {
	peer, err := c.dir.Dial(address)
	if err != nil {
		return err
	}
	if c.cfg.TLS.Status().Err == nil { // otherwise only the open connection works; the last poll may not know yet
		conn, err := c.dir.NewConn(address)
		if err != nil {
			return err
		}
		defer conn.Close()
		peer = peerv1.NewPeerClient(conn)
	}

	stream, err := peer.TakeDomain(ctx)
	if err != nil {
		return wire.FromGRPC(err)
	}

	// A failed Send returns only EOF. CloseAndRecv returns the real error.
	_ = stream.Send(&peerv1.TakeDomainRequest{
		Cluster: idBytes(c.local.identity().Cluster), Domain: h.Name, Token: uint64(h.Token),
		TtlMs: server.MillisUp(h.TTL),
		Epoch: h.At.Epoch, Revision: h.At.Revision, Count: uint32(len(h.Leases)),
	})

	for part := range slices.Chunk(h.Leases, table.MaxPart) {
		_ = stream.Send(&peerv1.TakeDomainRequest{
			Leases: table.AppendOp(nil, table.Op{Kind: table.KindImportPart, Leases: part}),
		})
	}

	_, err = stream.CloseAndRecv()
	return wire.FromGRPC(err)
}
