package authority

import (
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// A failback returns authority from fallback mode, in which the leases are in the arbiter's shards,
// to a Raft leader (docs/design/protocol.md, section 6). The root register, another value in the
// arbiter, records the mode and an epoch that rises when authority moves. The leader takes these
// steps:
//
//   - It verifies that it can read and write every shard quickly (F0).
//   - It sets importing mode in the root register, which stops all service (F1).
//   - It seals the shards against further writes, and imports their leases into its log (F2).
//   - It sets Raft mode, and serves (F3).
//
// No lease can be renewed during the import. So the leader waits until the holders can afford the
// pause, and any node abandons an import that takes too long (F4). Failures are recorded in the
// root register, so that all nodes back off. An operator can pin the cluster in fallback mode to
// prevent a failback.

const (
	// The wait after a failed failback doubles each time. The first covers two renewals at the
	// default TTL.
	minBackoff = 10 * time.Second
	maxBackoff = 160 * time.Second

	// forcedSlowdown multiplies the time limits of a failback that an operator has forced.
	forcedSlowdown = 15

	// maxVerificationAge is how long the result of a verification is used.
	maxVerificationAge = minBackoff

	// retryTurn separates the retries of different nodes. It allows for two tries at a verification.
	retryTurn = 2*timing.VerifyLimit + time.Second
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
		Requested: f.Requested,
		Failures:  f.Failures + 1,
		Cause:     fmt.Sprintf("%.500s", cause),
		NextStep:  next,
	}
}

// verification is a leader's latest Verify action, its test of the shards before an import (F0).
type verification struct {
	Verify
	state    FailbackState // when it started
	began    clock.Instant
	finished bool // ended and err are set
	ended    clock.Instant
	err      error
}

// appliesTo reports whether a finished verification is recent, and was made for the current attempt.
func (v *verification) appliesTo(root *Root, now clock.Instant) bool {
	return v.Epoch == root.Epoch && v.state == root.Failback && now.Sub(v.ended) <= maxVerificationAge
}

// trackFailback follows the root register from its current version to next.
func (m *Machine) trackFailback(now clock.Instant, next *Root) {
	// The time limit of an import, and the backoff after a failure, count from failbackFrom.
	//
	// This node's own import is backdated to when it sent the write, or to its last read that still
	// showed fallback mode, whichever is later. That can only make it abandon the import sooner,
	// which is safe.
	startedOwnImport := m.root.Mode == Fallback && next.Mode == Importing && next.Owner.Node == m.cfg.Name
	failed := next.Failback.Failures > m.root.Failback.Failures
	switch {
	case startedOwnImport: // renewals may have stopped long before the response arrived
		m.failbackFrom = max(m.failbackSent, m.unchangedTo)
	case failed || next.Mode != m.root.Mode:
		m.failbackFrom = now
	}

	// Drop an operator's requests once they are fulfilled or no longer apply.
	inFallback := next.Mode == Fallback
	retryRecorded := next.Failback.Requested && next.Failback.Cause == ""
	if !inFallback || retryRecorded {
		m.wantRetry = nil
	}
	if !inFallback || !next.Pinned {
		m.wantUnpin = false
	}
	if !inFallback || next.Pinned {
		m.wantPin = false
	}
}

// importing reports whether this node owns the current import in its current term.
func (m *Machine) importing() bool {
	return m.root.Mode == Importing && m.leadsRootGroup() && m.root.Owner == m.leaderOwner()
}

// failback takes the next step in returning authority to a Raft group (F0 to F4).
func (m *Machine) failback(now clock.Instant) Action {
	if cause := m.importFailure(now); cause != nil {
		return m.abandonImport(now, cause)
	}

	root := &m.root
	if root.Mode == Fallback {
		return m.startFailback(now)
	}
	if root.Mode != Importing || !m.leadsRootGroup() || !m.readyToImport() {
		return nil
	}
	if m.importing() {
		return m.continueImport(now)
	}

	// An earlier leader left this import. Finish it if the lease table has applied it, which gives
	// the table the import's epoch, or else restart it (V7). Like every m.on, this one is always
	// true outside tests.
	if !m.on(rules.Resume) || m.leader.term <= root.Owner.Term {
		return nil
	}
	if m.node.Epoch == root.Epoch {
		return m.finishImport(now)
	}

	return m.startImport(now)
}

// readyToImport reports whether this leader's table has caught up and is initialized. An
// uninitialized table would get the import's epoch without its leases.
func (m *Machine) readyToImport() bool { return m.leader.caughtUp() && m.node.Epoch != 0 }

// startFailback applies a pending Pin, Unpin or RequestFailback. Otherwise it works toward an import,
// provided that the grace period has ended and the cluster is not pinned.
func (m *Machine) startFailback(now clock.Instant) Action {
	root := &m.root

	switch {
	case m.wantUnpin && root.Pinned:
		next := root.clone()
		next.Pinned = false
		return m.write(now, forUnpin, next)

	case m.wantPin:
		next := root.clone()
		next.Pinned = true
		next.Failback.Forced = false
		return m.write(now, forPin, next)

	case m.wantRetry != nil:
		next := root.clone()
		next.Failback = *m.wantRetry
		return m.write(now, forAttempt, next)
	}

	if root.Pinned || m.leaving || !m.leadsFailback() {
		return nil
	}
	if m.failbackMustWait(now) || m.failbackDeferred(now) {
		return nil
	}

	if !m.on(rules.FailbackVerify) {
		return m.startImport(now)
	}

	return m.verifyAndImport(now)
}

// leadsFailback reports whether this node leads a group that may receive authority: the one in the
// root register, or one that it has formed to replace that (see rebootstrap.go).
func (m *Machine) leadsFailback() bool {
	if m.leader == nil || !m.readyToImport() {
		return false
	}
	if m.leadsRootGroup() {
		return true
	}

	return m.leader.group == m.pendingGroup && m.mayReplaceGroup()
}

// failbackMustWait reports whether an import now could cost holders their leases.
func (m *Machine) failbackMustWait(now clock.Instant) bool {
	root := &m.root
	if m.on(rules.FailbackGrace) && !root.GraceDone {
		return true // in the grace period, the shards may still lack some valid leases (F1)
	}

	if failures := root.Failback.Failures; m.on(rules.FailbackBackoff) && failures > 0 {
		backoff := FailbackBackoff(failures) + m.retryDelay()
		if now.Sub(m.failbackFrom) < backoff {
			return true // each attempt interrupts service (V22)
		}
	}

	recentTakeover := root.followsTakeover() && now.Sub(m.epochFrom) < m.durations.FailbackDelay
	if m.on(rules.FailbackSettles) && recentTakeover {
		return true // some holders may not have renewed since the outage began (V24)
	}

	return false
}

// failbackDeferred reports whether fallback mode is better for now. An operator may overrule that.
func (m *Machine) failbackDeferred(now clock.Instant) bool {
	return m.StabilityWait(now) > 0 || m.HolderWait(now) > 0
}

// HolderWait returns the longest time for which a failback will still wait for the leases from
// before the takeover to be renewed or to expire, or 0. An import would give the lease of a dead
// holder another TTL (V35).
func (m *Machine) HolderWait(now clock.Instant) time.Duration {
	root := &m.root
	if !m.on(rules.FailbackHolders) || !m.node.UnrenewedLeases || root.Failback.Requested {
		return 0
	}

	if !root.followsTakeover() || !root.GraceDone {
		return 0
	}

	// After the TTL, allow for the arbiter call that removes the expired lease.
	deadline := m.epochFrom.Add(root.Params.MaxAwaitedTTL() + m.durations.CallTimeout)

	return max(deadline.Sub(now), 0)
}

// retryDelay returns how long the leader of a new group leaves a failed failback to others. By then
// every node may have formed a group, and simultaneous verifications would overload the arbiter.
func (m *Machine) retryDelay() time.Duration {
	attempts := m.root.Failback
	if m.leadsRootGroup() || attempts.Forced || m.rebootstrapForced() {
		return 0
	}

	// The order rotates with each failure, so that a different node goes first each time. Three
	// live nodes have the ranks 1 to 3 in name order. They wait 0, 1 and 2 turns after the first
	// failure, and 2, 0 and 1 turns after the second.
	rank := m.rank()
	nodes := max(len(m.node.Alive), rank)
	rotation := int(attempts.Failures) % nodes
	nodesAhead := (rank + nodes - rotation) % nodes

	return time.Duration(nodesAhead) * retryTurn
}

// verifyAndImport starts an import after a recent, successful verification (F0). It records a failure
// in the root register, so that every member reports it and a new leader backs off too.
func (m *Machine) verifyAndImport(now clock.Instant) Action {
	root := &m.root
	last := m.leader.verification
	if last != nil && !last.finished {
		return nil
	}

	if last == nil || !last.appliesTo(root, now) {
		verify := Verify{Epoch: root.Epoch, Limit: root.Failback.limit(timing.VerifyLimit)}
		m.leader.verification = &verification{Verify: verify, state: root.Failback, began: now}
		return verify
	}

	if last.err != nil {
		next := root.clone()
		next.Failback = next.Failback.failed(last.err)
		return m.write(now, forAttempt, next)
	}

	return m.startImport(now)
}

// verified handles the result of Verify.
func (m *Machine) verified(now clock.Instant, a Verify, err error) {
	if m.leader == nil {
		return
	}

	if v := m.leader.verification; v != nil && v.Verify == a {
		v.finished = true
		v.ended = now
		v.err = err
	}
}

// startImport starts an import in a new epoch, or restarts that of an earlier leader (F1).
func (m *Machine) startImport(now clock.Instant) Action {
	root := &m.root
	epoch := max(root.Epoch, m.node.Epoch) // a recovered log may have a higher epoch
	if epoch >= tokens.MaxEpoch {
		return nil
	}

	next := root.clone()
	next.Epoch = epoch + 1
	next.Mode = Importing
	next.Group = m.leader.group
	next.Owner = m.leaderOwner()
	next.GraceDone = true
	if root.Mode == Fallback {
		next.Failback.Started = true // gives the import a time limit; a restart keeps the old value
	}

	// Make all live nodes takeover candidates, because they may have to take over if this one fails
	// (W6).
	candidates := slices.Concat(m.nextCandidates(), m.node.Alive, []string{m.cfg.Name})
	slices.Sort(candidates)
	next.Candidates = slices.Compact(candidates)

	next.recordTransition(m.cfg.Name, Failback, m.node.Now)

	action := m.write(now, forFailback, next)
	if action != nil {
		m.failbackSent = now
	}

	return action
}

// continueImport runs the import (F2).
func (m *Machine) continueImport(now clock.Instant) Action {
	root := &m.root
	if m.node.Epoch == root.Epoch { // the table has applied the import
		return m.finishImport(now)
	}

	l := m.leader
	if l.importTask.due(root.Epoch, now) {
		l.importTask = &task{epoch: root.Epoch, busy: true}
		l.nextHeartbeat = now.Add(m.durations.RootWriteInterval)
		return Import{Epoch: root.Epoch, RaftEpoch: root.RaftEpoch, SealLimit: m.sealLimit()}
	}

	// Keep writing the root register meanwhile, so that a slow import does not cause a takeover.
	if !m.on(rules.ImportHeartbeat) || now.Before(l.nextHeartbeat) {
		return nil
	}
	if m.importLimited() && root.Failback.limit(timing.ImportLimit) < m.durations.ElectionWait {
		return nil // the import ends before a takeover is due, and a slow write would delay that end
	}

	action := m.write(now, forHeartbeat, root.clone())
	if action != nil {
		l.nextHeartbeat = now.Add(m.durations.RootWriteInterval)
	}

	return action
}

// sealLimit returns how long sealing may take, or 0 for no limit of its own. If it is much slower
// than the verification, the arbiter has slowed down, and resuming fallback mode will be slow too.
func (m *Machine) sealLimit() time.Duration {
	v := m.leader.verification
	if v == nil || !v.finished || !m.importLimited() {
		return 0
	}

	verifyTime := v.ended.Sub(v.began)

	return m.root.Failback.limit(time.Second + 2*verifyTime)
}

// importDone handles the result of Import. A lost shard or an exceeded limit ends the failback.
func (m *Machine) importDone(now clock.Instant, a Import, err error) {
	l := m.leader
	if l == nil || !l.importTask.isFor(a.Epoch) {
		return
	}

	l.importTask.finish(a.Epoch, now.Add(m.durations.RetryDelay))
	if errs.IsAny(err, arbiter.ErrDamaged, leases.ErrExhausted) {
		l.importTask.fatal = err
	}
}

// finishImport switches to Raft mode once the table contains the imported leases (F3).
func (m *Machine) finishImport(now clock.Instant) Action {
	next := m.root.clone()
	next.Mode = Raft
	next.RaftEpoch = next.Epoch
	next.Owner = m.leaderOwner()
	next.Failback = FailbackState{}

	// This write opens the leader's first window, the period in which it may serve. So it publishes
	// what the writes that extend the window do; see nextRoot.
	next.Voters = m.voterRecord()
	next.Candidates = m.nextCandidates()
	next.setPromiseLimit()
	if m.node.Ceiling > next.Ceiling() {
		next.CeilingMs = m.node.Ceiling.Milliseconds()
	}
	m.recordMembers(&next)

	next.recordTransition(m.cfg.Name, Imported, m.node.Now)

	return m.write(now, forImported, next)
}

// importLimited reports whether an import with a time limit is running. That of a bootstrap has
// none, because it interrupts no service.
func (m *Machine) importLimited() bool { return m.on(rules.ImportLimit) && m.root.Failback.Started }

// importDeadline returns when this node abandons the current import, or 0 if never. The owner,
// which runs the import, goes first. Neither its writes nor a restart of the import by a new leader
// move the deadline.
func (m *Machine) importDeadline() clock.Instant {
	if !m.importLimited() {
		return 0
	}

	deadline := m.failbackFrom.Add(m.root.Failback.limit(timing.ImportLimit))
	if !m.importing() {
		return deadline.Add(timing.ImportTakeoverDelay)
	}

	return deadline
}

// importFailure returns why this node must abandon the current import, or nil.
func (m *Machine) importFailure(now clock.Instant) error {
	root := &m.root
	if !m.importLimited() || root.Epoch >= tokens.MaxEpoch {
		return nil
	}

	if m.importing() {
		if m.node.Epoch == root.Epoch {
			return nil // finishing takes one write, as abandoning does
		}
		if t := m.leader.importTask; t.isFor(root.Epoch) && t.fatal != nil {
			return t.fatal
		}
	}

	if now.Before(m.importDeadline()) {
		return nil
	}

	return errs.Errorf(nil, "the import by %s took longer than %v; check the arbiter and the members' disks",
		root.Owner.Node, root.Failback.limit(timing.ImportLimit))
}

// abandonImport resumes fallback mode (F4). Unlike a takeover, it need not wait: no leader serves
// before the write that finishes the import (F3), and only one of the two writes can succeed.
func (m *Machine) abandonImport(now clock.Instant, cause error) Action {
	next := m.fallbackRoot(cause)
	next.recordTransition(m.cfg.Name, Abandoned, m.node.Now)

	return m.write(now, forTakeover, next)
}

// RequestFailback is an operator's request to fail back soon. It ends the waits of HolderWait and
// StabilityWait, and shortens the backoff after a failed failback to its minimum. After such a
// failure and during ForceRebootstrap, it also lets the next attempt take so long that leases may
// expire.
func (m *Machine) RequestFailback() {
	root := &m.root
	if root.Mode != Fallback {
		return
	}

	switch {
	case root.Failback.Cause != "": // an attempt has failed; a count of one gives the shortest backoff
		m.wantRetry = &FailbackState{Requested: true, Failures: 1, Forced: m.rebootstrapForced()}
	case root.followsTakeover() && !root.Failback.Requested:
		m.wantRetry = &FailbackState{Requested: true}
	}
}

// FailbackWait returns why the last attempt to fail back failed. It returns "" outside fallback
// mode, and from RequestFailback until the next failure.
func (m *Machine) FailbackWait() string {
	if m.root.Mode != Fallback || m.wantRetry != nil {
		return ""
	}

	return m.root.Failback.Cause
}

// Unpin allows failback if the cluster is pinned now. It does not affect later pins. It reports
// whether this call started the unpinning.
func (m *Machine) Unpin() bool {
	alreadyWanted := m.wantUnpin
	m.wantUnpin = m.root.Mode == Fallback && m.root.Pinned
	m.wantPin = false

	return m.wantUnpin && !alreadyWanted
}

// Pin keeps the cluster in fallback mode until Unpin. It has no effect in other modes.
//
// It writes the root register even if the cluster is pinned. An earlier unpin whose response was
// lost can take effect until the register's version changes.
func (m *Machine) Pin() {
	m.wantPin = m.root.Mode == Fallback
	m.wantUnpin = false
}

// Pinning reports whether a Pin is still in progress.
func (m *Machine) Pinning() bool { return m.wantPin }
