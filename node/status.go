package node

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Status is one node's view of its cluster, for monitoring. It may be stale.
type Status struct {
	Cluster         leases.ID // zero until the node belongs to a cluster
	Node            string
	State           string // human-readable description
	Serving         bool   // this node can grant leases
	Leader          string // name, if known
	LeaderAddress   string
	Term            uint64
	Epoch           uint32
	Revision        uint64 // ops applied since bootstrap
	Leases          int
	Waiters         int // queued on this node
	ElectionTimeout time.Duration
	Members         []Member
	Authority       *AuthorityStatus // nil without an arbiter
	Drills          bool             // Config.Drills is set
	StateSync       StateSyncStatus
}

// Member describes a cluster member as seen by this node.
type Member struct {
	Name, ServerID, Address, Site string
	Voter, Leader                 bool
	Reachable                     bool          // in contact within two election timeouts
	RoundTrip                     time.Duration // 0 until measured
	Note                          string        // why it is not a voter
	Unsynced                      bool          // as reported by the member
}

// Status describes the replication of checkpoints and topics on one node.
type StateSyncStatus struct {
	Checkpoints checkpoints.Status
	Synced      bool     // the node has caught up with its peers since it started
	Unsynced    []string // names of the members it must still sync with

	Topics, Messages int // excluding the journal
	TopicBytes       uint64

	Connected                int    // members with an open stream
	Opened, Rejected, Failed uint64 // stream counts since the node started

	Gossip GossipStatus
}

// Status returns this node's view.
func (n *Node) Status() Status {
	self := n.who()
	n.mu.Lock()
	s := Status{Cluster: self.Cluster, Node: self.Name, State: n.doing, Serving: n.serving != nil, ElectionTimeout: n.cfg.ElectionTimeout, Drills: n.cfg.Drills != nil}
	g, t, shared := n.group, n.serving, n.shared
	n.mu.Unlock()
	n.fsm.View(func(table *table.Table) {
		s.Epoch, s.Revision, s.Leases = table.Epoch(), table.Revision(), table.Len()
	})
	if shared != nil {
		s.StateSync = shared.status()
	}
	if t != nil {
		t.mu.Lock()
		s.Waiters = t.waiters
		t.mu.Unlock()
	}
	if g != nil {
		s.Term = g.raft.CurrentTerm()
	}
	if n.governed() {
		s.Authority = n.arbitration.status(s.Term, t)
		if root := s.Authority.Root; root.Mode == authority.Fallback { // the Raft table is out of date
			s.Epoch, s.Revision, s.Leases = root.Epoch, 0, 0
			if t != nil {
				s.Leases = t.known()
			}
		}
	}
	if g == nil {
		return s
	}
	_, leader := g.raft.LeaderWithID()
	s.LeaderAddress = n.addressOf(string(leader))
	servers := g.servers()
	for _, server := range servers {
		m := n.memberStatus(server, voters(servers))
		m.Leader = server.ID == leader
		if m.Leader {
			s.Leader = m.Name
		}
		s.Members = append(s.Members, m)
	}
	return s
}

func (n *Node) memberStatus(server raft.Server, voters int) Member {
	m := Member{Name: identity.NameOf(string(server.ID)), ServerID: string(server.ID), Voter: server.Suffrage == raft.Voter}
	if m.ServerID == n.who().ServerID() {
		m.Address, m.Site, m.Reachable, m.Unsynced = n.cfg.Advertise, n.cfg.Site, true, !n.shared.synced()
	} else {
		e, alive := n.book.alive(m.ServerID, 2*n.cfg.ElectionTimeout)
		m.Address, m.Site, m.Reachable, m.RoundTrip, m.Unsynced = e.address, e.site, alive, e.roundTrip, e.unsynced
	}
	switch {
	case m.Voter:
	case voters >= MaxVoters:
		m.Note = fmt.Sprintf("non-voter: the cluster already has %d voters", MaxVoters)
	case !m.Reachable:
		m.Note = "non-voter: disconnected"
	default:
		m.Note = "catching up"
	}
	return m
}

// handleStatus serves the Status RPC. Only a serving node can report on a lease (N5).
func (n *Node) answerStatus(ctx context.Context, req *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	resp := &coorddv1.StatusResponse{Cluster: n.Status().proto()}
	if req.GetName() == "" {
		return resp, nil
	}
	lease, err := local{n}.Get(ctx, req.GetName())
	if err != nil {
		return nil, err
	}
	resp.Lease = server.ToLeaseStatus(lease)
	return resp, nil
}

func (s Status) proto() *coorddv1.ClusterStatus {
	p := &coorddv1.ClusterStatus{
		Node: s.Node, Version: version.Release, Leader: s.Leader, LeaderAddress: s.LeaderAddress, Serving: s.Serving,
		State: s.State, Term: s.Term, Epoch: s.Epoch, Revision: s.Revision, Leases: uint64(s.Leases),
		Waiters: uint64(s.Waiters), ElectionTimeoutMs: uint32(s.ElectionTimeout.Milliseconds()), Authority: s.Authority.proto(), Drills: s.Drills, JobState: s.StateSync.proto(),
	}
	if !s.Cluster.IsZero() {
		p.Cluster = s.Cluster.String()
	}
	for _, m := range s.Members {
		p.Members = append(p.Members, &coorddv1.Member{
			Name: m.Name, ServerId: m.ServerID, Address: m.Address, Site: m.Site, Voter: m.Voter, Leader: m.Leader,
			Reachable: m.Reachable, RoundTripUs: uint32(m.RoundTrip.Microseconds()), Note: m.Note, Unsynced: m.Unsynced,
		})
	}
	return p
}

// stateSyncProto returns nil until the node is a member.
func (s StateSyncStatus) proto() *coorddv1.JobState {
	c := s.Checkpoints
	if !c.Member {
		return nil
	}
	p := &coorddv1.JobState{
		Checkpoints: uint64(c.Keys), CheckpointBytes: c.Bytes, Synced: s.Synced, Unsynced: s.Unsynced, Disconnected: c.Disconnected,
		Compactable: uint64(c.Droppable), CompactionPendingMembers: c.Waiting, Topics: uint64(s.Topics), Messages: uint64(s.Messages), TopicBytes: s.TopicBytes,
	}
	if s.Gossip.Enabled {
		p.GossipMembers = new(uint32(s.Gossip.Members))
	}
	return p
}
