package authority

import "github.com/coordd/coordd/leases/clock"

// task tracks a slow action that the driver performs for one epoch: an Import, a RaiseEpoch or a
// Survey. The Machine decides again in every call of Next what is needed, so without a task it would
// start the same action again and again. A nil task is one that has never started.
type task struct {
	epoch   uint32
	busy    bool          // the driver has not reported the result yet
	retryAt clock.Instant // earliest start of another try in this epoch
	fatal   error         // set if the failure of an import must end the failback
}

// isFor reports whether the task was started for epoch.
func (t *task) isFor(epoch uint32) bool { return t != nil && t.epoch == epoch }

// due reports whether the task may start for epoch.
func (t *task) due(epoch uint32, now clock.Instant) bool {
	if !t.isFor(epoch) {
		return true
	}

	return !t.busy && !now.Before(t.retryAt)
}

// finish records that the driver completed the task for epoch. It ignores a late result from
// another epoch.
func (t *task) finish(epoch uint32, retryAt clock.Instant) {
	if t.isFor(epoch) {
		t.busy = false
		t.retryAt = retryAt
	}
}

// Done reports the result of a Verify, Import, RaiseEpoch, Drain, Install or Survey action. A failed
// Drain or Install ends the handover. The others are retried.
//
// A successful Import or RaiseEpoch counts only once NodeState.Epoch shows it. Until then it is
// repeated like a failed one.
func (m *Machine) Done(now clock.Instant, a Action, err error) {
	switch a := a.(type) {
	case Verify:
		m.verified(now, a, err)
	case Import:
		m.importDone(now, a, err)
	case RaiseEpoch:
		if m.leader != nil {
			m.leader.raiseTask.finish(a.Epoch, now.Add(m.durations.RetryDelay))
		}
	case Drain:
		m.drained(err)
	case Install:
		m.installed(a, err)
	case Survey:
		m.surveyDone(now, a, err)
	}
}
