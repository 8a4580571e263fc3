package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/delegation"
	"github.com/coordd/coordd/internal/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
)

// Domain describes a domain as seen by this node.
type Domain struct {
	Name, Delegate string
	// Reported means that the delegate recently confirmed that it serves the domain. Otherwise the
	// counts are unknown: the delegation is very new, or it is blocked.
	Reported        bool
	Leases, Waiters int
	// Blocked means that the delegate does not serve the domain, as far as this node can tell. The
	// domain then grants nothing until it expires.
	Blocked bool
}

func (n *Node) newDomains() *domains.Manager {
	return domains.New(n.ctx, domains.Config{
		Cluster: domainCluster{n}, MaxDomains: n.cfg.MaxDomains, MaxTTL: n.cfg.MaxDelegatedTTL, Sites: n.cfg.DomainSites,
		Clock: n.clock, Log: n.log, Ended: n.metrics.delegationsEnded,
	})
}

// domainStatus lists the domains that the members report, and any others in the lease table or
// the cached shards.
func (n *Node) domainStatus() (all []Domain) {
	add := func(member string, held []*peerv1.Domain) {
		for _, d := range held {
			all = append(all, Domain{Name: d.GetName(), Delegate: member, Reported: true, Leases: int(d.GetLeases()), Waiters: int(d.GetWaiters())})
		}
	}
	recent := 2 * n.cfg.ElectionTimeout
	unreported := func(l *leases.Lease) {
		all = append(all, Domain{Name: l.Name, Delegate: l.Owner.Label, Blocked: l.Broken || time.Since(l.AcquiredAt) > recent})
	}
	add(n.cfg.Name, n.ownDomains())
	for _, e := range n.addresses.reachable(recent) {
		add(e.name, e.domains)
	}
	if root, _ := n.authorityRoot(); root.Mode != authority.Fallback {
		n.fsm.View(func(t *table.Table) {
			for l := range t.From("@", "") {
				unreported(l)
			}
		})
	} else if shards := n.driver.shards.Load(); shards != nil {
		for _, l := range shards.FindPrefix("@") {
			unreported(l)
		}
	}
	slices.SortStableFunc(all, func(a, b Domain) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(all, func(a, b Domain) bool { return a.Name == b.Name })
}

func (n *Node) ownDomains() (all []*peerv1.Domain) {
	for _, s := range n.domains.Status() {
		all = append(all, &peerv1.Domain{Name: s.Name, Leases: uint32(s.Leases), Waiters: uint32(s.Waiters)})
	}
	return all
}

// domainCluster implements domains.Cluster.
type domainCluster struct{ *Node }

func (n domainCluster) Epoch() uint32 { return n.tokens.NewestEpoch() }

func (n domainCluster) InGrace() bool {
	root, _ := n.authorityRoot()
	return root.Mode == authority.Fallback && !root.GraceDone
}

func (n domainCluster) LessorConfig() lessor.Config { return n.lessorConfig(0, n.log) }

func (n domainCluster) Cached(name string) (l *leases.Lease) {
	if root, _ := n.authorityRoot(); root.Mode == authority.Fallback && n.activeLessor() != nil {
		return n.tokens.cachedLease(name)
	}
	n.fsm.View(func(t *table.Table) { l, _ = t.Get(name) })
	return l
}

func (n domainCluster) Members() (self domains.Member, others []domains.Member) {
	for _, e := range n.addresses.reachable(2 * n.cfg.ElectionTimeout) {
		others = append(others, domains.Member{Name: e.name, Site: e.site, Address: e.address, Domains: len(e.domains)})
	}
	return domains.Member{Name: n.cfg.Name, Site: n.cfg.Site, Address: n.cfg.Advertise}, others
}

func (n domainCluster) Silent() (silent []domains.Member) {
	for _, e := range n.addresses.silent(2 * n.cfg.ElectionTimeout) {
		silent = append(silent, domains.Member{Name: e.name, Site: e.site, Address: e.address})
	}
	return silent
}

// DomainTTL applies D6. A cluster without an arbiter uses the same TTL as one with the defaults.
func (n domainCluster) DomainTTL() time.Duration {
	root, known := n.authorityRoot()
	if !known {
		return timing.DomainTTL(n.cfg.MaxDelegatedTTL, n.cfg.Authority.Lease)
	}
	ttl := timing.DomainTTL(n.cfg.MaxDelegatedTTL, root.Params.Lease())
	if root.Mode == authority.Fallback || !n.driver.arbiterReachable() { // the ceiling cannot rise
		return min(ttl, root.Ceiling())
	}
	return ttl
}

// Send tries this node or the leader. Every second retry goes to another member instead, which may
// have a better connection to the leader or the arbiter.
func (n domainCluster) Send(ctx context.Context, r *delegation.Request, failures int) delegation.Response {
	le, err := n.requireLessor()
	redirect, _ := errors.AsType[*leases.NotLeaderError](err)
	_, others := n.Members()
	switch {
	case failures > 0 && failures%2 == 0 && len(others) > 0:
		return n.sendTo(ctx, others[failures/2%len(others)].Address, r)
	case le != nil:
		return le.ServeDelegate(ctx, r.Op, r.Proof)
	case redirect != nil && redirect.Leader != "":
		return n.sendTo(ctx, redirect.Leader, r)
	}
	return delegation.Response{Err: err}
}

func (n domainCluster) sendTo(ctx context.Context, address string, r *delegation.Request) delegation.Response {
	client, err := n.addresses.dial(address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return delegation.Response{Err: err}
	}
	resp, err := client.Delegate(ctx, &peerv1.DelegateRequest{Cluster: idBytes(n.identity().Cluster), Op: table.AppendOp(nil, r.Op), Proof: r.Proof[:]})
	grant := leases.Grant{Token: tokens.Token(resp.GetToken()), AcquiredAt: time.UnixMilli(resp.GetAcquiredAtUnixMs())}
	copy(grant.Proof[:], resp.GetProof())
	return delegation.Response{
		Grant: grant, Err: transport.FromGRPC(err),
		Block: table.Block{First: tokens.Token(resp.GetBlockFirst()), Count: resp.GetBlockCount(), Stride: resp.GetBlockStride()},
	}
}

// Delegate serves another member's request about the lease on a domain.
func (p *peerServer) Delegate(ctx context.Context, req *peerv1.DelegateRequest) (*peerv1.DelegateResponse, error) {
	if err := p.verifyCluster(req.GetCluster()); err != nil {
		return nil, err
	}
	op, _, err := table.DecodeOp(req.GetOp())
	if err != nil {
		return nil, invalidf("invalid op: %v", err)
	}
	le, err := p.node.requireLessor()
	if redirect, ok := errors.AsType[*leases.NotLeaderError](err); ok && redirect.Leader != "" && !req.GetForwarded() {
		// The delegate may be cut off from the leader only.
		leader, err := p.node.addresses.dial(redirect.Leader, p.node.cfg.TLS, p.node.cfg.Network)
		if err != nil {
			return nil, err
		}
		req.Forwarded = true
		resp, err := leader.Delegate(ctx, req)
		return resp, transport.FromGRPC(err)
	} else if err != nil {
		return nil, err
	}
	var proof leases.Proof
	copy(proof[:], req.GetProof())
	r := le.ServeDelegate(ctx, op, proof)
	return &peerv1.DelegateResponse{
		Token: uint64(r.Grant.Token), Proof: r.Grant.Proof[:], AcquiredAtUnixMs: r.Grant.AcquiredAt.UnixMilli(),
		BlockFirst: uint64(r.Block.First), BlockCount: r.Block.Count, BlockStride: r.Block.Stride,
	}, r.Err
}

func (p *peerServer) verifyCluster(id []byte) error {
	want, err := leases.IDFromBytes("cluster", id)
	if got := p.node.identity().Cluster; err == nil && want != got {
		return &leases.WrongClusterError{Want: want, Got: got}
	}
	return err
}

// HandOver uses a new connection. If the successor has just restarted, the shared one rejects calls
// until its backoff ends.
func (n domainCluster) HandOver(ctx context.Context, address string, h domains.Handover) error {
	conn, err := transport.NewClientConn(address, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := peerv1.NewPeerClient(conn).TakeDomain(ctx)
	if err != nil {
		return transport.FromGRPC(err)
	}
	// A failed Send returns only EOF. CloseAndRecv returns the real error.
	_ = stream.Send(&peerv1.TakeDomainRequest{
		Cluster: idBytes(n.identity().Cluster), Domain: h.Name, Token: uint64(h.Token), TtlMs: server.MillisUp(h.TTL),
		Epoch: h.At.Epoch, Revision: h.At.Revision, Count: uint32(len(h.Leases)),
	})
	for part := range slices.Chunk(h.Leases, table.MaxPart) {
		_ = stream.Send(&peerv1.TakeDomainRequest{Leases: table.AppendOp(nil, table.Op{Kind: table.KindImportPart, Leases: part})})
	}
	_, err = stream.CloseAndRecv()
	return transport.FromGRPC(err)
}

// TakeDomain receives a domain from a delegate that has stopped (D5).
func (p *peerServer) TakeDomain(stream peerv1.Peer_TakeDomainServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	h := domains.Handover{
		Ref: leases.Ref{Name: first.GetDomain(), Token: tokens.Token(first.GetToken())},
		TTL: time.Duration(first.GetTtlMs()) * time.Millisecond, At: leases.Position{Epoch: first.GetEpoch(), Revision: first.GetRevision()},
	}
	if err := errors.Join(p.verifyCluster(first.GetCluster()), leases.ValidateDomain(h.Name), h.Validate()); err != nil {
		return err
	}
	for len(h.Leases) < min(int(first.GetCount()), table.MaxDomainLeases) {
		next, err := stream.Recv()
		if err != nil { // a partial list would free names that are still held
			return fmt.Errorf("%w: incomplete handover: %w", leases.ErrUnavailable, err)
		}
		op, _, err := table.DecodeOp(next.GetLeases())
		if err != nil || slices.ContainsFunc(op.Leases, func(l *leases.Lease) bool { return leases.DomainOf(l.Name) != h.Name }) {
			return invalidf("invalid leases for domain %s", h.Name)
		}
		h.Leases = append(h.Leases, op.Leases...)
	}
	if _, err := stream.Recv(); err != io.EOF {
		return invalidf("too many leases for domain %s", h.Name)
	}
	if err := p.node.domains.Accept(stream.Context(), h); err != nil {
		return err
	}
	return stream.SendAndClose(&peerv1.TakeDomainResponse{})
}
