package authority

import (
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Action is work for the driver: Load, *Swap, RequestPromises, TransferLeadership, Verify,
// Import, RaiseEpoch, Drain, Install, Survey, FormGroup, JoinGroup, Rejoin, WriteHeartbeat or LoadHeartbeat.
type Action interface{ action() }

// Load reads the root register. Report the result to Loaded.
type Load struct{}

// Swap writes the root register by CAS. Report the result to Swapped.
type Swap struct {
	From    arbiter.Version
	Write   arbiter.Write
	root    Root
	purpose writePurpose
	sent    clock.Instant
	term    uint64 // 0 unless sent by a leader
}

// RequestPromises requests a promise from each named node. Report each response to Promised.
type RequestPromises struct {
	Names   []string
	Promise Promise
}

// TransferLeadership transfers leadership to one of the listed nodes, which can write to the arbiter.
// If none is a voter, the driver does nothing (V2).
type TransferLeadership struct{ Targets []string }

// Verify reads every shard and writes a copy, and fails if one is lost or that takes longer than
// Limit (F0). Report the result to Done.
type Verify struct {
	Epoch uint32
	Limit time.Duration
}

// Import seals every shard at Epoch and appends the current leases to the Raft log (F2). The driver
// stops when the epoch ends. Report the result to Done.
type Import struct {
	Epoch, RaftEpoch uint32
	SealLimit        time.Duration // if not 0, sealing fails with leases.ErrExhausted after this time
}

// RaiseEpoch proposes a bump to the root register's Epoch. Report the result to Done.
type RaiseEpoch struct{ Epoch uint32 }

// Drain stops serving and waits for pending proposals and a barrier. Report the result to Done.
type Drain struct{}

// Install copies the table's leases to the shards as reclaims in Epoch. Report the result to Done.
type Install struct{ Epoch, RaftEpoch uint32 }

// Survey finds the valid leases in the logs of Voters and installs them in every shard (section 5a).
// The driver keeps trying until the grace period of Epoch ends. Report the result to Done.
type Survey struct {
	Epoch, RaftEpoch uint32
	Voters           []string // server IDs
}

// FormGroup leaves the current Raft group, if any, and starts a new one with this node as its only
// voter. Report the result to GroupChanged.
type FormGroup struct{ Cluster, Group leases.ID }

// JoinGroup leaves the current Raft group, if any, for Group. Report the result to GroupChanged.
type JoinGroup struct{ Cluster, Group leases.ID }

// Rejoin discards the log and the job state of a removed ephemeral member, which then joins Group as a new
// incarnation (E4). Report the result to GroupChanged.
type Rejoin struct{ Cluster, Group leases.ID }

func (Load) action()               {}
func (*Swap) action()              {}
func (RequestPromises) action()    {}
func (TransferLeadership) action() {}
func (Verify) action()             {}
func (Import) action()             {}
func (RaiseEpoch) action()         {}
func (Drain) action()              {}
func (Install) action()            {}
func (Survey) action()             {}
func (FormGroup) action()          {}
func (JoinGroup) action()          {}
func (Rejoin) action()             {}
