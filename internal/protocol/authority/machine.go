package authority

import (
	"math"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Machine decides for one node whether it may grant leases, and when it should move that authority
// between the Raft leader and fallback mode. A driver calls Next, performs the returned actions and
// reports their results.
//
// The simple design is a lock with a timeout. The leader writes the root register in the arbiter
// again and again, and may serve for one authority lease after each write: its window is open. A
// node that sees the register unchanged for longer than that takes over by CAS.
//
// Two things force the rest. An outage of the arbiter must not stop a healthy cluster, so promises
// from the other nodes not to take over also keep the window open. And a write whose response is
// lost may take effect at any time until the register changes, so the Machine remembers such writes
// and allows for them.
//
// It keeps these invariants:
//
//   - The known version of the root register never decreases. Every write is a CAS from it.
//   - It waits for at most one read and one write of the root register at a time.
//   - It sends no takeover while it is bound by a promise, and makes no promise that an earlier
//     takeover of its own could still break.
//
// A Machine is not safe for concurrent use. The driver's lock guards all fields, and is also what
// keeps a promise from racing with a takeover (W1).
type Machine struct {
	cfg       Config
	node      NodeState        // from the latest call of Next
	durations timing.Durations // scaled for the authority lease in root

	// The latest usable state of the root register. See register.go.
	root        Root
	rootVersion arbiter.Version // 0 until there is one
	rootData    []byte          // the encoding of root
	known       bool            // a read of the register has succeeded
	rootErr     error           // why the register cannot be used now, or nil

	// firstVersion is the first version read since startup. A promise needs a later one (S3).
	firstVersion arbiter.Version

	// The root register is known to be unchanged from the end of the first read of rootVersion to
	// the start of the latest. A takeover depends on this interval (T2).
	unchangedFrom, unchangedTo clock.Instant

	changedAfter  clock.Instant // start of the last read of an earlier version; 0 if none
	windowsClosed clock.Instant // when no known write can still keep a window open
	epochFrom     clock.Instant // end of the first read of the current epoch
	lastResponse  clock.Instant // last response from the arbiter about the root register

	// Reads of the root register.
	reading   bool          // a Load is in progress
	readStart clock.Instant // start of the latest read
	readTime  time.Duration // of the latest successful read, up to the request timeout
	nextRead  clock.Instant

	// Writes of the root register.
	inflight   *Swap         // the write in progress, or nil
	nextTry    clock.Instant // earliest retry of a failed write
	rejected   bool          // the latest write failed without effect, and the register has not changed since
	unresolved []*Swap       // writes whose responses were lost, and that may still take effect

	// The leader's window, and the ways out of Raft mode: a planned handover or a takeover. After
	// either, a survey may copy the leases from the Raft logs to the arbiter's shards.
	leader        *leaderState  // nil unless this node is the leader
	promisedUntil clock.Instant // this node has promised not to take over before this time
	handover      *handover     // nil unless a handover is in progress
	force         *forceRequest // nil unless an operator is forcing a takeover
	surveyTask    *task         // nil until the first survey
	surveyed      uint32        // latest epoch in which this node's survey closed all shards

	// Failback, the return to Raft mode by importing the shards. The first three are an operator's
	// requests that the root register does not show yet. A pin keeps the cluster in fallback mode.
	wantUnpin    bool
	wantPin      bool
	wantRetry    *FailbackState // what to record for RequestFailback, or nil
	failbackFrom clock.Instant  // when the mode last changed or a failback last failed
	failbackSent clock.Instant  // when this node last tried to start an import

	// Whether Raft is stable enough for a failback. See stability.go.
	termFrom  clock.Instant // when the node entered its current Raft term
	takeovers int           // in a row, each soon after the failback from the one before

	// The node's Raft group. A rebootstrap replaces one that stays without a leader.
	leaderlessSince    clock.Instant // start of the wait for a rebootstrap, or notLeaderless
	pendingGroup       leases.ID     // formed by this node but not yet in the root register; zero if none
	formedAt           clock.Instant // when this node last formed a group
	changingGroup      bool          // a FormGroup, JoinGroup or Rejoin is in progress
	forcedRebootstraps int           // calls of ForceRebootstrap that are not canceled yet
	mustRejoin         bool          // the root register has stopped listing this ephemeral node
	leaving            bool          // see Leave

	// Heartbeats in the arbiter tell dead members from unreachable ones. See heartbeat.go.
	heartbeat ownHeartbeat
	absent    absentPeers
}

// notLeaderless is the value of Machine.leaderlessSince while no wait for a rebootstrap has begun.
const notLeaderless clock.Instant = math.MaxInt64

// Config configures a Machine.
type Config struct {
	Name             string          // node name
	IDPrefix         string          // starts every server ID that the node has had with its current data
	Cluster          leases.ID       // zero if the node has no cluster yet and may bootstrap one
	Ephemeral        bool            // must equal Root.Ephemeral
	ProofKey         proof.Key       // stored if this node claims the root register
	ElectionTimeout  time.Duration   // Raft's; see timing.Scale
	RebootstrapAfter time.Duration   // how long a group may be leaderless before it is replaced
	Build            version.Build   // the node uses only a root register whose level this supports
	Rules            rules.Set       // enabled protocol rules
	Nonce            func() [16]byte // returns a random ID for a write, group or cluster
}

// NodeState is the node's current state, which the driver passes to each call of Next.
type NodeState struct {
	Self       Member    // this node
	Group      leases.ID // the node's Raft group; zero if none
	Leading    bool      // the node is the leader of Group
	Term       uint64    // current Raft term
	Epoch      uint32    // epoch of the node's lease table; 0 until the table is initialized
	Level      uint32    // a feature level that all members have accepted
	HasLeader  bool      // this node or a live peer sees a leader of the root register's group
	QuorumLost bool      // too many voters of Group do not respond to this node for a majority to remain
	Alive      []string  // names of the connected nodes, including this one
	Now        time.Time // wall time, used only for the history

	// QuorumLosses are the latest losses of this node and of its peers, in any order.
	QuorumLosses []QuorumLoss

	// Ceiling is the TTL ceiling (the longest TTL of any lease) that the leader wants, or 0 for no
	// change. It may drop only when no lease with a longer TTL is held, in flight or still being
	// accepted (W5).
	Ceiling time.Duration

	// UnrenewedLeases is true in fallback mode while a shard may hold a lease that has been neither
	// renewed nor expired since it was copied there from a Raft log. Only TTLs of up to
	// Params.MaxAwaitedTTL count.
	UnrenewedLeases bool

	// The remaining fields are set only on the leader.
	Ready          bool          // the table has applied an entry of Term
	Voters         Voters        // of the latest configuration, committed or not
	VoterNames     []string      // the names of those voters
	ChangingVoters bool          // a change of the voters is waiting or in progress
	Candidates     []string      // members that are takeover candidates while alive; sorted
	Members        []Member      // all known members, sorted by name
	Removed        []string      // server IDs in the root register that leave or were removed
	Adoption       leases.Shards // the layout of an adoption that is committed but not yet in the arbiter
	Bump           bool          // half of the epoch's tokens are used
	Raise          uint32        // epoch requested by an operator, up to tokens.MaxEpoch, or 0
}

// New returns a Machine for a node that has just started.
func New(cfg Config) *Machine {
	return &Machine{
		cfg:             cfg,
		durations:       timing.NewDurations(DefaultLease, cfg.ElectionTimeout),
		leaderlessSince: notLeaderless,
	}
}

// Next returns the actions to perform now and the latest time to call Next again.
func (m *Machine) Next(now clock.Instant, node NodeState) (actions []Action, wake clock.Instant) {
	m.trackTerm(now, &node)
	m.node = node
	m.force = m.force.unlessExpired(now)
	m.trackLeadership(now)
	m.trackAbsent()

	for a := m.step(now); a != nil; a = m.step(now) {
		actions = append(actions, a)
	}

	return actions, m.wake(now)
}

// step returns the next action, or nil. It marks the action as started so that it is returned once.
func (m *Machine) step(now clock.Instant) Action {
	if a := m.read(now); a != nil {
		return a
	}

	if !m.known || m.rootErr != nil {
		return nil
	}
	if !m.root.Claimed() {
		return m.bootstrap(now)
	}

	// Each step returns nil unless it has work to do now. Only one write of the root register can
	// be in progress, so the order is also a priority.
	return firstAction(now,
		m.reconcileGroup,
		m.maintainWindow,
		m.failback,
		m.stepHandover,
		m.survey,
		m.endGrace,
		m.takeOver,
		m.advertise,
		m.removeInFallback,
		m.exchangeHeartbeats,
	)
}

// firstAction calls the steps in order until one returns an action.
func firstAction(now clock.Instant, steps ...func(clock.Instant) Action) Action {
	for _, step := range steps {
		if a := step(now); a != nil {
			return a
		}
	}

	return nil
}

// wake returns when to call Next if no event arrives first. Deadlines that have passed are ignored,
// and so are those that are 0 because they do not apply.
func (m *Machine) wake(now clock.Instant) clock.Instant {
	delay := m.takeoverDelay(now)
	deadlines := append(m.leaderDeadlines(), m.nextRead, m.nextTry, m.graceEnd(), m.importDeadline(),
		m.windowsClosed.Add(delay), m.promisedUntil.Add(delay))

	earliest := now.Add(m.durations.StepInterval)
	for _, deadline := range deadlines {
		if now.Before(deadline) && deadline.Before(earliest) {
			earliest = deadline
		}
	}

	return earliest
}

// on reports whether a rule is enabled. Outside tests, all are.
func (m *Machine) on(r rules.Rule) bool { return m.cfg.Rules.On(r) }

// lease returns the duration of the authority lease.
func (m *Machine) lease() time.Duration {
	if m.rootVersion == 0 {
		return DefaultLease
	}

	return m.root.Params.Lease()
}

// Root returns a copy of the latest known root register. version is 0 until a cluster has
// claimed it. known is false before the first read.
func (m *Machine) Root() (root Root, version arbiter.Version, known bool) {
	return m.root.clone(), m.Version(), m.known
}

// Version returns the root register's latest known version, or 0 if it is unclaimed or unread.
func (m *Machine) Version() arbiter.Version {
	if !m.root.Claimed() {
		return 0
	}

	return m.rootVersion
}

// Err returns an error while this node cannot use the root register. The node then writes nothing.
// The error matches ErrForeign, ErrRemoved, ErrMemberKind, arbiter.ErrDamaged, format.ErrUnreadable
// or version.ErrLevel.
func (m *Machine) Err() error { return m.rootErr }

// ArbiterReachable reports whether the arbiter responded within the stall timeout.
func (m *Machine) ArbiterReachable(now clock.Instant) bool {
	return m.known && now.Sub(m.lastResponse) <= m.durations.StallTimeout
}

// ArbiterDown reports whether the arbiter has not responded for the outage timeout.
func (m *Machine) ArbiterDown(now clock.Instant) bool {
	return now.Sub(m.lastResponse) > m.durations.OutageTimeout
}

// WriteRejected reports whether this node's latest write of the root register failed without
// effect, and no other node has written it since.
func (m *Machine) WriteRejected() bool { return m.rejected }

// LeaderWroteWithin reports whether the cluster is in Raft mode, and the root register is known to
// have changed within the last d.
func (m *Machine) LeaderWroteWithin(now clock.Instant, d time.Duration) bool {
	return m.root.Mode == Raft && m.changedAfter != 0 && now.Sub(m.changedAfter) < d
}

// FallbackEpoch returns the current epoch and whether the cluster is in fallback mode.
func (m *Machine) FallbackEpoch() (epoch uint32, ok bool) {
	return m.root.Epoch, m.rootErr == nil && m.root.Mode == Fallback
}

// Ceiling returns the longest TTL that may be granted. After a takeover, nothing new is granted for
// a grace period, which must outlast every earlier lease. It lasts as long as the TTL ceiling in
// the root register, so this is the lowest ceiling that a takeover could find (W5).
func (m *Machine) Ceiling() time.Duration {
	ceiling := m.root.Ceiling()

	// Until the current leader has written the register, an earlier leader's write may still lower
	// the ceiling to its minimum (S97). A follower can tell that only from the owner's term.
	ownerOutdated := m.root.Mode == Raft && m.root.Owner.Term < m.node.Term
	inherited := m.awaitsFirstWrite() || ownerOutdated
	if m.on(rules.InheritedCeiling) && inherited {
		ceiling = min(ceiling, m.root.Params.MinGrace())
	}

	// This node's own writes may still lower it too, if their CAS is from the current version.
	if s := m.inflight; s != nil && s.From == m.rootVersion {
		ceiling = min(ceiling, s.root.Ceiling())
	}
	for _, s := range m.unresolved {
		if s.From == m.rootVersion {
			ceiling = min(ceiling, s.root.Ceiling())
		}
	}

	return ceiling
}
