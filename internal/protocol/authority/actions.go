package authority

import (
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Action is work for the driver. The Machine does no I/O itself, so that a simulator can run it:
// Next returns actions, the driver performs them, and it reports each result to the method that the
// action's comment names.
//
// Most actions concern the arbiter, an external store of registers that are written by
// compare-and-swap (CAS). Its root register says who may grant leases in the current epoch, and its
// shards hold the leases in fallback mode. The package comment describes the modes.
//
// The actions are the types in this file, and WriteHeartbeat and LoadHeartbeat.
type Action interface{ action() }

// Load reads the root register. Report the result to Loaded.
type Load struct{}

// Swap writes the root register by CAS. Report the result to Swapped.
type Swap struct {
	From  arbiter.Version // the version that the register must have
	Write arbiter.Write

	root    Root // the decoded form of Write.Data
	purpose writePurpose
	sent    clock.Instant // no later than the request
	term    uint64        // 0 unless sent by a leader
}

// RequestPromises asks each named node to promise not to take over. Report each response to Promised.
type RequestPromises struct {
	Names   []string
	Promise Promise
}

// TransferLeadership transfers leadership to one of the listed nodes, which can write to the arbiter
// (V2). If none is a voter, the driver does nothing. There is no result to report.
type TransferLeadership struct{ Targets []string }

// Verify rehearses an Import: it reads every shard and writes a copy. It fails if one is lost or that
// takes longer than Limit (F0). Report the result to Done.
type Verify struct {
	Epoch uint32
	Limit time.Duration
}

// Import seals every shard at Epoch, so that writes from fallback mode fail, and appends the current
// leases to the Raft log (F2). The driver stops when the epoch ends. Report the result to Done.
//
// Here and below, RaftEpoch is the last epoch in Raft mode. A shard that has not been written since
// holds only stale leases.
type Import struct {
	Epoch, RaftEpoch uint32
	SealLimit        time.Duration // if not 0, sealing fails with leases.ErrExhausted after this time
}

// RaiseEpoch proposes an op that moves the lease table to Epoch, which the root register already
// has. Report the result to Done.
type RaiseEpoch struct{ Epoch uint32 }

// Drain begins a handover to fallback mode. It stops serving, and waits for pending proposals and a
// Raft barrier, so that the lease table is final. Report the result to Done.
type Drain struct{}

// Install follows Drain. It copies the table's leases to the shards in Epoch, as if their holders
// had presented them again. Report the result to Done.
type Install struct{ Epoch, RaftEpoch uint32 }

// Survey finds the valid leases in the logs of Voters and installs them in every shard
// (docs/design/protocol.md, section 5a). That ends the grace period at the start of fallback mode,
// in which nothing new is granted. The driver keeps trying until the grace period of Epoch ends.
// Report the result to Done.
type Survey struct {
	Epoch, RaftEpoch uint32
	Voters           []string // server IDs
}

// FormGroup leaves the current Raft group, if any, and starts a new one with this node as its only
// voter. Report the result to GroupChanged.
type FormGroup struct{ Cluster, Group leases.ID }

// JoinGroup leaves the current Raft group, if any, for Group. Report the result to GroupChanged.
type JoinGroup struct{ Cluster, Group leases.ID }

// Rejoin discards the log and the job state of a removed ephemeral (diskless) member, which then
// joins Group under a new server ID (E4). Report the result to GroupChanged.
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
