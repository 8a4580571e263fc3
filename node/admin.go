package node

import (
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

	"github.com/coordd/coordd/internal/gossip"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
)

// AdminSocketName is the default name of the admin Unix socket in the data directory. The socket
// has mode 0600, because anyone who can open it can remove any member.
const AdminSocketName = "admin.sock"

// adminServer serves the admin API. Followers forward cluster-wide requests to the leader.
type admin struct {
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
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	adminv1.RegisterAdminServer(n.admin, &admin{node: n})
	n.loops.Go(func() {
		if err := n.admin.Serve(listener); err != nil && n.ctx.Err() == nil {
			n.log.Error("admin socket failed", "err", err)
		}
	})
	return nil
}

// Remove implements adminv1.AdminServer.
func (a *admin) Remove(ctx context.Context, req *adminv1.RemoveRequest) (*adminv1.RemoveResponse, error) {
	n := a.node
	if g := n.member(); g != nil && g.raft.State() == raft.Leader {
		id, err := n.remove(ctx, g, req.GetName(), req.GetForce())
		return &adminv1.RemoveResponse{ServerId: id}, err
	}
	leader, err := n.leader()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Remove(ctx, &peerv1.RemoveRequest{ForwardedBy: n.who().ServerID(), Name: req.GetName(), Force: req.GetForce()})
	return &adminv1.RemoveResponse{ServerId: resp.GetServerId()}, fromGRPC(err)
}

// TransferLeadership implements adminv1.AdminServer.
func (a *admin) TransferLeadership(ctx context.Context, req *adminv1.TransferLeadershipRequest) (*adminv1.TransferLeadershipResponse, error) {
	n := a.node
	if g := n.member(); g != nil && g.raft.State() == raft.Leader {
		name, err := n.transferLeadership(ctx, g, req.GetTo())
		return &adminv1.TransferLeadershipResponse{Leader: name}, err
	}
	leader, err := n.leader()
	if err != nil {
		return nil, err
	}
	resp, err := leader.TransferLeadership(ctx, &peerv1.TransferLeadershipRequest{ForwardedBy: n.who().ServerID(), To: req.GetTo()})
	return &adminv1.TransferLeadershipResponse{Leader: resp.GetLeader()}, fromGRPC(err)
}

// Break implements adminv1.AdminServer.
func (a *admin) Break(ctx context.Context, req *adminv1.BreakRequest) (*adminv1.BreakResponse, error) {
	n := a.node
	if t := n.leads(); t != nil {
		b, err := t.breakLease(ctx, leases.Ref{Name: req.GetName(), Token: tokens.Token(req.GetToken())}, req.GetNow())
		return &adminv1.BreakResponse{Ended: b.Ended, MaxRemainingMs: server.MillisUp(b.MaxRemaining)}, err
	}
	leader, err := n.leader()
	if err != nil {
		return nil, err
	}
	resp, err := leader.Break(ctx, &peerv1.BreakRequest{ForwardedBy: n.who().ServerID(), Name: req.GetName(), Token: req.GetToken(), Now: req.GetNow()})
	return &adminv1.BreakResponse{Ended: resp.GetEnded(), MaxRemainingMs: resp.GetMaxRemainingMs()}, fromGRPC(err)
}

// Break handles a forwarded admin request.
func (p *peer) Break(ctx context.Context, req *peerv1.BreakRequest) (*peerv1.BreakResponse, error) {
	if _, err := p.passedOn(ctx, req.GetForwardedBy()); err != nil {
		return nil, err
	}
	t, err := p.node.tenure()
	if err != nil {
		return nil, err
	}
	b, err := t.breakLease(ctx, leases.Ref{Name: req.GetName(), Token: tokens.Token(req.GetToken())}, req.GetNow())
	return &peerv1.BreakResponse{Ended: b.Ended, MaxRemainingMs: server.MillisUp(b.MaxRemaining)}, err
}

// Remove handles a forwarded admin request.
func (p *peer) Remove(ctx context.Context, req *peerv1.RemoveRequest) (*peerv1.RemoveResponse, error) {
	g, err := p.passedOn(ctx, req.GetForwardedBy())
	if err != nil {
		return nil, err
	}
	id, err := p.node.remove(ctx, g, req.GetName(), req.GetForce())
	return &peerv1.RemoveResponse{ServerId: id}, err
}

// TransferLeadership handles a forwarded admin request.
func (p *peer) TransferLeadership(ctx context.Context, req *peerv1.TransferLeadershipRequest) (*peerv1.TransferLeadershipResponse, error) {
	g, err := p.passedOn(ctx, req.GetForwardedBy())
	if err != nil {
		return nil, err
	}
	name, err := p.node.transferLeadership(ctx, g, req.GetTo())
	return &peerv1.TransferLeadershipResponse{Leader: name}, err
}

// GossipKeys implements adminv1.AdminServer.
func (a *admin) GossipKeys(_ context.Context, req *adminv1.GossipKeysRequest) (*adminv1.GossipKeysResponse, error) {
	var change func(*gossip.Keyring) error
	switch to := req.GetChange().(type) {
	case *adminv1.GossipKeysRequest_Add:
		change = func(k *gossip.Keyring) error { return k.Add(to.Add) }
	case *adminv1.GossipKeysRequest_Use:
		change = func(k *gossip.Keyring) error { return named(k, to.Use, k.Use) }
	case *adminv1.GossipKeysRequest_Remove:
		change = func(k *gossip.Keyring) error { return named(k, to.Remove, k.Remove) }
	}
	keys, err := a.node.shared.gossip.changeKey(change)
	return &adminv1.GossipKeysResponse{Keys: keys}, err
}

// withKey calls f with the key that has the given fingerprint.
func named(k *gossip.Keyring, fingerprint string, f func([]byte) error) error {
	key, err := k.Named(fingerprint)
	if err != nil {
		return err
	}
	return f(key)
}

// verifyForwarded checks that this node is the leader and that the caller is a member.
func (p *peer) passedOn(ctx context.Context, by string) (*group, error) {
	n := p.node
	g := n.member()
	if g == nil || g.raft.State() != raft.Leader {
		return nil, n.notServing()
	}
	e, known := n.book.get(by)
	if _, in := g.server(by); !in || !known {
		return nil, &leases.InvalidError{Field: "member", Value: clip(by), Want: "the server ID of a cluster member"}
	}
	if err := vouched(ctx, by, e.address); err != nil {
		return nil, err
	}
	return g, nil
}

func (n *Node) leader() (peerv1.PeerClient, error) {
	err := n.notServing()
	var elsewhere *leases.NotLeaderError
	if !errors.As(err, &elsewhere) || elsewhere.Leader == "" {
		return nil, err
	}
	return n.book.dial(elsewhere.Leader, n.cfg.TLS, n.cfg.Network)
}

// remove permanently removes a member. Removing a reachable member requires force. A removal that
// would leave the cluster without a quorum always fails.
func (n *Node) remove(ctx context.Context, g *group, name string, force bool) (string, error) {
	n.joins <- struct{}{}
	defer func() { <-n.joins }()
	server, err := g.named(name)
	if former, known := n.former(name); err != nil && known {
		if e, alive := n.answers(former); alive && !force {
			return "", &leases.InvalidError{Field: "member", Value: name, Want: "one that is gone: this one, of a former Raft group, was just heard at " + e.address + "; stop it first, or use force"}
		}
		n.log.Info("removing member of a previous Raft group", "member", former)
		n.departed.add(former)
		return former, nil
	}
	if err != nil {
		return "", err
	}
	id := string(server.ID)
	if id == n.who().ServerID() {
		return "", &leases.InvalidError{Field: "member", Value: name, Want: "another than the leader: transfer the leadership first"}
	}
	if e, alive := n.answers(id); alive && !force {
		return "", &leases.InvalidError{Field: "member", Value: name, Want: "one that is gone: this one was just heard at " + e.address + "; stop it first, or use force" + n.behind(g, id)}
	}
	if heard, all := n.quorumWithout(g, server.ID); heard < all/2+1 {
		return "", &leases.InvalidError{Field: "member", Value: name, Want: fmt.Sprintf("one that the others can do without: %d of the %d voters that remain are heard, and %d are needed; bring others back, or remove the silent ones, first", heard, all, all/2+1)}
	}
	n.log.Info("removing member", "member", id, "force", force)
	if err := n.change(ctx, g.raft.RemoveServer(server.ID, 0, n.cfg.ElectionTimeout)); err != nil {
		return "", err
	}
	n.departed.add(id)
	return id, nil
}

// unsyncedWarning returns a warning if any other member is not synced, because the member being
// removed may then hold the only copy of confirmed writes.
func (n *Node) behind(g *group, without string) string {
	var names []string
	for _, s := range g.servers() {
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
func (n *Node) former(name string) (string, bool) {
	root, _ := n.authorityRoot()
	for _, m := range root.Members {
		if m.Name == name {
			return m.ServerID, true
		}
	}
	return "", false
}

// removedSet holds the server IDs removed through this node, to be dropped from the root register.
type departures struct {
	mu  sync.Mutex // guards ids
	ids map[string]bool
}

func (d *departures) add(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ids == nil {
		d.ids = map[string]bool{}
	}
	d.ids[id] = true
}

func (d *departures) has(id string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.ids[id]
}

// quorumWithout counts the reachable and total voters, excluding one server.
func (n *Node) quorumWithout(g *group, gone raft.ServerID) (heard, all int) {
	for _, s := range g.servers() {
		if s.Suffrage != raft.Voter || s.ID == gone {
			continue
		}
		all++
		if string(s.ID) == n.who().ServerID() {
			heard++
		} else if _, alive := n.answers(string(s.ID)); alive {
			heard++
		}
	}
	return heard, all
}

// isReachable reports whether a member responded recently or responds now. The extra probe keeps an
// admin request from depending on a delayed periodic probe.
func (n *Node) answers(id string) (entry, bool) {
	bound := 2 * n.cfg.ElectionTimeout
	e, alive := n.book.alive(id, bound)
	if alive || e.address == "" {
		return e, alive
	}
	if _, err := n.hello(e.address); err != nil {
		return e, false
	}
	return n.book.alive(id, bound) // another node may have responded at that address
}

// transferLeadership makes another voter the leader and returns its name.
func (n *Node) transferLeadership(ctx context.Context, g *group, to string) (string, error) {
	self, term := n.who().ServerID(), g.raft.CurrentTerm()
	var future raft.Future
	if to == "" {
		if voters(g.servers()) < 2 {
			return "", &leases.UnavailableError{Reason: n.cfg.Name + " is the only voter, so no other member can lead"}
		}
		future = g.raft.LeadershipTransfer()
	} else {
		server, err := g.named(to)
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
		if e, alive := n.answers(string(server.ID)); !alive {
			return "", &leases.UnavailableError{Reason: fmt.Sprintf("%s is unreachable at %s and cannot become leader", to, e.address)}
		}
		future = g.raft.LeadershipTransferToServer(server.ID, server.Address)
	}
	if err := await(ctx, future); ctx.Err() != nil {
		return "", unknown(ctx)
	} else if err != nil {
		return "", &leases.UnavailableError{Reason: "cannot transfer leadership: " + err.Error()}
	}
	for ctx.Err() == nil && n.ctx.Err() == nil {
		_, id := g.raft.LeaderWithID()
		name := identity.NameOf(string(id))
		switch {
		case g.raft.State() == raft.Leader && g.raft.CurrentTerm() != term:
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
	return "", unknown(ctx)
}

// ServerByName returns the server of the named member, or a *leases.InvalidError.
func (g *group) named(name string) (raft.Server, error) {
	servers := g.servers()
	i := slices.IndexFunc(servers, func(s raft.Server) bool { return identity.NameOf(string(s.ID)) == name })
	if i < 0 {
		var names []string
		for _, s := range servers {
			names = append(names, identity.NameOf(string(s.ID)))
		}
		slices.Sort(names)
		return raft.Server{}, &leases.InvalidError{Field: "member", Value: clip(name), Want: fmt.Sprintf("one of %v", names)}
	}
	return servers[i], nil
}
