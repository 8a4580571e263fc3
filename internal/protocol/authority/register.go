package authority

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// This file keeps the Machine's copy of the root register, the value in the arbiter that says who
// may grant leases. The Machine polls the register, and changes it by compare-and-swap (CAS) from
// the latest version that it knows.
//
// A write whose response is lost is unresolved: it may have taken effect, or may do so at any time
// until the register's version changes. Each write has a random nonce, by which a later read can
// recognize it.

// read polls the root register, and also reads it when a takeover is due.
func (m *Machine) read(now clock.Instant) Action {
	due := m.nextRead

	// To take over from a silent leader, this node must know that the leader's window, the period
	// in which its last write lets it serve, has closed. That needs a read that starts at or after
	// takeoverAt and finds the register unchanged (T2). If the next poll would not be over by then,
	// it would delay the takeover by a round trip, so it moves to that time. If that read fails,
	// regular polling resumes.
	if m.known && m.mayTakeOver(now) {
		takeoverAt := m.windowsClosed.Add(m.takeoverDelay(now))
		pollEnd := max(due, now).Add(m.readTime)
		needsRead := m.readStart.Before(takeoverAt)
		if needsRead && takeoverAt.Before(pollEnd) {
			due = takeoverAt
		}
	}

	if m.reading || now.Before(due) {
		return nil
	}

	m.reading = true
	m.readStart = now

	return Load{}
}

// readsPerImport is the least number of reads of the root register within an import's time limit.
const readsPerImport = 16

// readInterval returns the time between reads of the root register. It is shorter while clients are
// waiting for a change that is likely to come at any moment.
func (m *Machine) readInterval(now clock.Instant) time.Duration {
	// After a takeover, grants resume when this node sees that a survey, which copies the leases
	// from the Raft logs to the arbiter, has ended the grace period.
	if m.surveyable() && now.Sub(m.epochFrom) < m.durations.SurveyPeriod {
		return m.durations.SurveyReadInterval
	}

	// Renewals stop while a leader imports the leases back into Raft, and resume when this node
	// sees the import end.
	if m.root.Failback.Started {
		return min(m.durations.RootReadInterval, timing.ImportLimit/readsPerImport)
	}

	return m.durations.RootReadInterval
}

// Reread schedules an immediate read of the root register.
func (m *Machine) Reread(now clock.Instant) { m.nextRead = now }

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

	// An earlier version is merely stale if the request started before the later one was seen.
	// Otherwise the arbiter has lost a write.
	if m.known && reg.Version < m.rootVersion {
		sentAfterLaterSeen := sent >= m.unchangedFrom
		if sentAfterLaterSeen {
			m.rootErr = fmt.Errorf("%w: it was rolled back to version %d from version %d",
				ErrForeign, reg.Version, m.rootVersion)
		}
		return
	}

	// The register is unchanged.
	if reg.Version == m.rootVersion && reg.Version > 0 {
		m.rootErr = nil // any version that caused an error no longer exists
		m.unchangedTo = max(m.unchangedTo, sent)
		m.resolve(reg, now)
		return
	}

	// The version is new to this node.
	if !m.known {
		m.known = true
		m.firstVersion = reg.Version
	}

	root, err := m.decode(reg.Data)
	m.rootErr = err
	if err != nil {
		return
	}

	m.setRoot(now, reg.Version, root, reg.Data)
	m.resolve(reg, now)
}

// decode parses the root register's data, and checks that this node may use it.
func (m *Machine) decode(data []byte) (Root, error) {
	if m.rootData != nil && bytes.Equal(data, m.rootData) {
		return m.root, nil // most of the leader's writes change only the version
	}

	root, err := DecodeRoot(data)
	if err != nil {
		return Root{}, err
	}
	if !root.Claimed() {
		return root, nil
	}

	return root, m.checkCluster(root)
}

// checkCluster returns an error unless this node can be a member of the cluster that claimed root.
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

// setRoot records a new version of the root register. data is the encoding of root.
func (m *Machine) setRoot(now clock.Instant, version arbiter.Version, root Root, data []byte) {
	// These steps compare the new version with the old one.
	m.trackMembership(&root)
	m.trackTakeovers(now, &root)
	m.trackFailback(now, &root)
	if root.Epoch != m.root.Epoch {
		m.epochFrom = now
	}

	m.root = root
	m.rootVersion = version
	m.rootData = data
	m.durations = timing.NewDurations(m.lease(), m.cfg.ElectionTimeout)
	if root.Claimed() {
		m.cfg.Cluster = root.Cluster
	}

	// The write may have opened a window, so the wait for a takeover starts again. Its writer
	// counts one authority lease from before it sent the write, so a wait from now ends later.
	m.changedAfter = m.unchangedTo
	m.unchangedFrom = now
	m.unchangedTo = now
	m.windowsClosed = now.Add(leases.AddDrift(m.lease()))

	// It also shows that the arbiter accepts writes, so this node's earlier failures no longer
	// count.
	m.heartbeat.lostWrites = 0
	m.rejected = false

	m.dropStaleWindow()
}

// writePurpose is the reason for a write of the root register.
type writePurpose uint8

const (
	forBootstrap writePurpose = iota // claim the register for a new cluster
	forAdoption                      // add an arbiter to a running cluster (N9)
	forWindow                        // open or extend the leader's window (W1)
	forTakeover                      // enter fallback mode (T3)
	forHandover                      // enter fallback mode as the leader
	forGrace                         // end the grace period
	forUnpin                         // allow a failback
	forPin                           // prevent a failback
	forFailback                      // start an import (F1)
	forAttempt                       // record a failed attempt to fail back, or a retry
	forHeartbeat                     // show that an import is still running
	forImported                      // finish an import (F3)
	forMember                        // change the members in fallback mode
)

func (w writePurpose) entersFallback() bool { return w == forTakeover || w == forHandover }

// needsNonce reports whether the node can continue only after it identifies the write as its own.
func (w writePurpose) needsNonce() bool { return w == forBootstrap || w == forHandover }

// mayWrite is false during another write of the root register, and for a while after a failed one.
func (m *Machine) mayWrite(now clock.Instant) bool {
	return m.inflight == nil && !now.Before(m.nextTry)
}

// write starts a write of the root register, and returns its *Swap. It returns nil unless mayWrite
// is true. Nothing is queued: a later call of Next decides again whether the write is needed.
func (m *Machine) write(now clock.Instant, purpose writePurpose, root Root) Action {
	if !m.mayWrite(now) {
		return nil
	}

	m.inflight = &Swap{
		From:    m.rootVersion,
		Write:   arbiter.Write{Nonce: m.cfg.Nonce(), Data: root.Encode(), By: m.cfg.Name},
		root:    root,
		purpose: purpose,
		sent:    now,
	}
	if m.leader != nil {
		m.inflight.term = m.leader.term
	}

	return m.inflight
}

// Swapped reports the result of a Swap.
func (m *Machine) Swapped(s *Swap, now clock.Instant, err error) {
	if m.inflight != s {
		return // already resolved by a read, or issued by a Machine that this one replaced
	}

	m.inflight = nil
	m.rejected = false

	if err != nil {
		m.writeFailed(s, now, err)
		return
	}

	m.lastResponse = now
	m.writeSucceeded(s, now)
}

// writeSucceeded handles a write that took effect, as its response or a later read has shown.
func (m *Machine) writeSucceeded(s *Swap, now clock.Instant) {
	if written := s.From + 1; written > m.rootVersion {
		m.setRoot(now, written, s.root, s.Write.Data)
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

// writeFailed handles a write that failed or has an unknown outcome.
func (m *Machine) writeFailed(s *Swap, now clock.Instant, err error) {
	conflict, isConflict := errors.AsType[*arbiter.ConflictError](err)
	unknown, isUnknown := errors.AsType[*arbiter.UnknownError](err)

	switch {
	case isConflict:
		m.observe(s.sent, now, conflict.Found)

	case isUnknown && unknown.Found.Version > s.From+1:
		// The register is past the version that this write would have made, so its nonce tells
		// nothing. The outcome stays unknown, but the write can no longer take effect.
		m.observe(s.sent, now, unknown.Found)

	case errors.Is(err, arbiter.ErrUnknown):
		// Read before the retry, because the register may show that the write took effect.
		m.addUnresolved(s)
		m.nextRead = now
		m.nextTry = now.Add(m.durations.UnknownRetryDelay)

	default: // the write had no effect, and never will
		m.rejected = true
		m.nextTry = now.Add(m.durations.RetryDelay)
	}

	if s.purpose == forHandover {
		m.handoverWriteFailed()
	}
}

// addUnresolved remembers a write whose response was lost. To limit memory use during an outage, it
// forgets earlier writes that s repeats. If one of those takes effect, the Machine continues from
// the register's contents. Writes that need their nonce are all kept.
func (m *Machine) addUnresolved(s *Swap) {
	if !s.purpose.needsNonce() {
		m.unresolved = slices.DeleteFunc(m.unresolved, s.repeats)
	}

	m.unresolved = append(m.unresolved, s)
}

// repeats reports whether two writes agree in everything that matters while they are unresolved.
// That includes the fields for which the Machine must allow for every value that the register may
// get: the longest TTL (W5), the Raft voters (A4) and the nodes that may take over (W11).
func (s *Swap) repeats(earlier *Swap) bool {
	return earlier.purpose == s.purpose &&
		earlier.From == s.From &&
		earlier.root.CeilingMs == s.root.CeilingMs &&
		slices.Equal(earlier.root.Voters, s.root.Voters) &&
		slices.Equal(earlier.root.Candidates, s.root.Candidates)
}

// produced reports whether reg is the result of this write.
func (s *Swap) produced(reg arbiter.Register) bool {
	return reg.Version == s.From+1 && reg.Nonce == s.Write.Nonce
}

// resolve checks whether reg holds one of this node's unacknowledged writes, and forgets those that
// can no longer take effect.
func (m *Machine) resolve(reg arbiter.Register, now clock.Instant) {
	// A read can overtake the response to a write. Until that response arrives, the write would
	// look like another node's, so handle it as if the response were lost.
	if s := m.inflight; s != nil && s.purpose.needsNonce() && s.produced(reg) {
		m.inflight = nil
		m.addUnresolved(s)
	}

	for _, s := range m.unresolved {
		// m.on is always true outside tests.
		recognizable := m.on(rules.RecognizeWrite) || s.purpose == forBootstrap
		if recognizable && s.produced(reg) {
			m.writeSucceeded(s, now)
		}
	}

	m.unresolved = slices.DeleteFunc(m.unresolved, func(s *Swap) bool { return reg.Version > s.From })
}

// mayTakeEffect reports whether a matching write is based on the latest known version, so that its
// CAS can still succeed.
func (m *Machine) mayTakeEffect(match func(*Swap) bool) bool {
	pending := func(s *Swap) bool { return s.From == m.rootVersion && match(s) }
	if m.inflight != nil && pending(m.inflight) {
		return true
	}

	return slices.ContainsFunc(m.unresolved, pending)
}

// takeoverPending reports whether a takeover or handover that this node sent can still take effect.
func (m *Machine) takeoverPending() bool {
	return m.rootVersion != 0 && m.mayTakeEffect(func(s *Swap) bool { return s.purpose.entersFallback() })
}
