package node

import (
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Mode says where the cluster keeps its leases. It is a string type.
type Mode = authority.Mode

// Modes.
const (
	ModeRaft      Mode = authority.Raft      // "raft": in the Raft log, which is the normal case
	ModeFallback  Mode = authority.Fallback  // "fallback": in the arbiter, after a takeover or a handover
	ModeImporting Mode = authority.Importing // "importing": moving from the arbiter to the Raft log
)

// Transition is one change of the epoch or mode. It has these fields:
//
//	Epoch  uint32    // the new epoch
//	Mode   Mode      // the new mode
//	Node   string    // the member that made the change
//	Reason           // a string type
//	At     time.Time // by that member's clock
//
// Reason is "bootstrap", "takeover", "unstable", "forced", "handover", "failback", "imported",
// "abandoned", "bump", "raised", "adopted" or "recovery".
type Transition = authority.Transition

// AuthorityStatus is a node's view of the root register and of its own authority.
type AuthorityStatus struct {
	Mode            Mode // empty until the root register is read
	Epoch           uint32
	Owner           string         // the member that last changed the root register
	GraceDone       bool           // in fallback mode, new leases are granted
	History         []Transition   // the latest changes, oldest first
	Sequence        uint64         // version of the root register; 0 until it is read
	WindowRemaining time.Duration  // 0 unless this node is a leader with an open window
	GraceRemaining  time.Duration  // by this node's clock; 0 outside a grace period
	Partitioned     []string       // unreachable members whose heartbeats at the arbiter advance
	RebootstrapWait string         // why no new Raft group forms; set in fallback mode without a leader
	FailbackWait    string         // why the last attempt to fail back failed; set in fallback mode
	HolderWait      time.Duration  // how much longer the failback may wait for leases to be renewed or expire
	StabilityWait   time.Duration  // how much longer it waits for a stable Raft leader
	RunsPaused      bool           // a recovery of the arbiter has paused all runs and restores
	Arbiter         arbiter.Health // lists at least one store
	ShardUsage      []uint32       // bytes of leases in each shard
	Err             error          // set if the root register is unusable or a shard is lost

	root           authority.Root
	candidatesDead bool
	windowSource   authority.WindowSource
}

// failedStores returns the names and errors of the stores of a replicated arbiter that do not work.
func failedStores(store arbiter.Store) (names, causes []string) {
	if h, ok := store.(interface{ Health() arbiter.Health }); ok {
		for _, s := range h.Health().Stores {
			if !s.Reachable && !s.Unused {
				names, causes = append(names, s.Store), append(causes, healthProto(s).Error)
			}
		}
	}
	return names, causes
}

func healthProto(h arbiter.Health) *coorddv1.ArbiterHealth {
	p := &coorddv1.ArbiterHealth{
		Store: h.Store, Site: h.Site, Provider: h.Provider, Unused: h.Unused,
		Reachable: h.Reachable, RoundTripUs: uint32(h.RoundTrip.Microseconds()), Errors: h.Errors,
	}
	if h.Err != nil {
		p.Error, p.NextStep = errs.Split(h.Err)
		p.Error = strings.ToValidUTF8(p.Error, "?") // it may quote a server
	}
	for _, s := range h.Stores {
		p.Stores = append(p.Stores, healthProto(s))
	}
	return p
}

func (s *AuthorityStatus) proto() *coorddv1.Authority {
	if s == nil {
		return nil
	}

	r := &s.root
	p := &coorddv1.Authority{
		Mode: string(r.Mode), Epoch: r.Epoch, RaftEpoch: r.RaftEpoch, Owner: r.Owner.Node, OwnerTerm: r.Owner.Term,
		ArbiterId: s.Arbiter.ID, AnyArbiterId: s.Arbiter.AnyID, Sequence: s.Sequence,
		TakeoverCandidates: r.Candidates, TtlCeilingMs: uint32(r.CeilingMs), GraceDone: r.GraceDone,
		GraceRemainingMs: uint32(s.GraceRemaining.Milliseconds()), Pinned: r.Pinned,
		LeaseMs: uint32(r.Params.LeaseMs), MaxClockDrift: r.Params.MaxClockDrift,
		WindowRemainingMs: uint32(s.WindowRemaining.Milliseconds()), WindowSource: string(s.windowSource),
		Partitioned: s.Partitioned, RebootstrapWait: s.RebootstrapWait, FailbackWait: s.FailbackWait,
		Arbiter: healthProto(s.Arbiter), RunsPaused: s.RunsPaused, HolderWaitMs: uint32(s.HolderWait.Milliseconds()),
		Ephemeral: r.Ephemeral, CandidatesDead: s.candidatesDead,
		StabilityWaitMs: uint32(s.StabilityWait.Milliseconds()),
		Shards:          &coorddv1.Shards{Count: r.Params.Shards.Count, Bytes: r.Params.Shards.Bytes},
	}
	if !r.Group.IsZero() {
		p.Group = r.Group.String()
	}
	if s.FailbackWait != "" {
		p.FailbackNextStep = r.Failback.NextStep
	}
	if s.Err != nil {
		p.Arbiter.Error, p.Arbiter.NextStep = errs.Split(s.Err)
	}

	for shard, bytes := range s.ShardUsage {
		if bytes > p.Shards.FullestBytes {
			p.Shards.Fullest = uint32(shard)
			p.Shards.FullestBytes = bytes
		}
	}

	for _, c := range r.History {
		p.History = append(p.History, &coorddv1.AuthorityChange{
			Epoch: c.Epoch, Mode: string(c.Mode), Node: c.Node, Reason: string(c.Reason), AtUnixMs: c.At.UnixMilli(),
		})
	}
	return p
}

// mode returns the value of the coordd_authority_mode metric.
func (s *AuthorityStatus) mode() float64 {
	if s == nil || s.Sequence == 0 {
		return 0
	}
	return map[authority.Mode]float64{authority.Raft: 1, authority.Fallback: 2, authority.Importing: 3}[s.root.Mode]
}

// seconds returns a duration from s in seconds, or 0 without an arbiter.
func (s *AuthorityStatus) seconds(of func(*AuthorityStatus) time.Duration) float64 {
	if s == nil {
		return 0
	}
	return of(s).Seconds()
}

// fullest returns the utilization of the fullest shard, from 0 to 1.
func (s *AuthorityStatus) fullest() float64 {
	if s == nil || len(s.ShardUsage) == 0 || s.root.Params.Shards.Bytes == 0 {
		return 0
	}
	return float64(slices.Max(s.ShardUsage)) / float64(s.root.Params.Shards.Bytes)
}
