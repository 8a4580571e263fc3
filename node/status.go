package node

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/statesync"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Status is one node's view of its cluster, for monitoring. It may be stale.
type Status struct {
	Cluster           leases.ID // zero until the node belongs to a cluster
	Node              string
	State             string    // human-readable description
	Serving           bool      // this node handles lease requests itself
	GrantErr          error     // why no lease can be acquired through this node or its leader, or nil
	RenewErr          error     // the same for renewals, which also work in a grace period
	CertificateExpiry time.Time // zero unless Config.TLS is from transport.LoadTLS
	PolicyHealthy     bool      // the last reload of Config.Policy, and request to each issuer, succeeded
	ShortOfCPU        bool      // other programs starve this node
	DataDirError      string    // why this node cannot open or change the files in Config.DataDir, or empty
	RejectedRequests  uint64    // failed authentication or were denied, since the node started
	PendingConns      int       // connections that have not authenticated
	EvictedConns      uint64    // those that were closed to make room, since the node started
	Leader            string    // name, if known
	LeaderAddress     string
	Term              uint64
	Epoch             uint32
	FeatureLevel      uint32 // selects the protocols and formats that this node uses
	Revision          uint64 // ops applied since bootstrap
	Leases            int
	Waiters           int // queued on this node
	ElectionTimeout   time.Duration
	Members           []Member
	Unjoined          []Member              // nodes that reach the arbiter but cannot join; only the leader knows them
	Domains           []Domain              // sorted by name
	FullestQuota      QuotaUse              // the one closest to its limit; zero if none is in use
	OtherFullQuotas   []QuotaUse            // up to 15 further ones that are almost full, fullest first
	Expiring          []ExpiringCertificate // this node's certificate or CA, and the first 16 of all members' clients
	FailingParts      []FailingPart         // links, disks and stores that keep failing or are slow
	Authority         *AuthorityStatus      // nil without an arbiter
	Drills            bool                  // the node was started by coordd serve --enable-drills
	JobState          JobStateStatus
}

// Member describes a cluster member as seen by this node.
type Member struct {
	Name, ServerID, Address, Site string
	Voter, Leader                 bool
	Reachable                     bool          // in contact within two election timeouts
	RoundTrip                     time.Duration // 0 until measured
	Note                          string        // why it is not a voter
	TLSError                      string        // why the handshake fails, if it is unreachable for that reason
	Unsynced                      bool          // as reported by the member
	Excluded                      bool          // listed in the root register, but not in the Raft group
	CatchingUp                    bool          // it will become a voter
	NoArbiter                     bool          // the cluster has an arbiter, and the member reports it unreachable
	ArbiterRoundTrip              time.Duration // its fastest recent read of the arbiter; 0 if unknown
	ClockOffset                   time.Duration // how far its clock is ahead of most members'; 0 within 5 s
	ShortOfCPU                    bool          // the member reports that other programs starve it
	DataDirError                  string        // as reported by the member; see Status.DataDirError
	FailedStores                  []string      // the stores of the arbiter that the member reports it cannot use
	StoreErrors                   []string      // the error of each of FailedStores
	Duplicates                    []string      // the addresses of its processes, if more than one is running
	Release                       string        // as last reported; empty if it has not been in contact
	MaxFeatureLevel               uint32        // the highest that Release supports

	security *peerv1.Security  // as reported by the member; nil if unknown
	settings map[string]string // likewise
}

// FailingPart is a link, disk or store that works, but keeps failing or is slow. It is reported
// until it has been well for up to a minute, or longer while it keeps the cluster in fallback mode.
type FailingPart struct {
	Kind  string // "link", "disk" or "store"
	Name  string // the members or sites of a link, the member with the disk, or the store
	Cause string // human-readable description
}

// QuotaUse is how much of a limited resource is in use, by the clients of one policy rule or by all.
type QuotaUse struct {
	Rule, Resource string // the policy rule, such as "[tenant/*]", and what is counted
	Used, Limit    int
	Flag           string // if the limit is for all clients, the setting that raises it
}

// Ratio returns the used part of the limit, or 0 for the zero value.
func (u QuotaUse) Ratio() float64 { return quotas.Use(u).Ratio() }

// JobStateStatus describes the replication of checkpoints and topics on one node. It has these fields:
//
//	Checkpoints checkpoints.Status
//	Synced      bool     // the node has caught up with its peers since it started
//	Unsynced    []string // names of the members it must still sync with
//
//	Topics, Messages int // excluding the journal
//	TopicBytes       uint64
//
//	Connected                int    // members with an open stream
//	Opened, Rejected, Failed uint64 // stream counts since the node started
//
//	Gossip GossipStatus
type JobStateStatus = statesync.Status

// GossipStatus describes gossip activity since the node started. It has these fields:
//
//	Enabled   bool
//	Members   int    // live members, including this node; 0 until gossip starts
//	Rejoins   uint64 // attempts to contact a missing member, per address
//	Conflicts uint64 // announcements of a live member's name from another address
type GossipStatus = statesync.GossipStatus

// role describes a node that has a Raft group.
func (s Status) role() string {
	switch {
	case s.Serving && s.Authority != nil && s.Authority.Mode == ModeFallback:
		return "serving in fallback mode"
	case s.Serving:
		return stateServing
	case !slices.Contains([]string{stateNew, stateJoined, stateServing, stateTermEnded}, s.State):
		return s.State
	case s.Leader == "":
		return "looking for a leader"
	case s.Leader == s.Node:
		return "leading, not serving"
	}
	return "following"
}

func (s Status) proto() *coorddv1.ClusterStatus {
	p := &coorddv1.ClusterStatus{
		Node: s.Node, Version: version.Release, Leader: s.Leader, LeaderAddress: s.LeaderAddress, Serving: s.Serving,
		State: s.State, Term: s.Term, Epoch: s.Epoch, Revision: s.Revision, Leases: uint64(s.Leases),
		Waiters: uint64(s.Waiters), ElectionTimeoutMs: uint32(s.ElectionTimeout.Milliseconds()),
		Authority: s.Authority.proto(), Drills: s.Drills, JobState: jobStateProto(s.JobState),
		FeatureLevel: s.FeatureLevel,
	}
	if s.RenewErr != nil {
		p.RenewError, _ = errs.Split(s.RenewErr)
	}
	if s.FullestQuota.Used > 0 {
		p.FullestQuota = quotaProto(s.FullestQuota)
	}

	for _, u := range s.OtherFullQuotas {
		p.OtherFullQuotas = append(p.OtherFullQuotas, quotaProto(u))
	}

	for _, c := range s.Expiring {
		p.ExpiringCertificates = append(p.ExpiringCertificates, &coorddv1.ExpiringCertificate{
			Kind: c.Kind, Name: c.Name, Hosts: c.Hosts, ExpiresUnixMs: c.Expires.UnixMilli(),
		})
	}
	if !s.Cluster.IsZero() {
		p.Cluster = s.Cluster.String()
	}

	for _, m := range s.Members {
		p.Members = append(p.Members, &coorddv1.Member{
			Name: m.Name, ServerId: m.ServerID, Address: m.Address, Site: m.Site, Voter: m.Voter, Leader: m.Leader,
			Reachable: m.Reachable, RoundTripUs: uint32(m.RoundTrip.Microseconds()), Note: m.Note, Unsynced: m.Unsynced,
			Excluded: m.Excluded, CatchingUp: m.CatchingUp, NoArbiter: m.NoArbiter, Duplicates: m.Duplicates,
			FailedStores: m.FailedStores, StoreErrors: m.StoreErrors, TlsError: m.TLSError,
			Release: m.Release, MaxFeatureLevel: m.MaxFeatureLevel, ShortOfCpu: m.ShortOfCPU,
			ArbiterRoundTripUs:       uint32(m.ArbiterRoundTrip.Microseconds()),
			CertificateExpiresUnixMs: m.security.GetCertificateExpiresUnixMs(),
			PolicyUnhealthy:          m.security.GetPolicyUnhealthy(), Revocations: m.security.GetRevocations(),
			PolicyRules: m.security.GetPolicyRules(), ClockOffsetMs: m.ClockOffset.Milliseconds(),
			CertificateRefused: m.security.GetCertificateRefused(), Settings: m.settings, DataDirError: m.DataDirError,
			TrustedCas: m.security.GetTrustedCas(), RootCa: m.security.GetRootCa(),
		})
	}

	for _, part := range s.FailingParts {
		p.FailingParts = append(p.FailingParts,
			&coorddv1.FailingPart{Kind: part.Kind, Name: part.Name, Cause: part.Cause})
	}

	for _, m := range s.Unjoined {
		p.Unjoined = append(p.Unjoined,
			&coorddv1.Member{Name: m.Name, Address: m.Address, Site: m.Site, Note: m.Note, Excluded: true})
	}

	for _, d := range s.Domains {
		p.Domains = append(p.Domains,
			&coorddv1.Domain{
				Name: d.Name, Delegate: d.Delegate, Reported: d.Reported, Blocked: d.Blocked, Leases: uint64(d.Leases),
				Waiters: uint64(d.Waiters),
			})
	}
	return p
}

func quotaProto(u QuotaUse) *coorddv1.QuotaUse {
	return &coorddv1.QuotaUse{
		Rule: u.Rule, Resource: u.Resource, Used: uint64(u.Used), Limit: uint64(u.Limit), Flag: u.Flag,
	}
}

// jobStateProto returns nil until the node is a member.
func jobStateProto(s JobStateStatus) *coorddv1.JobState {
	c := s.Checkpoints
	if !c.Member {
		return nil
	}

	p := &coorddv1.JobState{
		Checkpoints: uint64(c.Keys), CheckpointBytes: c.Bytes, Synced: s.Synced, Unsynced: s.Unsynced,
		Disconnected: c.Disconnected,
		Compactable:  uint64(c.Compactable), CompactionPendingMembers: c.CompactionPendingMembers,
		Topics: uint64(s.Topics), Messages: uint64(s.Messages), TopicBytes: s.TopicBytes,
	}
	if s.Gossip.Enabled {
		p.GossipMembers = new(uint32(s.Gossip.Members))
	}
	return p
}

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
