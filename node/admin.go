package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/gossip"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
)

// AdminSocketName is the default name of the admin Unix socket in the data directory. The socket
// has mode 0600, because anyone who can open it can remove any member.
const AdminSocketName = "admin.sock"

// adminServer serves the admin API. Followers forward cluster-wide requests to the leader.
type adminServer struct {
	adminv1.UnimplementedAdminServer
	node *Node
}

// listenAdmin opens the admin socket. This process has locked the data directory, so an existing
// socket is stale.
func (n *Node) listenAdmin() error {
	path := n.cfg.AdminSocket
	if path == "" {
		return nil
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("admin socket: %w", err)
	}
	listener, err := (&net.ListenConfig{}).Listen(n.ctx, "unix", path)
	if err != nil {
		return fmt.Errorf("admin socket: %w (the path must not exceed 107 bytes)", err)
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return errors.Join(fmt.Errorf("admin socket: %w", err), listener.Close())
	}
	n.admin = server.NewGRPC(n.log,
		grpc.MaxRecvMsgSize(1<<16),
		grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			resp, err := handle(ctx, req)
			server.LogAdmin(n.log, "socket", path, info.FullMethod, req, err)
			return resp, err
		}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	adminv1.RegisterAdminServer(n.admin, &adminServer{node: n})
	n.loops.Go(func() {
		if err := n.admin.Serve(listener); err != nil && n.ctx.Err() == nil {
			n.log.Error("admin socket failed", "err", err)
		}
	})
	return nil
}

// Remove implements adminv1.AdminServer.
func (a *adminServer) Remove(ctx context.Context, req *adminv1.RemoveRequest) (*adminv1.RemoveResponse, error) {
	n := a.node
	if g := n.raftGroup(); g != nil && g.Raft.State() == raft.Leader {
		id, err := n.remove(ctx, g, req.GetName(), req.GetForce())
		return &adminv1.RemoveResponse{ServerId: id}, err
	}
	leader, err := n.leaderClient()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Remove(ctx, &peerv1.RemoveRequest{ForwardedBy: n.identity().ServerID(), Name: req.GetName(), Force: req.GetForce()})
	return &adminv1.RemoveResponse{ServerId: resp.GetServerId()}, transport.FromGRPC(err)
}

// TransferLeadership implements adminv1.AdminServer.
func (a *adminServer) TransferLeadership(ctx context.Context, req *adminv1.TransferLeadershipRequest) (*adminv1.TransferLeadershipResponse, error) {
	n := a.node
	if g := n.raftGroup(); g != nil && g.Raft.State() == raft.Leader {
		name, err := n.transferLeadership(ctx, g, req.GetTo())
		return &adminv1.TransferLeadershipResponse{Leader: name}, err
	}
	leader, err := n.leaderClient()
	if err != nil {
		return nil, err
	}
	resp, err := leader.TransferLeadership(ctx, &peerv1.TransferLeadershipRequest{ForwardedBy: n.identity().ServerID(), To: req.GetTo()})
	return &adminv1.TransferLeadershipResponse{Leader: resp.GetLeader()}, transport.FromGRPC(err)
}

// Break implements adminv1.AdminServer.
func (a *adminServer) Break(ctx context.Context, req *adminv1.BreakRequest) (*adminv1.BreakResponse, error) {
	n := a.node
	h := leases.Ref{Name: req.GetName(), Token: tokens.Token(req.GetToken())}
	b, err := n.breakLease(ctx, h, req.GetNow())
	redirect, ok := err.(*leases.NotLeaderError)
	if !ok || redirect.Leader == "" {
		return &adminv1.BreakResponse{Ended: b.Ended, MaxRemainingMs: server.MillisUp(b.MaxRemaining)}, err
	}
	leader, err := n.addresses.dial(redirect.Leader, n.cfg.TLS, n.cfg.Network)
	if err != nil {
		return nil, err
	}
	resp, err := leader.Break(ctx, &peerv1.BreakRequest{ForwardedBy: n.identity().ServerID(), Name: req.GetName(), Token: req.GetToken(), Now: req.GetNow()})
	return &adminv1.BreakResponse{Ended: resp.GetEnded(), MaxRemainingMs: resp.GetMaxRemainingMs()}, transport.FromGRPC(err)
}

// Break handles a forwarded admin request.
func (p *peerServer) Break(ctx context.Context, req *peerv1.BreakRequest) (*peerv1.BreakResponse, error) {
	verify := func(by string) error { _, err := p.verifyForwarded(by); return err }
	if leases.DomainOf(req.GetName()) != "" { // a delegate need not lead, or be in the same Raft group
		verify = p.verifyKnown
	}
	if err := verify(req.GetForwardedBy()); err != nil {
		return nil, err
	}
	b, err := p.node.breakLease(ctx, leases.Ref{Name: req.GetName(), Token: tokens.Token(req.GetToken())}, req.GetNow())
	return &peerv1.BreakResponse{Ended: b.Ended, MaxRemainingMs: server.MillisUp(b.MaxRemaining)}, err
}

// breakLease breaks a lease that this node serves.
func (n *Node) breakLease(ctx context.Context, h leases.Ref, now bool) (leases.BreakResult, error) {
	if err := h.Validate(); err != nil {
		return leases.BreakResult{}, err
	}
	le, err := n.lessorFor(ctx, h.Name)
	if le == nil {
		return leases.BreakResult{}, cmp.Or(err, error(&leases.NotHeldError{Name: h.Name, Token: h.Token}))
	}
	return le.Break(ctx, h, now)
}

// Remove handles a forwarded admin request.
func (p *peerServer) Remove(ctx context.Context, req *peerv1.RemoveRequest) (*peerv1.RemoveResponse, error) {
	g, err := p.verifyForwarded(req.GetForwardedBy())
	if err != nil {
		return nil, err
	}
	id, err := p.node.remove(ctx, g, req.GetName(), req.GetForce())
	return &peerv1.RemoveResponse{ServerId: id}, err
}

// TransferLeadership handles a forwarded admin request.
func (p *peerServer) TransferLeadership(ctx context.Context, req *peerv1.TransferLeadershipRequest) (*peerv1.TransferLeadershipResponse, error) {
	g, err := p.verifyForwarded(req.GetForwardedBy())
	if err != nil {
		return nil, err
	}
	name, err := p.node.transferLeadership(ctx, g, req.GetTo())
	return &peerv1.TransferLeadershipResponse{Leader: name}, err
}

// GossipKeys implements adminv1.AdminServer.
func (a *adminServer) GossipKeys(_ context.Context, req *adminv1.GossipKeysRequest) (*adminv1.GossipKeysResponse, error) {
	var change func(*gossip.Keyring) error
	switch to := req.GetChange().(type) {
	case *adminv1.GossipKeysRequest_Add:
		change = func(k *gossip.Keyring) error { return k.Add(to.Add) }
	case *adminv1.GossipKeysRequest_Use:
		change = func(k *gossip.Keyring) error { return withKey(k, to.Use, k.Use) }
	case *adminv1.GossipKeysRequest_Remove:
		change = func(k *gossip.Keyring) error { return withKey(k, to.Remove, k.Remove) }
	}
	keys, err := a.node.changeGossipKeys(change)
	return &adminv1.GossipKeysResponse{Keys: keys}, err
}

// changeGossipKeys applies an optional change to the keyring and its file. It returns the
// fingerprints of all keys.
func (n *Node) changeGossipKeys(change func(*gossip.Keyring) error) ([]string, error) {
	if n.cfg.Gossip == "" || n.cfg.gossipKeys == nil {
		return nil, &leases.InvalidError{Field: "keyring", Value: "none", Want: "a member started with --gossip-keyring"}
	}
	keys, path := n.cfg.gossipKeys, n.cfg.GossipKeyring
	if change != nil {
		if err := change(keys); err != nil {
			return nil, err
		}
		if err := keys.Save(path); err != nil {
			return nil, fmt.Errorf("the key change applies only until restart; update the keyring file by hand: %w", err)
		}
		n.log.Info("changed gossip keys", "keys", keys.Fingerprints())
	}
	return keys.Fingerprints(), nil
}

// withKey calls f with the key that has the given fingerprint.
func withKey(k *gossip.Keyring, fingerprint string, f func([]byte) error) error {
	key, err := k.Lookup(fingerprint)
	if err != nil {
		return err
	}
	return f(key)
}

// verifyForwarded checks that this node is the leader and that the caller is a member.
func (p *peerServer) verifyForwarded(by string) (*group, error) {
	n := p.node
	g := n.raftGroup()
	if g == nil || g.Raft.State() != raft.Leader {
		return nil, n.notServing()
	}
	if _, in := g.Server(by); !in {
		return nil, errNotMember(by)
	}
	return g, p.verifyKnown(by)
}

// verifyKnown checks that the caller's address is known, so that its certificate was checked.
func (p *peerServer) verifyKnown(by string) error {
	if _, known := p.node.addresses.get(by); !known {
		return errNotMember(by)
	}
	return nil
}

func errNotMember(id string) error {
	return &leases.InvalidError{Field: "member", Value: truncate(id), Want: "the server ID of a cluster member"}
}

func (n *Node) leaderClient() (peerv1.PeerClient, error) {
	if root, _ := n.authorityRoot(); root.Mode == authority.Fallback && n.activeLessor() != nil {
		return nil, &leases.UnavailableError{Reason: "the cluster is in fallback mode; retry after the failback (see coordd status)"}
	}
	err := n.notServing()
	var notLeader *leases.NotLeaderError
	if !errors.As(err, &notLeader) || notLeader.Leader == "" {
		return nil, err
	}
	return n.addresses.dial(notLeader.Leader, n.cfg.TLS, n.cfg.Network)
}

// remove permanently removes a member. Removing a reachable member requires force. A removal that
// would leave the cluster without a quorum always fails.
func (n *Node) remove(ctx context.Context, g *group, name string, force bool) (string, error) {
	n.membershipSem <- struct{}{}
	defer func() { <-n.membershipSem }()
	server, err := g.ServerByName(name)
	if former, known := n.formerMember(name); err != nil && known {
		if e, alive := n.isReachable(former); alive && !force {
			return "", invalidf("cannot remove %q of a previous Raft group: it is still reachable at %s; stop it first or use --force", name, e.address)
		}
		return former, n.removeFormer(ctx, former)
	}
	if err != nil {
		return "", err
	}
	id := string(server.ID)
	if id == n.identity().ServerID() {
		return "", invalidf("cannot remove leader %q: run coordd transfer-leadership first", name)
	}
	if e, alive := n.isReachable(id); alive && !force {
		return "", invalidf("cannot remove %q: it is still reachable at %s; stop it first or use --force%s", name, e.address, n.unsyncedWarning(g, id))
	}
	if reachable, all := n.quorumWithout(g, server.ID); reachable < all/2+1 {
		return "", invalidf("cannot remove %q: only %d of the %d remaining voters are reachable, need %d; restart or remove the unreachable ones first", name, reachable, all, all/2+1)
	}
	n.log.Info("removing member", "member", id, "force", force)
	if err := n.removeServer(ctx, g, server); err != nil {
		return "", err
	}
	n.removed.add(id)
	return id, nil
}

// removeFormer removes a member of a previous Raft group. It waits for the leader's next write of
// the root register, which is the only lasting record of the removal.
func (n *Node) removeFormer(ctx context.Context, id string) error {
	if root, _ := n.driver.root(); root.Mode != authority.Raft || !n.driver.arbiterReachable() {
		return &leases.UnavailableError{Reason: "removing a member of a previous Raft group needs Raft mode and the arbiter; see coordd status"}
	}
	n.log.Info("removing member of a previous Raft group", "member", id)
	n.removed.add(id)
	ctx, cancel := context.WithTimeoutCause(ctx, 2*n.driver.lease(), errors.New("the arbiter has not recorded the removal; run the command again"))
	defer cancel()
	err := n.driver.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
		root, _, _ := m.Root()
		return !slices.ContainsFunc(root.Members, func(o authority.Member) bool { return o.ServerID == id })
	})
	if err != nil {
		return await.Unknown(ctx)
	}
	return nil
}

// invalidError is a free-form error that matches leases.ErrInvalid.
type invalidError string

func invalidf(format string, args ...any) error { return invalidError(fmt.Sprintf(format, args...)) }

func (e invalidError) Error() string { return string(e) }
func (e invalidError) Unwrap() error { return leases.ErrInvalid }

// unsyncedWarning returns a warning if any other member is not synced, because the member being
// removed may then hold the only copy of confirmed writes.
func (n *Node) unsyncedWarning(g *group, without string) string {
	var names []string
	for _, s := range g.Servers() {
		if id := string(s.ID); id != without && n.memberStatus(s, 0).Unsynced {
			names = append(names, identity.NameOf(id))
		}
	}
	if len(names) == 0 {
		return ""
	}
	slices.Sort(names)
	return fmt.Sprintf(" (it may hold the only copy of confirmed writes: %s not synced yet, see coordd status)", isAre(names))
}

func isAre(names []string) string {
	verb := " is"
	if len(names) > 1 {
		verb = " are"
	}
	return strings.Join(names, ", ") + verb
}

// formerMember looks up a member of a previous Raft group in the root register.
func (n *Node) formerMember(name string) (string, bool) {
	root, _ := n.authorityRoot()
	for _, m := range root.Members {
		if m.Name == name {
			return m.ServerID, true
		}
	}
	return "", false
}

// removedSet holds the server IDs removed through this node, to be dropped from the root register.
type removedSet struct {
	mu  sync.Mutex // guards ids
	ids map[string]bool
}

func (s *removedSet) add(id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids == nil {
		s.ids = map[string]bool{}
	}
	s.ids[id] = true
}

func (s *removedSet) has(id string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ids[id]
}

// quorumWithout counts the reachable and total voters, excluding one server.
func (n *Node) quorumWithout(g *group, excluded raft.ServerID) (reachable, all int) {
	for _, s := range g.Servers() {
		if s.Suffrage != raft.Voter || s.ID == excluded {
			continue
		}
		all++
		if string(s.ID) == n.identity().ServerID() {
			reachable++
		} else if _, alive := n.isReachable(string(s.ID)); alive {
			reachable++
		}
	}
	return reachable, all
}

// isReachable reports whether a member responded recently or responds now. The extra probe keeps an
// admin request from depending on a delayed periodic probe.
func (n *Node) isReachable(id string) (peerInfo, bool) {
	timeout := 2 * n.cfg.ElectionTimeout
	e, alive := n.addresses.alive(id, timeout)
	if alive || e.address == "" {
		return e, alive
	}
	if _, err := n.hello(e.address); err != nil {
		return e, false
	}
	return n.addresses.alive(id, timeout) // another node may have responded at that address
}

// transferLeadership makes another voter the leader and returns its name.
func (n *Node) transferLeadership(ctx context.Context, g *group, to string) (string, error) {
	self, term := n.identity().ServerID(), g.Raft.CurrentTerm()
	var future raft.Future
	if to == "" {
		if raftgroup.Voters(g.Servers()) < 2 {
			return "", &leases.UnavailableError{Reason: n.cfg.Name + " is the only voter, so no other member can lead"}
		}
		future = g.Raft.LeadershipTransfer()
	} else {
		server, err := g.ServerByName(to)
		if err != nil {
			return "", err
		}
		if string(server.ID) == self {
			return to, nil
		}
		if server.Suffrage != raft.Voter {
			return "", &leases.InvalidError{Field: "member", Value: to, Want: "a voter"}
		}
		// Check first, because a leader grants nothing while it attempts a transfer.
		if e, alive := n.isReachable(string(server.ID)); !alive {
			return "", &leases.UnavailableError{Reason: fmt.Sprintf("%s is unreachable at %s and cannot become leader", to, e.address)}
		}
		future = g.Raft.LeadershipTransferToServer(server.ID, server.Address)
	}
	if err := await.Future(ctx, future); ctx.Err() != nil {
		return "", await.Unknown(ctx)
	} else if err != nil {
		return "", &leases.UnavailableError{Reason: "cannot transfer leadership: " + err.Error()}
	}
	for ctx.Err() == nil && n.ctx.Err() == nil {
		_, id := g.Raft.LeaderWithID()
		name := identity.NameOf(string(id))
		switch {
		case g.Raft.State() == raft.Leader && g.Raft.CurrentTerm() != term:
			return "", &leases.UnavailableError{Reason: "leadership was transferred, but " + n.cfg.Name + " was elected again"}
		case id == "" || string(id) == self: // wait for the new leader's first heartbeat
			n.pause(10 * time.Millisecond)
		case to != "" && name != to:
			return "", &leases.UnavailableError{Reason: "leadership was transferred, but " + name + " was elected, not " + to}
		default:
			return name, nil
		}
	}
	if ctx.Err() == nil {
		return "", fmt.Errorf("%w: %s is stopping", leases.ErrUnknownOutcome, n.cfg.Name)
	}
	return "", await.Unknown(ctx)
}
