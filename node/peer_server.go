package node

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/node/internal/surveyor"
	"github.com/coordd/coordd/tokens"
)

// peerServer serves requests from other members. Package server authenticates the callers.
type peerServer struct {
	peerv1.UnimplementedPeerServer
	*env
	dir       *directory.Directory
	local     *localMember
	driver    *authorityDriver
	timeOfDay *clusterClock
	prober    *prober
	links     *linkChecker
	members   *membership
	lessors   *lessorManager
	syncer    *statesync.Syncer
	domains   *domains.Manager
	admin     *adminServer
	floors    *floorKeeper
}

// Floors returns the floors of the arbiter's registers.
func (p *peerServer) Floors(_ context.Context, req *peerv1.FloorsRequest) (*peerv1.FloorsResponse, error) {
	return p.floors.serve(req), nil
}

// Admin handles a forwarded admin request. The caller must be a member whose address is known, so that
// its certificate was checked.
func (p *peerServer) Admin(ctx context.Context, req *peerv1.AdminRequest) (*peerv1.AdminResponse, error) {
	if err := validateForwarded(req); err != nil {
		return nil, err
	}

	by := req.GetForwardedBy()
	if leases.DomainOf(req.GetBreak().GetName()) == "" { // a delegate need not lead, or be in the same Raft group
		g := p.local.leadingGroup()
		if g == nil {
			return nil, p.lessors.notServing()
		}
		if _, in := g.Server(by); !in {
			return nil, errNotMember(by)
		}
	}
	if _, known := p.dir.Get(by); !known {
		return nil, errNotMember(by)
	}
	return p.admin.serveForwarded(ctx, req)
}

// validateForwarded rejects requests that no member sends. The checks of the caller depend on the
// operation, so a second one could avoid them.
func validateForwarded(req *peerv1.AdminRequest) error {
	operations := 0
	for field := range req.ProtoReflect().Range {
		if field.Message() != nil {
			operations++
		}
	}

	switch {
	case operations > 1:
		return errs.Errorf(leases.ErrInvalid, "the admin request has several operations; send one at a time")
	case req.GetHandover().GetForce():
		return errs.Errorf(leases.ErrInvalid, "a forced failback cannot be forwarded; send it to the member itself")
	}
	return nil
}

// Stream serves a member's stream of checkpoints and topic messages.
func (p *peerServer) Stream(stream peerv1.Peer_StreamServer) error {
	return p.syncer.ServeStream(stream)
}

// Hello exchanges node information. Only members are recorded, which limits memory use.
func (p *peerServer) Hello(_ context.Context, req *peerv1.HelloRequest) (*peerv1.HelloResponse, error) {
	self, g := p.local.identityAndGroup()
	if err := validateNode(req.GetSelf()); err != nil {
		return nil, err
	}

	cluster, err := parseID(req.GetCluster())
	if err != nil {
		return nil, err
	}
	if g != nil && cluster == self.Cluster {
		if _, in := g.Server(req.GetSelf().GetServerId()); in {
			if err := p.links.admit(req.GetSelf().GetServerId()); err != nil {
				p.dir.Hint(memberOf(req.GetSelf())) // it may have moved
				return nil, err
			}
			p.dir.RecordContact(req.GetSelf(), nil)
		}
	}

	resp := &peerv1.HelloResponse{
		Self:               p.prober.nodeInfo(),
		Cluster:            idBytes(self.Cluster),
		Bootstrap:          p.local.mayBootstrap(self),
		Unsynced:           !p.syncer.Synced(),
		Security:           p.security(),
		Clients:            uint32(p.gate.Clients.Here()),
		RuleClients:        p.gate.Clients.HereByRule(),
		ClientCapacity:     uint32(p.cfg.size().ClientCapacity(p.cpus.Available())),
		ShortOfCpu:         p.cpus.Short(),
		DataDirError:       p.dataDirError(),
		NowUnixMs:          p.wallTime().UnixMilli(),
		AgreedUnixMs:       p.timeOfDay.agreedUnixMs(),
		Settings:           p.cfg.sharedSettings(),
		ArbiterRoundTripUs: uint32(p.clientCalls.FastestRoundTrip().Microseconds()),
		DiskDelayMs:        uint32(p.faults.DiskDelay().Milliseconds()),
		QuorumLosses:       quorumLossesProto(p.faults.QuorumLosses(), p.clock.Now()),
		UnstableStores:     p.faults.UnstableStores(),
	}
	if cluster.IsZero() && !self.Cluster.IsZero() { // the caller is about to join
		resp.ProofKey = self.ProofKey[:]
	}
	if cluster == self.Cluster {
		p.dir.ObserveProcesses(p.prober.nodeInfo(), req.GetSelf())
	}

	resp.AcceptingEpoch, resp.Duplicates, resp.Domains = p.lessors.acceptingEpoch(), p.dir.Duplicates(),
		ownDomains(p.domains)
	resp.DomainQuotas = fullestDomainQuotas(p.domains, p.cfg.policy())
	resp.RequestedDomains = p.domains.Demand.Requested()
	resp.UsedDomains = p.domains.Demand.Used()
	resp.ReachesArbiter = p.driver != nil && p.driver.arbiterUsable()
	resp.FailedStores, resp.StoreErrors = failedStores(p.cfg.Arbiter)
	if g != nil {
		resp.Group = idBytes(self.Group)
		_, leader := g.Raft.LeaderWithID()
		resp.LeaderId, resp.LeaderAddress = string(leader), p.local.addressOf(string(leader))
		resp.Applied, resp.Term = g.Raft.AppliedIndex(), g.Raft.CurrentTerm()
		resp.NotMember = g.Excludes(req.GetSelf().GetServerId())
		resp.Peers = p.knownPeers()
	}
	return resp, nil
}

// knownPeers returns the addresses to pass on. Ephemeral members find each other in the root register instead,
// because they would keep passing on the addresses of those that are gone.
func (p *peerServer) knownPeers() (nodes []*peerv1.Node) {
	if p.cfg.Ephemeral {
		return nil
	}

	for _, m := range p.dir.Members() {
		nodes = append(nodes, &peerv1.Node{
			ServerId: m.ServerID, Address: m.Address, StartCount: m.StartCount, Site: m.Site, SiteKnown: m.SiteKnown,
		})
	}

	return nodes
}

// Confirm responds to a quorum check (N4). Raft advances its term before it votes, so a positive
// response proves that this node has not voted for a later leader.
func (p *peerServer) Confirm(_ context.Context, req *peerv1.ConfirmRequest) (*peerv1.ConfirmResponse, error) {
	self, g := p.local.identityAndGroup()
	resp := &peerv1.ConfirmResponse{Nonce: req.GetNonce()}
	if cluster, err := parseID(req.GetCluster()); err != nil || g == nil || cluster != self.Cluster ||
		req.GetServerId() != self.ServerID() {
		return resp, err
	}
	resp.Term = g.Raft.CurrentTerm()
	resp.Confirmed = resp.Term == req.GetTerm()
	return resp, nil
}

// Promise handles a leader's request not to start a takeover (W1).
func (p *peerServer) Promise(_ context.Context, req *peerv1.PromiseRequest) (*peerv1.PromiseResponse, error) {
	resp := &peerv1.PromiseResponse{Nonce: req.GetNonce()}
	cluster, err1 := parseID(req.GetCluster())
	group, err2 := parseID(req.GetGroup())
	if err := errors.Join(err1, err2); err != nil || !p.driver.inUse() ||
		req.GetServerId() != p.local.identity().ServerID() {
		return resp, err
	}

	promise := authority.Promise{
		Cluster: cluster, Group: group, Epoch: req.GetEpoch(), Term: req.GetTerm(),
		Seq: arbiter.Version(req.GetSequence()), Nonce: req.GetNonce(),
	}
	if in := req.GetInherit(); in != nil {
		promise.Inherit = &authority.Inheritance{
			Seq: arbiter.Version(in.GetSequence()), Nodes: in.GetNodes(), Voters: in.GetVoters(),
		}
	}

	resp.Promised, resp.ReachesArbiter = p.driver.promise(promise)
	return resp, nil
}

// Join adds a node as a non-voter, to be promoted once it catches up. It replaces an earlier
// incarnation with the same name, unless that one is alive.
func (p *peerServer) Join(ctx context.Context, req *peerv1.JoinRequest) (*peerv1.JoinResponse, error) {
	if err := validateNode(req.GetSelf()); err != nil {
		return nil, err
	}

	cluster, err := parseID(req.GetCluster())
	if err != nil {
		return nil, err
	}

	self, g := p.local.identityAndGroup()
	if g == nil {
		return nil, &leases.UnavailableError{Reason: self.Name + " has not joined a cluster yet"}
	}
	if cluster != self.Cluster {
		return nil, &leases.WrongClusterError{Want: cluster, Got: self.Cluster}
	}
	if group, err := parseID(req.GetGroup()); err != nil || !group.IsZero() && group != self.Group {
		return nil, &leases.UnavailableError{Reason: self.Name + " belongs to another Raft group"}
	}
	if g.Raft.State() != raft.Leader {
		return nil, p.lessors.notServing()
	}
	if self.Recovered != nil { // another leader would skip the remaining recovery steps
		return nil, &leases.UnavailableError{Reason: self.Name + " accepts no new members until its recovery completes"}
	}

	p.members.changing <- struct{}{}
	defer func() { <-p.members.changing }()
	voter, err := p.members.addMember(ctx, g, req)
	if err != nil {
		return nil, err
	}
	return &peerv1.JoinResponse{Cluster: idBytes(cluster), Voter: voter}, nil
}

func validateNode(p *peerv1.Node) error {
	switch {
	case !validName.MatchString(p.GetName()):
		return leases.Invalidf("node name", truncate(p.GetName()), "1 to 63 letters, digits, - and _")
	case len(p.GetServerId()) > 128 || identity.NameOf(p.GetServerId()) != p.GetName():
		return &leases.InvalidError{Field: "server ID", Value: truncate(p.GetServerId()), Want: "name.incarnation"}
	case p.GetAddress() == "" || len(p.GetAddress()) > 300:
		return leases.Invalidf("address", truncate(p.GetAddress()), "host:port of at most 300 bytes")
	case len(p.GetGossip()) > 300:
		return leases.Invalidf("gossip address", truncate(p.GetGossip()), "host:port of at most 300 bytes")
	case len(p.GetSite()) > 63:
		return &leases.InvalidError{Field: "site", Value: truncate(p.GetSite()), Want: "at most 63 bytes"}
	case len(p.GetRelease()) > 128:
		return &leases.InvalidError{Field: "release", Value: truncate(p.GetRelease()), Want: "at most 128 bytes"}
	}
	return nil
}

// parseID parses a cluster or group ID. Empty input yields the zero ID.
func parseID(b []byte) (leases.ID, error) {
	if len(b) == 0 {
		return leases.ID{}, nil
	}
	return leases.IDFromBytes("cluster", b)
}

func idBytes(id leases.ID) []byte {
	if id.IsZero() {
		return nil
	}
	return id[:]
}

// ForwardRenewals handles renewals and reclaims that another member forwards in fallback mode.
func (p *peerServer) ForwardRenewals(
	ctx context.Context, req *peerv1.ForwardRenewalsRequest,
) (*peerv1.ForwardRenewalsResponse, error) {
	if !p.driver.inUse() {
		return nil, errNoArbiter()
	}

	shards := p.driver.shards.Load()
	if shards == nil {
		return nil, &leases.UnavailableError{Reason: p.cfg.Name + " is not serving in fallback mode"}
	}

	ops, err := fromForwardRequest(req)
	if err != nil {
		return nil, err
	}

	renewed, err := shards.ExtendForPeer(ctx, ops)
	return &peerv1.ForwardRenewalsResponse{
		Renewed: renewed, ArbiterRoundTripUs: uint32(shards.RoundTrip().Microseconds()),
	}, err
}

// Survey returns the leases at the end of this voter's log.
func (p *peerServer) Survey(req *peerv1.SurveyRequest, stream peerv1.Peer_SurveyServer) error {
	cluster, err := parseID(req.GetCluster())
	if err != nil {
		return err
	}
	r, err := p.local.readLog(cluster, req.GetServerId())
	if err != nil {
		return err
	}
	return surveyor.Respond(req, r, stream.Send)
}

// Delegate serves another member's request about the lease on a domain.
func (p *peerServer) Delegate(ctx context.Context, req *peerv1.DelegateRequest) (*peerv1.DelegateResponse, error) {
	if err := p.verifyCluster(req.GetCluster()); err != nil {
		return nil, err
	}

	op, err := decodePeerOp(req.GetOp())
	if err != nil {
		return nil, err
	}

	le, err := p.lessors.require()
	if redirect, ok := errors.AsType[*leases.NotLeaderError](err); ok && redirect.Leader != "" && !req.GetForwarded() {
		// The delegate may be cut off from the leader only.
		leader, err := p.dir.Dial(redirect.Leader)
		if err != nil {
			return nil, err
		}
		req.Forwarded = true
		resp, err := leader.Delegate(ctx, req)
		return resp, wire.FromGRPC(err)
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
	if got := p.local.identity().Cluster; err == nil && want != got {
		return &leases.WrongClusterError{Want: want, Got: got}
	}
	return err
}

// TakeDomain receives a domain from a delegate that has stopped (D5).
func (p *peerServer) TakeDomain(stream peerv1.Peer_TakeDomainServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	h := domains.Handover{
		Ref: leases.Ref{Name: first.GetDomain(), Token: tokens.Token(first.GetToken())},
		TTL: time.Duration(first.GetTtlMs()) * time.Millisecond,
		At:  leases.Position{Epoch: first.GetEpoch(), Revision: first.GetRevision()},
	}
	if err := errors.Join(p.verifyCluster(first.GetCluster()), leases.ValidateDomain(h.Name),
		h.Validate()); err != nil {
		return err
	}

	for len(h.Leases) < min(int(first.GetCount()), table.MaxDomainLeases) {
		next, err := stream.Recv()
		if err != nil { // a partial list would free names that are still held
			return errs.Errorf(errors.Join(leases.ErrUnavailable, err), "incomplete handover: %v", err)
		}
		op, _, err := table.DecodeOp(next.GetLeases())
		if err != nil || slices.ContainsFunc(op.Leases, func(l *leases.Lease) bool {
			return leases.DomainOf(l.Name) != h.Name
		}) {
			return errs.Errorf(leases.ErrInvalid, "invalid leases for domain %s", h.Name)
		}
		h.Leases = append(h.Leases, op.Leases...)
	}
	if _, err := stream.Recv(); err != io.EOF {
		return errs.Errorf(leases.ErrInvalid, "too many leases for domain %s", h.Name)
	}
	if err := p.domains.Accept(stream.Context(), h); err != nil {
		return err
	}
	return stream.SendAndClose(&peerv1.TakeDomainResponse{})
}
