package authority

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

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

// Machine runs the authority protocol for one node. A driver calls Next, performs the returned
// actions and reports their results. A Machine is not safe for concurrent use. The driver's lock is
// also what keeps a promise from racing with a takeover (W1).
type Machine struct {
	cfg       Config
	node      NodeState
	durations timing.Durations // for the authority lease in r

	r            register
	known        bool // the root register has been read
	rootErr      error
	firstVersion arbiter.Version // first version read since startup; a promise needs a later one (S3)
	// The interval in which the root register is known to be unchanged: from the end of the first
	// read of this version to the start of the latest (T2).
	unchangedFrom, unchangedTo clock.Instant
	changedAfter               clock.Instant // start of the last read of an earlier version; 0 if none
	windowsClosed              clock.Instant // when no known write can still keep a window open
	epochFrom                  clock.Instant // end of the first read of the current epoch
	lastResponse               clock.Instant // last response from the arbiter

	reading       bool
	readStart     clock.Instant // start of the latest read
	readTime      time.Duration // of the latest successful read, up to the request timeout
	nextRead      clock.Instant
	inflight      *Swap
	nextTry       clock.Instant // earliest retry of a failed write
	rejected      bool          // the arbiter rejected the latest write, and the register has not changed since
	unresolved    []*Swap       // writes whose responses were lost
	promisedUntil clock.Instant // no takeover before this time

	leader          *leaderState  // nil unless this node is the leader
	handover        *handover     // nil unless a handover is in progress
	force           *forceRequest // nil unless an operator is forcing a takeover
	surveyTask      *task
	surveyed        uint32 // latest epoch in which this node's survey closed all shards
	wantUnpin       bool
	wantPin         bool
	wantRetry       *FailbackState // nil unless an operator's request for a failback is not recorded yet
	failbackFrom    clock.Instant  // when the mode last changed or a failback last failed
	failbackSent    clock.Instant  // when this node last tried to start an import
	leaderlessSince clock.Instant
	pendingGroup    leases.ID // formed by this node but not yet in the root register
	changingGroup   bool      // a FormGroup, JoinGroup or Rejoin is in progress
	mustRejoin      bool      // the root register has stopped listing this ephemeral node
	leaving         bool      // see Leave

	heartbeat          ownHeartbeat
	absent             absentPeers
	formedAt           clock.Instant // when this node last formed a group
	forcedRebootstraps int           // operator requests in progress
}

// NodeState is the node's current state, which the driver passes to each call of Next.
type NodeState struct {
	Self       Member    // this node
	Group      leases.ID // the node's Raft group; zero if none
	Leading    bool      // the node is the leader of Group
	Term       uint64    // current Raft term
	Ready      bool      // leader only: the table has applied an entry of Term
	Epoch      uint32    // epoch of the node's lease table
	Level      uint32    // a feature level that all members have accepted
	HasLeader  bool      // this node or a live peer sees a leader of the root register's group
	QuorumLost bool      // too many voters of Group do not respond to this node for a majority to remain
	Alive      []string  // names of the connected nodes, including this one
	VoterNames []string  // leader only: voters of the latest configuration, committed or not
	Candidates []string  // leader only: members that are takeover candidates while alive; sorted
	Members    []Member  // leader only: all known members, sorted by name
	Removed    []string  // leader only: server IDs in the root register that leave or were removed
	// Ceiling is the TTL ceiling that the leader wants, or 0 for no change. It may drop only when
	// no lease with a longer TTL is held, in flight or still being accepted (W5).
	Ceiling  time.Duration
	Adoption leases.Shards // leader only: the layout of an adoption that is committed but not yet in the arbiter
	Bump     bool          // leader only: half of the epoch's tokens are used
	Raise    uint32        // leader only: epoch requested by an operator, up to tokens.MaxEpoch, or 0
	Now      time.Time     // wall time, used only for the history

	Voters         Voters // leader only
	ChangingVoters bool   // leader only: a voter change is waiting or in progress

	// UnrenewedLeases is true in fallback mode while a shard may hold a lease that has been neither renewed nor
	// expired since it was installed. Only TTLs of up to Params.MaxAwaitedTTL count.
	UnrenewedLeases bool
}

// New returns a Machine for a node that has just started.
func New(cfg Config) *Machine {
	return &Machine{
		cfg:             cfg,
		durations:       timing.NewDurations(DefaultLease, cfg.ElectionTimeout),
		leaderlessSince: math.MaxInt64,
	}
}

// Next returns the actions to perform now and the latest time to call Next again.
func (m *Machine) Next(now clock.Instant, f NodeState) (actions []Action, wake clock.Instant) {
	m.node = f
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
	if !m.r.root.Claimed() {
		return m.bootstrap(now)
	}

	for _, step := range []func(clock.Instant) Action{
		m.reconcileGroup, m.maintainWindow, m.failback, m.stepHandover, m.survey, m.endGrace, m.takeOver, m.advertise,
		m.removeInFallback, m.exchangeHeartbeats,
	} {
		if a := step(now); a != nil {
			return a
		}
	}
	return nil
}

// on reports whether a rule is enabled. Outside tests, all are.
func (m *Machine) on(r rules.Rule) bool { return m.cfg.Rules.On(r) }

// lease returns the duration of the authority lease.
func (m *Machine) lease() time.Duration {
	if m.r.version == 0 {
		return DefaultLease
	}
	return m.r.root.Params.Lease()
}

// wake returns when to call Next if no event arrives first.
func (m *Machine) wake(now clock.Instant) clock.Instant {
	delay := m.takeoverDelay()
	deadlines := append(m.leaderDeadlines(), m.nextRead, m.nextTry, m.graceEnd(), m.importDeadline(),
		m.windowsClosed.Add(delay), m.promisedUntil.Add(delay))

	at := now.Add(m.durations.StepInterval)
	for _, t := range deadlines {
		if now.Before(t) && t.Before(at) {
			at = t
		}
	}
	return at
}

// read polls the root register, and also reads it when a takeover is due.
func (m *Machine) read(now clock.Instant) Action {
	due := m.nextRead
	if m.known && m.mayTakeOver(now) {
		// A poll that is still in progress then would delay the takeover by a round trip.
		takeover := m.windowsClosed.Add(m.takeoverDelay())
		if m.readStart.Before(takeover) && takeover < max(due, now).Add(m.readTime) {
			due = takeover // if this read fails, regular polling resumes
		}
	}
	if m.reading || now.Before(due) {
		return nil
	}

	m.reading = true
	m.readStart = now
	return Load{}
}

// Loaded reports the result of a Load that started at sent.
func (m *Machine) Loaded(sent, now clock.Instant, reg arbiter.Register, err error) {
	m.reading = false
	if err == nil {
		m.observe(sent, now, reg)
		m.readTime = min(now.Sub(sent), m.durations.RequestTimeout)
	} else if errors.Is(err, arbiter.ErrDamaged) {
		m.rootErr = err
	}
	m.nextRead = now.Add(m.readInterval(now))
}

// observe processes the register returned by a read or failed CAS that started at sent.
func (m *Machine) observe(sent, now clock.Instant, reg arbiter.Register) {
	m.lastResponse = now
	m.force = m.force.unlessWritten(sent, reg.Version)
	if m.known && reg.Version < m.r.version {
		if sent >= m.unchangedFrom { // sent after a later version was seen
			m.rootErr = fmt.Errorf("%w: it was rolled back to version %d from version %d",
				ErrForeign, reg.Version, m.r.version)
		}
		return // an older request's response is merely stale
	}
	if reg.Version == m.r.version && reg.Version > 0 {
		m.rootErr = nil // the rejected version no longer exists
		if m.unchangedTo < sent {
			m.unchangedTo = sent
		}
		m.resolve(reg, now)
		return
	}
	if !m.known {
		m.known = true
		m.firstVersion = reg.Version
	}

	root := m.r.root
	m.rootErr = nil
	if m.r.data == nil || !bytes.Equal(reg.Data, m.r.data) { // often unchanged
		var err error
		if root, err = DecodeRoot(reg.Data); err == nil && root.Claimed() {
			err = m.checkCluster(root)
		}
		if err != nil {
			m.rootErr = err
			return
		}
	}

	m.setRegister(now, register{reg.Version, root, reg.Data})
	m.resolve(reg, now)
}

func (m *Machine) checkCluster(root Root) error {
	if !m.cfg.Cluster.IsZero() && root.Cluster != m.cfg.Cluster {
		return errs.Errorf(ErrForeign,
			"%v: it has cluster ID %v, but this node has %v; "+
				"check --arbiter and --arbiter-id, or use an empty data directory to join that cluster",
			ErrForeign, root.Cluster, m.cfg.Cluster)
	}
	if err := m.checkMemberKind(&root); err != nil {
		return err
	}
	if !root.Ephemeral && m.isRemoved(&root) {
		return fmt.Errorf("%w, as the arbiter shows: to rejoin, empty the data directory first", ErrRemoved)
	}
	return m.cfg.Build.Check("the cluster in the arbiter", root.Level)
}

// setRegister records r as the latest known state of the root register.
func (m *Machine) setRegister(now clock.Instant, r register) {
	m.trackMembership(&r.root)
	if r.root.Epoch != m.r.root.Epoch {
		m.epochFrom = now
	}
	if r.root.Mode == Importing && m.r.root.Mode == Fallback && r.root.Owner.Node == m.cfg.Name {
		m.failbackFrom = max(m.failbackSent, m.unchangedTo) // renewals may have stopped long before the response
	} else if r.root.Mode != m.r.root.Mode || r.root.Failback.Failures > m.r.root.Failback.Failures {
		m.failbackFrom = now
	}
	if f := r.root.Failback; r.root.Mode != Fallback || f.Requested && f.Cause == "" {
		m.wantRetry = nil
	}

	m.r = r
	m.changedAfter = m.unchangedTo
	m.heartbeat.lost = 0
	m.rejected = false
	m.unchangedFrom = now
	m.unchangedTo = now
	m.windowsClosed = now.Add(leases.AddDrift(m.lease()))
	m.durations = timing.NewDurations(m.lease(), m.cfg.ElectionTimeout)
	if r.root.Claimed() {
		m.cfg.Cluster = r.root.Cluster
	}

	m.wantUnpin = m.wantUnpin && r.root.Mode == Fallback && r.root.Pinned
	m.wantPin = m.wantPin && r.root.Mode == Fallback && !r.root.Pinned
	m.dropStaleWindow()
}

// writePurpose is the reason for a write of the root register.
type writePurpose uint8

const (
	forBootstrap writePurpose = iota
	forAdoption               // add an arbiter to a running cluster (N9)
	forWindow
	forTakeover // enter fallback mode (T3)
	forHandover // enter fallback mode as the leader
	forGrace    // end the grace period
	forUnpin
	forPin
	forFailback  // start an import (F1)
	forAttempt   // record a failed attempt to fail back, or a retry
	forHeartbeat // show that an import is still running
	forImported  // finish an import (F3)
	forMember    // change the members in fallback mode
)

func (w writePurpose) entersFallback() bool { return w == forTakeover || w == forHandover }

// needsNonce reports whether the node can continue only after it identifies the write as its own.
func (w writePurpose) needsNonce() bool { return w == forBootstrap || w == forHandover }

// write starts a write of the root register. It returns nil during another write or a backoff.
func (m *Machine) write(now clock.Instant, purpose writePurpose, root Root) *Swap {
	if m.inflight != nil || now.Before(m.nextTry) {
		return nil
	}
	m.inflight = &Swap{
		From: m.r.version, root: root, purpose: purpose, sent: now,
		Write: arbiter.Write{Nonce: m.cfg.Nonce(), Data: root.Encode(), By: m.cfg.Name},
	}
	if m.leader != nil {
		m.inflight.term = m.leader.term
	}
	return m.inflight
}

// writeAction wraps write so that a nil *Swap becomes a nil Action.
func (m *Machine) writeAction(now clock.Instant, purpose writePurpose, root Root) Action {
	if s := m.write(now, purpose, root); s != nil {
		return s
	}
	return nil
}

// Swapped reports the result of a Swap.
func (m *Machine) Swapped(s *Swap, now clock.Instant, err error) {
	if m.inflight != s {
		return // already resolved by a read, or issued by a Machine that this one replaced
	}

	var conflict *arbiter.ConflictError
	var unknown *arbiter.UnknownError
	switch m.rejected = false; {
	case err == nil:
		m.inflight = nil
		m.lastResponse = now
		m.writeSucceeded(s, now)
		return
	case errors.As(err, &conflict):
		m.inflight = nil
		m.observe(s.sent, now, conflict.Found)
	case errors.As(err, &unknown) && unknown.Found.Version > s.From+1:
		m.inflight = nil // the outcome is unknown, but the write can no longer take effect
		m.observe(s.sent, now, unknown.Found)
	case errors.Is(err, arbiter.ErrUnknown):
		// The write can take effect at any time until the register's version changes.
		m.inflight = nil
		m.addUnresolved(s)
		m.nextRead, m.nextTry = now, now.Add(m.durations.UnknownRetryDelay)
	default:
		m.inflight = nil
		m.rejected = true
		m.nextTry = now.Add(m.durations.RetryDelay)
	}
	if s.purpose == forHandover {
		m.handoverWriteFailed()
	}
}

// addUnresolved remembers a write whose response was lost. To limit memory use it keeps only the
// latest write per purpose, TTL ceiling (W5), voter record (A4) and candidates (W11). If an earlier one takes
// effect, the machine continues from the register's contents. Writes that need their nonce are all kept.
func (m *Machine) addUnresolved(s *Swap) {
	if !s.purpose.needsNonce() {
		m.unresolved = slices.DeleteFunc(m.unresolved, func(o *Swap) bool {
			return o.purpose == s.purpose && o.From == s.From && o.root.CeilingMs == s.root.CeilingMs &&
				slices.Equal(o.root.Voters, s.root.Voters) && slices.Equal(o.root.Candidates, s.root.Candidates)
		})
	}
	m.unresolved = append(m.unresolved, s)
}

// pendingTakeover returns the base version of this node's unresolved takeover or handover, or 0.
func (m *Machine) pendingTakeover() arbiter.Version {
	if m.mayTakeEffect(func(s *Swap) bool { return s.purpose.entersFallback() }) {
		return m.r.version
	}
	return 0
}

// mayTakeEffect reports whether a matching write is based on the latest known version, so that its
// CAS can still succeed.
func (m *Machine) mayTakeEffect(match func(*Swap) bool) bool {
	may := func(s *Swap) bool { return s.From == m.r.version && match(s) }
	return m.inflight != nil && may(m.inflight) || slices.ContainsFunc(m.unresolved, may)
}

// resolve checks whether reg holds one of this node's unacknowledged writes.
func (m *Machine) resolve(reg arbiter.Register, now clock.Instant) {
	if s := m.inflight; s != nil && s.purpose.needsNonce() && reg.Version == s.From+1 && reg.Nonce == s.Write.Nonce {
		m.inflight = nil // otherwise it would look like another node's write until the response
		m.addUnresolved(s)
	}

	for _, s := range m.unresolved {
		if !m.on(rules.RecognizeWrite) && s.purpose != forBootstrap {
			continue
		}
		if reg.Version == s.From+1 && reg.Nonce == s.Write.Nonce {
			m.writeSucceeded(s, now)
		}
	}

	m.unresolved = slices.DeleteFunc(m.unresolved, func(s *Swap) bool { return reg.Version > s.From })
}

func (m *Machine) writeSucceeded(s *Swap, now clock.Instant) {
	if s.From+1 > m.r.version {
		m.setRegister(now, register{s.From + 1, s.root, s.Write.Data})
	}

	switch s.purpose {
	case forBootstrap:
		m.pendingGroup = s.root.Group
	case forWindow, forImported:
		m.windowWritten(s, now)
	case forTakeover:
		m.force = nil
	case forHandover:
		m.handoverWritten()
	case forUnpin:
		m.wantUnpin = false
	}
}

// Root returns a copy of the latest known root register. version is 0 until a cluster has
// claimed it. known is false before the first read.
func (m *Machine) Root() (root Root, version arbiter.Version, known bool) {
	return m.r.root.clone(), m.Version(), m.known
}

// Version returns the root register's latest known version, or 0 if it is unclaimed or unread.
func (m *Machine) Version() arbiter.Version {
	if !m.r.root.Claimed() {
		return 0
	}
	return m.r.version
}

// Err returns an error matching ErrForeign, ErrRemoved, ErrMemberKind, arbiter.ErrDamaged, leases.ErrUnreadable or
// version.ErrLevel while this node cannot use the root register. It then writes nothing.
func (m *Machine) Err() error { return m.rootErr }

// ArbiterReachable reports whether the arbiter responded within the stall timeout.
func (m *Machine) ArbiterReachable(now clock.Instant) bool {
	return m.known && now.Sub(m.lastResponse) <= m.durations.StallTimeout
}

// WriteRejected reports whether this node's latest write of the root register failed without effect, and no other
// node has written it since.
func (m *Machine) WriteRejected() bool { return m.rejected }

// ArbiterDown reports whether the arbiter has not responded for the outage timeout.
func (m *Machine) ArbiterDown(now clock.Instant) bool {
	return now.Sub(m.lastResponse) > m.durations.OutageTimeout
}

// LeaderWroteWithin reports whether the cluster is in Raft mode, and the root register is known to have
// changed within the last d.
func (m *Machine) LeaderWroteWithin(now clock.Instant, d time.Duration) bool {
	return m.r.root.Mode == Raft && m.changedAfter != 0 && now.Sub(m.changedAfter) < d
}

// FallbackEpoch returns the current epoch and whether the cluster is in fallback mode.
func (m *Machine) FallbackEpoch() (epoch uint32, ok bool) {
	return m.r.root.Epoch, m.rootErr == nil && m.r.root.Mode == Fallback
}

// Ceiling returns the longest TTL that may be granted. It allows for unresolved writes that would
// lower the TTL ceiling (W5).
func (m *Machine) Ceiling() time.Duration {
	c := m.r.root.Ceiling()
	if r := &m.r.root; m.on(rules.InheritedCeiling) &&
		(m.awaitsFirstWrite() || r.Mode == Raft && r.Owner.Term < m.node.Term) { // the latter on followers
		c = min(c, m.r.root.Params.MinGrace()) // an earlier leader may have sent such a write (S97)
	}
	if f := m.inflight; f != nil && f.From == m.r.version {
		c = min(c, f.root.Ceiling())
	}

	for _, s := range m.unresolved {
		if s.From == m.r.version {
			c = min(c, s.root.Ceiling())
		}
	}
	return c
}

// Reread schedules an immediate read of the root register.
func (m *Machine) Reread(now clock.Instant) { m.nextRead = now }
