package authority

import (
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

const (
	// The wait after a failed failback doubles each time. The first covers two renewals at the
	// default TTL.
	minBackoff = 10 * time.Second
	maxBackoff = 160 * time.Second
	// forcedSlowdown multiplies the time limits of a forced failback.
	forcedSlowdown = 15
)

// FailbackBackoff returns the wait after n failed attempts, for n of at least 1.
func FailbackBackoff(n uint32) time.Duration {
	return retry.Exponential(int(n-1), minBackoff, maxBackoff)
}

// limit returns the time limit that applies to this attempt instead of d.
func (f FailbackState) limit(d time.Duration) time.Duration {
	if f.Forced {
		return forcedSlowdown * d
	}
	return d
}

// failed returns the state after a failed attempt.
func (f FailbackState) failed(err error) FailbackState {
	cause, next := errs.Split(err)
	return FailbackState{
		Requested: f.Requested, Failures: f.Failures + 1, Cause: fmt.Sprintf("%.500s", cause), NextStep: next,
	}
}

// verification is a leader's latest Verify action.
type verification struct {
	Verify
	state FailbackState // when it started
	began clock.Instant
	ended clock.Instant // 0 while it runs
	err   error
}

// importing reports whether this node owns the current import in its current term.
func (m *Machine) importing() bool {
	root := &m.r.root
	l := m.leader
	return root.Mode == Importing && l != nil && l.group == root.Group &&
		root.Owner == Owner{Node: m.cfg.Name, Term: l.term}
}

// failback takes the next step in returning authority to a Raft group (F0 to F4).
func (m *Machine) failback(now clock.Instant) Action {
	root := &m.r.root
	switch cause := m.importFailure(now); {
	case cause != nil:
		return m.abandonImport(now, cause)
	case m.node.Epoch == 0 && root.Mode != Fallback:
		return nil // an uninitialized table would get the import's epoch without its leases
	case root.Mode == Fallback:
		return m.startFailback(now)
	case root.Mode != Importing || m.leader == nil || m.leader.group != root.Group || m.leader.readyAt == 0:
		return nil
	case m.importing():
		return m.continueImport(now)
	case m.on(rules.Resume) && m.leader.term > root.Owner.Term: // an earlier leader left this import (V7)
		if m.node.Epoch == root.Epoch {
			return m.finishImport(now)
		}
		return m.startImport(now)
	}
	return nil
}

// startFailback applies a pending Pin, Unpin or RequestFailback. Otherwise it works toward an import,
// provided that the grace period has ended and the cluster is not pinned.
func (m *Machine) startFailback(now clock.Instant) Action {
	root := &m.r.root
	l := m.leader
	if m.wantUnpin && root.Pinned {
		next := root.clone()
		next.Pinned = false
		return m.writeAction(now, forUnpin, next)
	}
	if m.wantPin {
		next := root.clone()
		next.Pinned = true
		next.Failback.Forced = false
		return m.writeAction(now, forPin, next)
	}
	if m.wantRetry != nil {
		next := root.clone()
		next.Failback = *m.wantRetry
		return m.writeAction(now, forAttempt, next)
	}

	eligible := l != nil && (l.group == root.Group || l.group == m.pendingGroup && m.mayReplaceGroup())
	if !eligible || l.readyAt == 0 || m.node.Epoch == 0 || root.Pinned || m.leaving {
		return nil
	}
	if m.failbackMustWait(now) || m.HolderWait(now) > 0 {
		return nil
	}
	if !m.on(rules.FailbackVerify) {
		return m.startImport(now)
	}
	return m.verifyAndImport(now)
}

// failbackMustWait reports whether an import now could cost holders their leases.
func (m *Machine) failbackMustWait(now clock.Instant) bool {
	root := &m.r.root
	if m.on(rules.FailbackGrace) && !root.GraceDone {
		return true // holders may still reclaim their leases (F1)
	}

	failures := root.Failback.Failures
	if m.on(rules.FailbackBackoff) && failures > 0 &&
		now.Sub(m.failbackFrom) < FailbackBackoff(failures)+m.retryDelay() {
		return true // each attempt interrupts service (V22)
	}
	if m.on(rules.FailbackSettles) && root.followsTakeover() && now.Sub(m.epochFrom) < m.durations.FailbackDelay {
		return true // some holders may not have renewed since the outage began (V24)
	}
	return false
}

// HolderWait returns the longest time for which a failback will still wait for the leases from before the takeover
// to be renewed or to expire, or 0. An import would give the lease of a dead holder another TTL (V35).
func (m *Machine) HolderWait(now clock.Instant) time.Duration {
	root := &m.r.root
	if !m.on(rules.FailbackHolders) || !m.node.UnrenewedLeases || root.Failback.Requested {
		return 0
	}

	readyToFailBack := root.GraceDone && m.node.HasLeader
	if !root.followsTakeover() || !readyToFailBack {
		return 0
	}

	// The call is the write that expires the lease.
	deadline := m.epochFrom.Add(root.Params.MaxAwaitedTTL() + m.durations.CallTimeout)
	return max(deadline.Sub(now), 0)
}

// retryDelay returns how long this leader leaves a failed failback to others. By then every node may have formed a
// group, and simultaneous verifications would overload the arbiter. A different node goes first each time.
func (m *Machine) retryDelay() time.Duration {
	root := &m.r.root
	nodes := max(len(m.node.Alive), m.rank())
	if m.leader.group == root.Group || root.Failback.Forced || m.forcedRebootstraps > 0 {
		return 0
	}
	ahead := (m.rank() + nodes - int(root.Failback.Failures)%nodes) % nodes
	return time.Duration(ahead) * (2*timing.VerifyLimit + time.Second)
}

// verifyAndImport starts an import after a recent, successful verification (F0). It records a failure
// in the root register, so that every member reports it and a new leader backs off too.
func (m *Machine) verifyAndImport(now clock.Instant) Action {
	root := &m.r.root
	v := m.leader.verification
	switch {
	case v != nil && v.ended == 0:
		return nil
	case v == nil || v.Epoch != root.Epoch || v.state != root.Failback || now.Sub(v.ended) > minBackoff:
		v = &verification{
			Verify: Verify{Epoch: root.Epoch, Limit: root.Failback.limit(timing.VerifyLimit)},
			state:  root.Failback, began: now,
		}
		m.leader.verification = v
		return v.Verify
	case v.err != nil:
		next := root.clone()
		next.Failback = next.Failback.failed(v.err)
		return m.writeAction(now, forAttempt, next)
	}
	return m.startImport(now)
}

func (m *Machine) verified(now clock.Instant, a Verify, err error) {
	if l := m.leader; l != nil && l.verification != nil && l.verification.Verify == a {
		l.verification.ended = now
		l.verification.err = err
	}
}

// sealLimit returns how long sealing may take, or 0 for no limit of its own. If it is much slower than
// the verification, the arbiter has slowed down, and resuming fallback mode will be slow too.
func (m *Machine) sealLimit() time.Duration {
	v := m.leader.verification
	f := m.r.root.Failback
	if v == nil || v.ended == 0 || m.importDeadline() == 0 {
		return 0
	}
	return f.limit(time.Second + 2*v.ended.Sub(v.began))
}

// importDeadline returns when this node abandons the current import, or 0 if never. The owner goes
// first. Neither its writes nor a restart of the import by a new leader move the deadline.
func (m *Machine) importDeadline() clock.Instant {
	f := m.r.root.Failback
	if !m.on(rules.ImportLimit) || !f.Started {
		return 0
	}
	deadline := m.failbackFrom.Add(f.limit(timing.ImportLimit))
	if !m.importing() {
		return deadline.Add(timing.ImportTakeoverDelay)
	}
	return deadline
}

// importFailure returns why this node must abandon the current import, or nil.
func (m *Machine) importFailure(now clock.Instant) error {
	root := &m.r.root
	switch deadline := m.importDeadline(); {
	case deadline == 0 || root.Epoch >= tokens.MaxEpoch:
	case m.importing() && m.node.Epoch == root.Epoch: // finishing takes one write, as abandoning does
	case m.importing() && m.leader.importTask != nil && m.leader.importTask.epoch == root.Epoch &&
		m.leader.importTask.fatal != nil:
		return m.leader.importTask.fatal
	case !now.Before(deadline):
		return errs.Errorf(nil, "the import by %s took longer than %v; check the arbiter and the members' disks",
			root.Owner.Node, root.Failback.limit(timing.ImportLimit))
	}
	return nil
}

// abandonImport resumes fallback mode (F4). Unlike a takeover, it need not wait: no window is open
// before the write that finishes the import (F3), and only one of the two writes can succeed.
func (m *Machine) abandonImport(now clock.Instant, cause error) Action {
	next := m.fallbackRoot(cause)
	next.recordTransition(m.cfg.Name, Abandoned, m.node.Now)
	return m.writeAction(now, forTakeover, next)
}

// startImport starts an import in a new epoch, or restarts that of an earlier leader (F1).
func (m *Machine) startImport(now clock.Instant) Action {
	root := &m.r.root
	l := m.leader
	epoch := max(root.Epoch, m.node.Epoch) // a recovered log may have a higher epoch
	if epoch >= tokens.MaxEpoch {
		return nil
	}

	next := root.clone()
	next.Epoch = epoch + 1
	next.Failback.Started = root.Failback.Started || root.Mode == Fallback
	next.Mode = Importing
	next.Group = l.group
	next.GraceDone = true
	next.Owner = Owner{Node: m.cfg.Name, Term: l.term}
	// Include all live nodes, because they may have to take over if this one fails (W6).
	next.Candidates = slices.Compact(
		slices.Sorted(slices.Values(slices.Concat(m.nextCandidates(), m.node.Alive, []string{m.cfg.Name}))),
	)

	next.recordTransition(m.cfg.Name, Failback, m.node.Now)
	a := m.writeAction(now, forFailback, next)
	if a != nil {
		m.failbackSent = now
	}
	return a
}

// continueImport runs the import (F2). It keeps writing the root register so that a slow import
// does not cause a takeover.
func (m *Machine) continueImport(now clock.Instant) Action {
	root := &m.r.root
	l := m.leader
	switch {
	case m.node.Epoch == root.Epoch:
		return m.finishImport(now)
	case l.importTask.due(root.Epoch, now):
		l.importTask = &task{epoch: root.Epoch, busy: true}
		l.nextHeartbeat = now.Add(m.durations.RootWriteInterval)
		return Import{Epoch: root.Epoch, RaftEpoch: root.RaftEpoch, SealLimit: m.sealLimit()}
	case !m.on(rules.ImportHeartbeat), now.Before(l.nextHeartbeat):
		return nil
	case m.importDeadline() != 0 && root.Failback.limit(timing.ImportLimit) < m.durations.ElectionWait:
		return nil // the import ends before a takeover is due, and a slow write would delay that end
	}

	a := m.writeAction(now, forHeartbeat, root.clone())
	if a != nil {
		l.nextHeartbeat = now.Add(m.durations.RootWriteInterval)
	}
	return a
}

// finishImport switches to Raft mode once the table contains the imported leases (F3).
func (m *Machine) finishImport(now clock.Instant) Action {
	next := m.r.root.clone()
	next.Mode, next.RaftEpoch, next.Voters = Raft, next.Epoch, m.voterRecord()
	next.Owner = Owner{Node: m.cfg.Name, Term: m.leader.term}
	next.Failback = FailbackState{}
	next.Candidates = m.nextCandidates()
	if c := m.node.Ceiling; c > next.Ceiling() {
		next.CeilingMs = c.Milliseconds()
	}
	m.recordMembers(&next)
	next.recordTransition(m.cfg.Name, Imported, m.node.Now)
	return m.writeAction(now, forImported, next)
}

// RequestFailback ends the wait for holders, and shortens the backoff after a failed failback to its minimum. After
// such a failure and during ForceRebootstrap, it also lets the next attempt take so long that leases may expire.
func (m *Machine) RequestFailback() {
	root := &m.r.root
	if root.Mode != Fallback {
		return
	}

	switch {
	case root.Failback.Cause != "":
		m.wantRetry = &FailbackState{Requested: true, Failures: 1, Forced: m.forcedRebootstraps > 0}
	case root.followsTakeover() && !root.Failback.Requested:
		m.wantRetry = &FailbackState{Requested: true}
	}
}

// FailbackWait returns why the last attempt to fail back failed. It returns "" outside fallback
// mode, and from RequestFailback until the next failure.
func (m *Machine) FailbackWait() string {
	if m.r.root.Mode != Fallback || m.wantRetry != nil {
		return ""
	}
	return m.r.root.Failback.Cause
}

// Unpin allows failback if the cluster is pinned now. It does not affect later pins. It reports
// whether this call started the unpinning.
func (m *Machine) Unpin() bool {
	before := m.wantUnpin
	m.wantUnpin = m.r.root.Mode == Fallback && m.r.root.Pinned
	m.wantPin = false
	return m.wantUnpin && !before
}

// Pin keeps the cluster in fallback mode until Unpin. It has no effect in other modes.
//
// It writes the root register even if the cluster is pinned. An earlier unpin whose response was
// lost can take effect until the register's version changes.
func (m *Machine) Pin() {
	m.wantPin = m.r.root.Mode == Fallback
	m.wantUnpin = false
}

// Pinning reports whether a Pin is still in progress.
func (m *Machine) Pinning() bool { return m.wantPin }
