// Package rules lets tests disable one protocol rule at a time, to show that they detect its
// absence. Production code always uses the zero Set, which enables every rule.
package rules

// Rule identifies a rule. Sections and labels refer to docs/design/protocol.md, and S and V labels to
// protocol-rationale.md. R is the root register, L the authority lease and ρ the maximum clock drift.
type Rule uint

const (
	// Identity: a node accepts only Raft connections addressed to it (section 7, S18).
	Identity Rule = iota
	// OneWayIgnored: a node ignores a member that it cannot connect to (V28).
	OneWayIgnored
	// EarlyRenewal: a cluster with few clients asks holders to renew more often (V31).
	EarlyRenewal
	// DecidedTerm: an entry applies only in the term in which it was proposed (section 2, S41).
	DecidedTerm
	// QuorumCheckFreshness: a quorum check covers only requests that preceded it (N4, S19).
	QuorumCheckFreshness
	// QuorumCheckVoters: only voters count in a quorum check (N4, S43).
	QuorumCheckVoters
	// QuorumCheck: a rejection needs a quorum check (W3), and so does a renewal without an arbiter (N4).
	QuorumCheck
	// NewTermDeadlines: a new leader gives every lease a full TTL after its barrier (W4, N3).
	NewTermDeadlines
	// FirstSend: a client measures the TTL from when it first sent the attempt (section 3, S40).
	FirstSend
	// Confirm: a client renews a queued grant once before using it (section 3, S45).
	Confirm
	// WaitedRepeats: until the first renewal, retries also report that the grant was queued (S45).
	WaitedRepeats
	// AttemptFinal: a client never reuses an attempt it withdrew or released (section 3, S47).
	AttemptFinal
	// AttemptRandom: each acquire uses a new random attempt ID (section 2, S52).
	AttemptRandom
	// Bootstrap: a node bootstraps only if no member belongs to a cluster (N1, S42).
	Bootstrap
	// FIFO: a new acquire request queues behind those already waiting (W2, S55).
	FIFO
	// FirstDeadline: a queued grant starts with a short deadline (section 3, S45).
	FirstDeadline
	// BreakToken: a break identifies the lease by its token (W7, S51).
	BreakToken
	// LeaderStored: an entry commits only after the leader has it on disk too (N10, S91).
	LeaderStored
	// TransferSlowDisk: a leader with a slow disk passes leadership to a voter with a better one (V41).
	TransferSlowDisk
	// TakeoverPromise: a node does not take over until its promise expires (T1).
	TakeoverPromise
	// TakeoverWait: a node takes over only after R was unchanged for L(1+ρ) (T2).
	TakeoverWait
	// TakeoverUnstable: a leader that has not opened a lasting window does not prevent a takeover (V25).
	TakeoverUnstable
	// TakeoverElection: a takeover leaves time for an election, even if L is shorter (V33).
	TakeoverElection
	// TakeoverQuorumLost: a node that has lost its quorum waits for no leader or election (V34).
	TakeoverQuorumLost
	// TakeoverFlapping: if leaders keep losing their quorum, the cluster leaves Raft mode (V38).
	TakeoverFlapping
	// TakeoverAnyNode: with ephemeral members, a node that is no candidate may take over (E2, V36).
	TakeoverAnyNode
	// TakeoverLimitWait: such a node waits until R was unchanged for the promise limit (E2, S101).
	TakeoverLimitWait
	// PromiseLimit: promises of ephemeral members extend a window only for a limited time (E1, S100).
	PromiseLimit
	// VerdictsReset: only reads under the current mode and owner show that an ephemeral member is dead (E4, V37).
	VerdictsReset
	// PromiseTerm: a node promises only to its leader in its current term (W1 a).
	PromiseTerm
	// PromiseRootMatches: no promise if R shows another mode, group or a later epoch (W1 b, S1).
	PromiseRootMatches
	// PromisePendingTakeover: no promise while the node's takeover may take effect (W1 c, S2).
	PromisePendingTakeover
	// PromiseFirstRead: no promise unless the leader wrote R after the node first read it (S3).
	PromiseFirstRead
	// PromiseNonce: a promise counts only for the request that it responds to (W1, S25).
	PromiseNonce
	// CandidatesWritten: a read of R is not enough for unanimity (W1, S4).
	CandidatesWritten
	// WindowInherited: a leader that cannot write R opens a window with promises from all members (W11, V32).
	WindowInherited
	// InheritedNodes: an inherited window needs every node that may have written R (W11, S94).
	InheritedNodes
	// InheritedCandidates: no promise for such a window if R may list a node that was not asked (W11, S95).
	InheritedCandidates
	// InheritedVoters: no promise for such a window if R may record other voters (W11, S96).
	InheritedVoters
	// InheritedCeiling: such a window grants no TTL above the lowest TTL ceiling (W11, S97).
	InheritedCeiling
	// CandidatesSent: a candidate counts as soon as the write that adds it is sent (W1, S5).
	CandidatesSent
	// CandidatesVoters: a node becomes a takeover candidate before it becomes a voter (W6).
	CandidatesVoters
	// CandidatesConfirmed: a candidate counts until the write that drops it is confirmed (S75).
	CandidatesConfirmed
	// PromiseMajority: unanimity also needs promises from a majority of the voters (W1, S76).
	PromiseMajority
	// CandidatesLive: an unreachable member is a candidate while its heartbeat advances (W6, V14).
	CandidatesLive
	// CandidatesDropped: a dead member stops being a candidate (W6, V15).
	CandidatesDropped
	// CandidatesDeferred: a leader adds no candidate while its writes fail (W6, V16).
	CandidatesDeferred
	// RebootstrapWaits: no group is formed until all unreachable members are dead (H2, V13).
	RebootstrapWaits
	// RebootstrapRecheck: a new group checks the heartbeats again before it starts a failback (H2, V13).
	RebootstrapRecheck
	// OwnerTerm: a leader stops writing R once a leader of a later term has written it (W1).
	OwnerTerm
	// WindowBarrier: a term's first window opens only after the table has caught up (W1, S6).
	WindowBarrier
	// WindowTerm: a window is valid only in the term that opened it (W1, S7).
	WindowTerm
	// WindowDeadlines: a new leader's deadlines allow for its predecessor's last window (W4).
	WindowDeadlines
	// WindowPropose: requests still queued when the window closes are not proposed (W2, S39).
	WindowPropose
	// WindowAgain: after a window reopens, serving waits for earlier proposals to apply (W1, S59).
	WindowAgain
	// HandoverWait: no handover within L(1+ρ) of the term's first window (section 8, S8).
	HandoverWait
	// HandoverDrain: a handover waits for pending proposals (section 8, S9).
	HandoverDrain
	// HandoverOwner: only the leader that last wrote R may hand over (section 8, S58).
	HandoverOwner
	// FailbackGrace: failback starts only after the grace period (F1).
	FailbackGrace
	// GraceWait: the grace period lasts at least as long as the TTL ceiling (section 5).
	GraceWait
	// CeilingRaised: the TTL ceiling is raised before a longer TTL is granted (W5).
	CeilingRaised
	// CeilingLowered: the TTL ceiling is never lowered below the TTL of a current lease (W5).
	CeilingLowered
	// TransferLeadership: a leader without a window transfers leadership (V2).
	TransferLeadership
	// TransferProbe: a leader that cannot make its first write also looks for a successor (V26).
	TransferProbe
	// TransferWritable: leadership moves only to a node that has just written to the arbiter (V29).
	TransferWritable
	// TakeoverWritable: a follower whose writes hang sends no takeover (V30).
	TakeoverWritable
	// ImportingTakeover: any node may take over from a stalled import (V3).
	ImportingTakeover
	// Forced: an operator can force a takeover by a node that is not a candidate (section 7, V4).
	Forced
	// OwnerWrites: in Raft mode only the leader writes R (section 2, V5).
	OwnerWrites
	// CeilingFollows: the TTL ceiling drops after the long leases have ended (W5, V8).
	CeilingFollows
	// ImportHeartbeat: the leader keeps writing R during a long import (F2, V2).
	ImportHeartbeat
	// FailbackVerify: a failback starts only after the shards have been verified (F0, V20).
	FailbackVerify
	// ImportLimit: an import that exceeds its time limit is abandoned (F4, V21).
	ImportLimit
	// FailbackBackoff: after a failed attempt, the next failback waits (F4, V22).
	FailbackBackoff
	// FailbackSettles: after a takeover, holders get time to renew before a failback (F1, V24).
	FailbackSettles
	// FailbackHolders: a failback waits until the installed leases are renewed or have expired (F1, V35).
	FailbackHolders
	// FailbackStable: after a takeover, a failback needs a leader that has lasted (F1, V39).
	FailbackStable
	// FailbackRelapse: that time doubles if failbacks keep ending in takeovers (F1, V40).
	FailbackRelapse
	// Resume: a new leader resumes its predecessor's import (section 6, V7).
	Resume
	// RecognizeWrite: after a lost response, a node recognizes its write by the nonce (section 6).
	RecognizeWrite
	// PendingGroupCleared: a new group stops being pending once R records it (section 7, S60).
	PendingGroupCleared
	// RebootstrapOrder: if the first node by name does not rebootstrap, the next one does (S62).
	RebootstrapOrder
	// PendingGroupKept: a node stays in its new group while its failback may take effect (S61).
	PendingGroupKept
	// ReclaimValid: a client reclaims only leases that it still considers valid (section 3, S46).
	ReclaimValid
	// LateResponse: a late response never revives an expired lease (section 3, S13).
	LateResponse
	// AttemptMatches: only a retry of the granted attempt returns the same token (section 2, S21).
	AttemptMatches
	// ShardCloses: an epoch's first new grant closes its shard to reclaims (section 5, S14).
	ShardCloses
	// KeptShardCloses: a shard that keeps its leases in a new epoch is closed to reclaims (S14).
	KeptShardCloses
	// MoveByRaftEpoch: moving a shard to a new epoch empties it if Raft served since (S11, S12).
	MoveByRaftEpoch
	// MoveKeeps: moving a shard keeps its leases if Raft has not served since (section 2, S11).
	MoveKeeps
	// StampUnique: a lease's stamp in a shard never repeats (section 5, S15).
	StampUnique
	// ImportGreater: an import applies only if it increases the epoch (section 2, S16).
	ImportGreater
	// BumpGreater: an epoch bump applies only if it increases the epoch (section 2, S17).
	BumpGreater
	// ReclaimEpoch: a reclaim applies only in the epoch that it specifies (section 5, S13).
	ReclaimEpoch
	// ReclaimProof: a reclaim needs the proof of its grant (section 5, S80).
	ReclaimProof
	// ReclaimEarlier: only leases from an earlier epoch can be reclaimed (section 5, S14).
	ReclaimEarlier
	// ReclaimCeiling: a reclaimed lease's TTL must not exceed the TTL ceiling (section 5, S14).
	ReclaimCeiling
	// ReclaimHigher: a reclaim replaces only a lease with a lower token (section 5).
	ReclaimHigher
	// ReclaimAgain: a reclaim retried after its shard closed renews the lease (section 5, S57).
	ReclaimAgain
	// OpEpoch: a node does not serve a shard that is in a later epoch (section 2).
	OpEpoch
	// Observation: a lease in a shard expires only if its stamp is unchanged for a TTL (S15).
	Observation
	// Grace: no new lease is granted during the grace period (section 5).
	Grace
	// TransferInGrace: during the grace period a transfer only releases the lease (W8, S49).
	TransferInGrace
	// ReadAfterGrace: a read from the grace period does not prove that a lease is absent (S56).
	ReadAfterGrace
	// Sealing: failback seals every shard before it imports the leases (F2).
	Sealing
	// ExportCurrent: failback imports only shards written since Raft last served (F2, S12).
	ExportCurrent
	// ShardsCreated: shards are created in advance, so that a missing one counts as lost (S85).
	ShardsCreated
	// RecoverySeals: a recovery seals every shard before it writes R (section 7a, S86).
	RecoverySeals
	// RecoveryTakeover: after a recovery, only a takeover starts serving (section 7a, S87).
	RecoveryTakeover
	// VersionFloors: a register below a version that any node has seen is lost (section 7a, S92).
	VersionFloors
	// HandoverReclaims: a handover writes leases to the shards as reclaims (section 8, S10).
	HandoverReclaims
	// Survey: a survey of the voters' logs ends the grace period early (section 5a, V12).
	Survey
	// AckWindow: a committed op is acknowledged only while the window is open (A1, S63).
	AckWindow
	// AckSameWindow: a window that reopened after a failback acknowledges no earlier op (A1, S64).
	AckSameWindow
	// SurveyAfterTakeover: a survey starts only after the takeover is confirmed (A3, S65).
	SurveyAfterTakeover
	// SurveyQuorum: a survey needs enough responses to intersect every majority (A3, S66).
	SurveyQuorum
	// SurveyVoters: only the server IDs in the voter record count in a survey (A3, S66).
	SurveyVoters
	// SurveyForced: no survey follows a forced takeover (A3, S67).
	SurveyForced
	// AckVoters: an op is acknowledged only if the voter record is empty or current (A4, S68).
	AckVoters
	// AckUnresolved: that also holds for the records in unresolved writes (A4, S68).
	AckUnresolved
	// VotersStable: voters count as current only once they have committed an entry (A4, S69).
	VotersStable
	// VotersCleared: the voter record is cleared before the voters change (A4).
	VotersCleared
	// SurveyConsistent: a log that was truncated during a read is read again (A5, S70).
	SurveyConsistent
	// SurveyTail: a survey response includes the entries that are not applied yet (A6, S71).
	SurveyTail
	// SurveyLastTerm: a survey ranks logs by their last term before their length (A6, S72).
	SurveyLastTerm
	// InstallAttempts: an installed lease keeps its attempt ID (A7).
	InstallAttempts
	// InstallCloses: an install closes its shard in the same write (A9, S73).
	InstallCloses
	// InstallComplete: a survey ends the grace period only after all shards are closed (A10, S74).
	InstallComplete
	// DelegationAttempt: a restarted node cannot resume its delegation (D1, S26).
	DelegationAttempt
	// DomainNames: the replicated table ignores the names in a domain (D1, S27).
	DomainNames
	// Coverage: a delegate grants and renews only what its delegation outlasts (D2, S31).
	Coverage
	// DelegationValid: a delegate rejects a request only while its delegation is valid (D2, S33).
	DelegationValid
	// BlockOrder: a delegate uses a block only if it exceeds all earlier ones (D3, S32).
	BlockOrder
	// ReleaseEmpty: a delegate releases its domain only if it has no leases (D4, S34).
	ReleaseEmpty
	// DelegateStops: a delegate stops serving and renewing before it hands over (D5, S35).
	DelegateStops
	// ReplaceToken: a replacement applies only to the delegation that it names (D5, S35).
	ReplaceToken
	// ReplaceTTL: a replacement's TTL is no shorter than the old delegation's (D5, S35).
	ReplaceTTL
	// ReplaceInGrace: no delegation is replaced during the grace period (D5, S35).
	ReplaceInGrace
	// ReplaceInherits: a successor keeps the leases that it was handed (D5, S35).
	ReplaceInherits
	// BallotPromised: a store records a promise before it counts (P1).
	BallotPromised
	// AcceptOrder: a late accept does not replace a later version of its ballot (P2).
	AcceptOrder
	// BallotDropped: a writer drops its ballot after an unconfirmed write (P3).
	BallotDropped
	// WriteHistory: a writer recognizes its overwritten write by the value's nonces (P4).
	WriteHistory
	// ReadCopies: a read copies the highest proposal to a majority before it returns (P5).
	ReadCopies
	// MarkerVerified: a record without a value counts only after a read of the marker (P6).
	MarkerVerified
	// CreateEmpty: a record is created without a value (P7).
	CreateEmpty
	// GenerationFence: a record that a later generation has touched does not count (P8).
	GenerationFence
	// ChangeRewrites: a change of the stores rewrites every key (P9).
	ChangeRewrites
	// ChangeOverlaps: a new set's majorities overlap those of all unfinished sets (P9).
	ChangeOverlaps
	// RecordOwner: a record counts only for the store that it names (P10).
	RecordOwner
	// MergedBallot: with one store, a write skips the prepare and takes a ballot above the store's promise (P11).
	MergedBallot

	// Checkpoints (docs/design/state-replication.md).

	PutStaleToken         // a put is rejected if its lease has a version with a higher token
	PutReadToken          // a put is rejected if its writer has read a higher token
	PutDeduplicate        // a retried or superseded put is ignored
	PutIncreasingN        // N must exceed that of replaced versions with the same token
	PutDuplicates         // replacing a version also replaces its duplicates
	PutKnownDots          // a put replaces only locally known versions
	PutWatermark          // a put that some member lacks must raise the watermark, even if all have disks
	PutRecheck            // a put skips the watermark only if the processes that stored it respond again
	ReadExcludesConflicts // a reader's context excludes conflicting versions
	ReadSynced            // only synced members count toward a complete read
	ReadWatermark         // a complete read must reach the watermark
	ReadArbiter           // a read is incomplete if it cannot load the watermark
	ReadMinToken          // an incomplete read orders a put only if no confirmed write can have a higher N
	ReadCompacted         // compacted dots in a reader's context do not make a member behind
	MembersResync         // members must sync again after a removal
	MembersNew            // new members do not count toward a confirmation
	MembersSaved          // a restarted member compares the configuration with the one it saved
	CompactTombstones     // unstable tombstones replicate to members that lack the key
	CompactTwoPhases      // garbage is removed only once it is stable at every peer
	CompactGenerations    // peers must agree on the generation before garbage is removed

	// Topics, and the streams that carry both kinds of state.

	TopicGaps         // a position can have gaps
	TopicDependencies // a message depends on its publisher's position, not on the whole log
	TopicOrder        // members send and append messages in causal order
	TopicFloors       // digests include the floor
	TopicSavedFloor   // the floor survives a restart
	TopicBackfill     // a reader gets locally discarded messages from a peer that has them
	TopicDeduplicate  // retried messages are deduplicated
	TopicMembers      // only members accept and confirm messages
	TopicIntact       // a member that restarted empty does not count toward CaughtUp
	TopicLoss         // messages are reported as lost only if every member responded

	TopicCompactLater  // a round of compaction waits until a message from after the last one is discarded
	TopicCompactStages // positions keep compacted dots for one round longer than floors
	StreamCurrent      // messages from a replaced stream are ignored
	StreamMembers      // only members may open a stream

	// Gossip.

	GossipCluster // members of other clusters are rejected
	GossipRejoin  // a member keeps trying to rejoin the others

	// Run records.

	StartFence     // a run does not start if a higher token has started its key (O2)
	FinishFence    // only the latest attempt records an outcome (O3)
	SkipCompleted  // a completed key does not start again (O2)
	PauseBlocks    // no key starts while its job is paused (O5)
	ClearFence     // a cleared record keeps its token and number (O6)
	PauseSkips     // a time in a manual pause does not start later (O7)
	CancelBlocks   // a canceled key does not start again (O8)
	TriggerQueued  // a start for a trigger needs it in the queue (O9)
	EvictionBlocks // a bucket remembers the latest time that it has evicted (O10)
	EvictionFence  // a clear of an evicted time rejects the tokens from before the eviction (O10)

	// Schedules.

	EditWaits       // a new schedule runs no time from before its scheduler started
	EditKeepsPeriod // a new schedule leaves out a time whose period has had a run
	RetryWaits      // a scheduler retries only a failure that it has seen, so that every site waits
	IncompleteStays // a missed time needs attention although a later one completes

	// Saved directories.

	SaveCompares    // a save compares file attributes before and after it reads
	SaveQuiescent   // a save rejects files changed in the current clock tick
	RestoreSentinel // a restore writes a sentinel file first
	RestoreDigests  // a restore records digests before it writes the files
	RestoreBackup   // a restore backs up unsaved files

	// Package vclock/causal.

	CausalHeld       // digests exclude buffered messages
	CausalSkip       // messages that no reachable peer retains are skipped
	CausalSkipClosed // a skip covers the peer's entire floor

	count // number of rules
)

// Set is a set of enabled rules. The zero value enables all of them.
type Set struct{ off [(count + 63) / 64]uint64 }

// Without returns a Set with the given rules disabled.
func Without(rules ...Rule) Set { return Set{}.Without(rules...) }

// Without returns s with the given rules disabled too.
func (s Set) Without(rules ...Rule) Set {
	for _, r := range rules {
		s.off[r/64] |= 1 << (r % 64)
	}
	return s
}

// On reports whether r is enabled.
func (s Set) On(r Rule) bool { return s.off[r/64]&(1<<(r%64)) == 0 }
