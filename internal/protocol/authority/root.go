package authority

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// The root register is the one value in the arbiter, an external store with compare-and-swap, that
// says who may grant leases. Every node polls it, and every change of authority is a write of it.
// This file defines its contents and their encoding.
//
// Normally the Raft leader grants leases. If it stops, a takeover starts fallback mode, in which
// every node serves from further registers, the shards. A handover is the planned form of that, and
// a failback is the way back. Labels such as W6 are rules in docs/design/protocol.md.

// Mode determines which nodes may serve leases.
type Mode string

// The modes of the root register.
const (
	Raft      Mode = "raft"      // the leader serves while it knows that no node can take over
	Fallback  Mode = "fallback"  // every node serves from the shards
	Importing Mode = "importing" // no node serves while the leader imports the shards
)

// Root is the content of a cluster's root register, stored as JSON. The protocol's seq is the
// register's version. A root register that no cluster has claimed has only Cluster and Params.
type Root struct {
	Format  int       `json:"format"` // set by Encode
	Cluster leases.ID `json:"cluster"`
	Params  Params    `json:"params"`

	// Epoch is the upper part of every fencing token. It rises with each takeover, handover,
	// failback and bump.
	Epoch     uint32    `json:"epoch"`
	RaftEpoch uint32    `json:"raft_epoch"` // last epoch in Raft mode
	Mode      Mode      `json:"mode"`
	Group     leases.ID `json:"group"` // the only Raft group that may serve
	Owner     Owner     `json:"owner"`

	// Candidates are the names of the nodes that may take over from the leader (W6).
	Candidates []string `json:"takeover_candidates"`

	// Voters are the server IDs of the Raft voters, whose logs a survey reads after a takeover to find
	// the valid leases. An empty list disables surveys (A4).
	Voters []string `json:"voters,omitempty"`

	// CeilingMs is the longest TTL that any lease may have (W5). After a takeover, nothing new is
	// granted for a grace period of that length, or until a survey succeeds. GraceDone marks its end.
	CeilingMs int64 `json:"ttl_ceiling_ms"`
	GraceDone bool  `json:"grace_done"`

	Pinned   bool          `json:"pinned,omitempty"` // an operator keeps the cluster in fallback mode
	Members  []Member      `json:"members"`          // for peer discovery
	History  []Transition  `json:"history"`          // recent transitions, oldest first
	Failback FailbackState `json:"failback,omitzero"`

	// Ephemeral means that the members have no disk, and a new name at every start. It is set by
	// the bootstrap, and never changes.
	Ephemeral bool `json:"ephemeral,omitempty"`

	// PromiseLimitMs is the limit that the leader of ephemeral members observes, or 0 if the register
	// states none. See PromiseLimit.
	PromiseLimitMs int64 `json:"promise_limit_ms,omitempty"`

	// Level is the feature level of the cluster. It never falls.
	Level uint32 `json:"level,omitempty"`

	// Removed holds the server IDs of the members that were removed last, oldest first (H3).
	Removed []string `json:"removed,omitempty"`

	// RunsLost is the epoch of the last recovery, which may have lost the records of which jobs
	// have run, or 0 (O5).
	RunsLost uint32 `json:"runs_lost,omitempty"`
	// RecoveredAtMs is the time of that recovery by the operator's clock, in Unix milliseconds.
	RecoveredAtMs int64 `json:"recovered_at_ms,omitempty"`

	// ProofKey signs the proofs that come with grants, by which a holder later shows that it was
	// granted a lease. It is secret, so only Encode writes it.
	ProofKey proof.Key `json:"-"`
}

// FailbackState describes the attempts to leave fallback mode. It is zero in Raft mode and during
// the bootstrap, which has no time limit.
type FailbackState struct {
	Started   bool   `json:"started,omitempty"`   // the current import interrupts fallback mode
	Requested bool   `json:"requested,omitempty"` // an operator does not want to wait for holders (V35)
	Forced    bool   `json:"forced,omitempty"`    // an operator allows this attempt to be slow
	Failures  uint32 `json:"failures,omitempty"`  // sets the backoff
	Cause     string `json:"cause,omitempty"`     // of the last failure; empty after an operator's retry
	NextStep  string `json:"next_step,omitempty"` // what to do about Cause, if known
}

// storedRoot is the encoding of a Root in the register.
type storedRoot struct {
	*Root
	ProofKey *proof.Key `json:"proof_key"`
}

// Params are cluster-wide settings that are fixed when the arbiter is initialized.
type Params struct {
	LeaseMs       int64         `json:"lease_ms"` // authority lease
	MaxClockDrift float64       `json:"max_clock_drift"`
	Hash          string        `json:"hash"`
	Shards        leases.Shards `json:"shards"`
	MinGraceMs    int64         `json:"min_grace_period_ms"`
}

// Defaults and limits for Params. Package timing relates DefaultLease to the default TTL.
const (
	DefaultLease   = 2 * time.Second
	MinLease       = time.Second
	MaxLease       = time.Minute
	DefaultCeiling = 30 * time.Second
)

// NewParams returns Params in which the defaults replace zero values.
func NewParams(lease, minGrace time.Duration, shards leases.Shards) Params {
	return Params{
		LeaseMs:       cmp.Or(lease, DefaultLease).Milliseconds(),
		MinGraceMs:    cmp.Or(minGrace, DefaultCeiling).Milliseconds(),
		MaxClockDrift: leases.MaxClockDrift,
		Hash:          format.ShardHash,
		Shards: leases.Shards{
			Count: cmp.Or(shards.Count, leases.DefaultShards),
			Bytes: cmp.Or(shards.Bytes, leases.DefaultShardBytes),
		},
	}
}

// Lease returns the duration of the authority lease: how long a write of the root register lets the
// leader serve.
func (p Params) Lease() time.Duration { return time.Duration(p.LeaseMs) * time.Millisecond }

// MinGrace returns the minimum grace period, which is the lower limit of the TTL ceiling.
func (p Params) MinGrace() time.Duration { return time.Duration(p.MinGraceMs) * time.Millisecond }

// MaxAwaitedTTL returns the longest TTL of the leases that fallback mode lasts for (V35, V38).
// It is limited because all leases depend on the arbiter meanwhile.
func (p Params) MaxAwaitedTTL() time.Duration { return min(3*p.MinGrace(), time.Minute) }

// Owner is the leader that last wrote the root register, or the node that took over.
type Owner struct {
	Node string `json:"node"`
	Term uint64 `json:"term,omitempty"` // 0 unless Node wrote as a Raft leader
}

func (o Owner) wroteAsLeader() bool { return o.Term != 0 }

// Member is a node's identity and location.
type Member struct {
	Name     string `json:"name"`
	ServerID string `json:"server_id"`
	Address  string `json:"address"`
	Site     string `json:"site,omitempty"`
	Slot     int    `json:"slot,omitempty"` // from 1 for an ephemeral member; see Root.RegisterName
}

// Transition is one change of mode or epoch.
type Transition struct {
	Epoch  uint32    `json:"epoch"`
	Mode   Mode      `json:"mode"`
	Node   string    `json:"node"`
	Reason Reason    `json:"reason"`
	At     time.Time `json:"at"` // by Node's clock; informational
}

// Reason is the cause of a Transition.
type Reason string

// The reasons for a Transition.
const (
	Bootstrap Reason = "bootstrap" // the cluster was created
	Takeover  Reason = "takeover"  // the leader stopped renewing its authority lease
	Unstable  Reason = "unstable"  // a takeover, because leaders kept losing their quorum
	Forced    Reason = "forced"    // an operator forced a takeover
	Handover  Reason = "handover"  // the leader made a planned switch to fallback mode
	Failback  Reason = "failback"  // the leader started to import the shards
	Imported  Reason = "imported"  // the import finished and Raft has authority
	Abandoned Reason = "abandoned" // the import stalled, and fallback mode resumed
	Bump      Reason = "bump"      // half of the epoch's tokens were used
	Raised    Reason = "raised"    // an operator raised the epoch
	Adopted   Reason = "adopted"   // an arbiter was added to a running cluster
	Recovery  Reason = "recovery"  // an operator rebuilt the registers
)

// Claimed reports whether a cluster has bootstrapped in the arbiter or adopted it.
func (r *Root) Claimed() bool { return r.Mode != "" || r.Epoch > 0 }

// authorizes reports whether the leader of group may serve.
func (r *Root) authorizes(group leases.ID) bool { return r.Mode == Raft && r.Group == group }

// inGrace reports whether the cluster is in the grace period at the start of fallback mode.
func (r *Root) inGrace() bool { return r.Mode == Fallback && !r.GraceDone }

// Ceiling returns the TTL ceiling.
func (r *Root) Ceiling() time.Duration { return time.Duration(r.CeilingMs) * time.Millisecond }

// Grace returns the length of the grace period after a takeover.
func (r *Root) Grace() time.Duration { return leases.AddDrift(r.Ceiling()) }

// rootFormat is the version of the encoding that this release reads and writes.
const rootFormat = 1

// maxPromiseLimit is the longest promise limit that a valid register states.
const maxPromiseLimit = 24 * time.Hour

// Limits of the lists in a Root. The leader writes all of them with every renewal.
const (
	maxHistory = 32
	maxMembers = 64
	maxRemoved = 16
)

// recordTransition appends the current epoch and mode to the history.
func (r *Root) recordTransition(node string, reason Reason, at time.Time) {
	at = at.UTC().Truncate(time.Millisecond)
	transition := Transition{Epoch: r.Epoch, Mode: r.Mode, Node: node, Reason: reason, At: at}

	history := append(slices.Clone(r.History), transition)
	r.History = keepLast(history, maxHistory)
}

// keepLast returns the last n elements of s, or all if it has fewer.
func keepLast[T any](s []T, n int) []T { return s[max(len(s)-n, 0):] }

// Member returns the member with the given name, or false if there is none.
func (r *Root) Member(name string) (Member, bool) {
	for _, m := range r.Members {
		if m.Name == name {
			return m, true
		}
	}

	return Member{}, false
}

// Lists reports whether a member has the given name.
func (r *Root) Lists(name string) bool {
	_, listed := r.Member(name)
	return listed
}

// remove records the removal of servers, and drops all members whose removal is recorded.
func (r *Root) remove(ids []string) {
	for _, id := range ids {
		if !slices.Contains(r.Removed, id) {
			r.Removed = append(r.Removed, id)
		}
	}

	r.Members = slices.DeleteFunc(r.Members, func(m Member) bool { return slices.Contains(r.Removed, m.ServerID) })
	r.Removed = keepLast(r.Removed, maxRemoved)
}

// nodes returns the names of the candidates and members. A name may appear twice.
func (r *Root) nodes() []string {
	names := slices.Clone(r.Candidates)
	for _, m := range r.Members {
		names = append(names, m.Name)
	}

	return names
}

// latestReason returns the reason for the last transition, or "" if there has been none.
func (r *Root) latestReason() Reason {
	if len(r.History) == 0 {
		return ""
	}

	return r.History[len(r.History)-1].Reason
}

// followsTakeover reports whether an automatic takeover started the current epoch.
func (r *Root) followsTakeover() bool {
	reason := r.latestReason()

	return reason == Takeover || reason == Unstable
}

// lastImport returns the epoch of the latest import in the history, or 0.
func (r *Root) lastImport() uint32 {
	for _, transition := range slices.Backward(r.History) {
		if transition.Reason == Imported {
			return transition.Epoch
		}
	}

	return 0
}

// clone returns a deep copy.
func (r Root) clone() Root {
	r.Candidates = slices.Clone(r.Candidates)
	r.Voters = slices.Clone(r.Voters)
	r.Members = slices.Clone(r.Members)
	r.History = slices.Clone(r.History)
	r.Removed = slices.Clone(r.Removed)

	return r
}

// ErrForeign means that the root register is invalid, was rolled back or belongs to another
// cluster. Such a register is never overwritten.
var ErrForeign = errors.New("the arbiter's root register does not belong to this cluster")

// ErrRemoved means that an operator removed this member from the cluster.
var ErrRemoved = errors.New("removed from the cluster")

const foreignRootHint = "check --arbiter and --arbiter-id"

// Encode returns the JSON to store in the root register.
func (r Root) Encode() []byte {
	r.Format = rootFormat

	b, err := json.Marshal(storedRoot{&r, &r.ProofKey})
	if err != nil { // every field is encodable
		panic("authority: " + err.Error())
	}

	return b
}

// DecodeRoot parses and validates the output of Encode. Its error matches format.ErrUnreadable if a
// later release wrote the data, and ErrForeign otherwise.
//
// It ignores unknown fields, so a later release may add advice that this one drops when it writes.
// Any other field needs a new feature level.
func DecodeRoot(data []byte) (Root, error) {
	var r Root
	if err := json.Unmarshal(data, &storedRoot{&r, &r.ProofKey}); err != nil {
		return Root{}, decodeError(data, err)
	}
	if err := r.validate(); err != nil {
		return Root{}, decodeError(data, err)
	}

	return r, nil
}

// decodeError explains to an operator why data is not a valid root register.
func decodeError(data []byte, cause error) error {
	// A later format may differ in everything but this field.
	var head struct {
		Format int `json:"format"`
	}
	if err := json.Unmarshal(data, &head); err != nil {
		return errs.Errorf(ErrForeign, "%v: cannot parse %.80q; %s", ErrForeign, maskSecrets(data), foreignRootHint)
	}

	if head.Format > rootFormat {
		err := &format.UnreadableError{Format: "root register", Version: uint32(head.Format), MaxVersion: rootFormat}
		return errs.Advise(err, "upgrade coordd, or "+foreignRootHint)
	}

	err := fmt.Errorf("%w: cannot parse %.80q: %w", ErrForeign, maskSecrets(data), cause)

	return errs.Advise(err, foreignRootHint)
}

var longHex = regexp.MustCompile(`[[:xdigit:]]{8,}`)

// maskSecrets hides anything that may be part of the proof key, wherever damage has moved it.
func maskSecrets(b []byte) []byte { return longHex.ReplaceAll(b, []byte("...")) }

// validate returns a *leases.InvalidError for the first field that is out of range, or nil.
func (r *Root) validate() error {
	missingGroup := r.Claimed() && r.Group.IsZero()

	switch {
	case r.Format != rootFormat:
		return invalidField("format", r.Format, fmt.Sprint(rootFormat))
	case r.Cluster.IsZero() || missingGroup:
		return invalidField("cluster or group", "none", "a nonzero 16-byte ID")
	case r.Claimed() && r.ProofKey.IsZero():
		return invalidField("proof_key", "none", "64 hexadecimal digits")
	}

	if err := r.Params.validate(); err != nil {
		return err
	}
	if !r.Claimed() {
		return nil
	}

	return r.validateClaimed()
}

// validateClaimed checks the fields that an unclaimed register does not need.
func (r *Root) validateClaimed() error {
	validTTL := func(d time.Duration) bool { return leases.MinTTL <= d && d <= leases.MaxTTL }
	limitInRange := r.Params.LeaseMs <= r.PromiseLimitMs && r.PromiseLimitMs <= maxPromiseLimit.Milliseconds()

	switch {
	case r.PromiseLimitMs != 0 && !limitInRange:
		want := fmt.Sprintf("%d to %d", r.Params.LeaseMs, maxPromiseLimit.Milliseconds())
		return invalidField("promise_limit_ms", r.PromiseLimitMs, want)
	case !validTTL(r.Ceiling()) || !validTTL(r.Params.MinGrace()):
		return invalidField("TTL ceiling", r.Ceiling(), fmt.Sprintf("%v to %v", leases.MinTTL, leases.MaxTTL))
	case r.Epoch == 0 || r.Epoch > tokens.MaxEpoch || r.RaftEpoch > r.Epoch:
		return invalidField("epoch", r.Epoch, fmt.Sprintf("1 to %d, and at least the raft epoch", tokens.MaxEpoch))
	case r.Mode != Raft && r.Mode != Fallback && r.Mode != Importing:
		return invalidField("mode", r.Mode, "raft, fallback or importing")
	case len(r.Members) > maxMembers || len(r.Voters) > maxMembers || len(r.History) > maxHistory:
		// The candidates can be more, because they include members that are leaving.
		return invalidField("members", len(r.Members), fmt.Sprintf("at most %d", maxMembers))
	}

	return nil
}

func (p Params) validate() error {
	switch {
	case p.Lease() < MinLease || p.Lease() > MaxLease:
		want := fmt.Sprintf("%d to %d", MinLease.Milliseconds(), MaxLease.Milliseconds())
		return invalidField("lease_ms", p.LeaseMs, want)
	case p.MaxClockDrift != leases.MaxClockDrift:
		return invalidField("max_clock_drift", p.MaxClockDrift, fmt.Sprintf("exactly %v", leases.MaxClockDrift))
	case p.Hash != format.ShardHash:
		return invalidField("hash", p.Hash, format.ShardHash)
	case p.Shards.Count < 1 || p.Shards.Count > leases.MaxShards:
		return invalidField("shards", p.Shards.Count, fmt.Sprintf("1 to %d", leases.MaxShards))
	case p.Shards.Bytes < leases.MinShardBytes || p.Shards.Bytes > leases.MaxShardBytes:
		want := fmt.Sprintf("%d to %d", leases.MinShardBytes, leases.MaxShardBytes)
		return invalidField("shard bytes", p.Shards.Bytes, want)
	}

	return nil
}

func invalidField(field string, value any, want string) error {
	return &leases.InvalidError{Field: field, Value: fmt.Sprint(value), Want: want}
}

// Keys in the arbiter.
const (
	RootKey     = "root"
	ShardPrefix = "shard/"
)

// ShardKey returns the key of a shard.
func ShardKey(shard uint32) string { return fmt.Sprintf("%s%04d", ShardPrefix, shard) }

// TurnsKey returns the key of the register that orders the waiters for a shard's names in
// fallback mode.
func TurnsKey(shard uint32) string { return fmt.Sprintf("turns/%04d", shard) }
