package drill

import (
	"context"
	"time"

	"github.com/coordd/coordd/node"
)

// script runs the steps of a scenario. After a step has failed, the remaining ones do nothing and
// return zero values, so a scenario checks err only before it uses such a value.
type script struct {
	*runner
	ctx context.Context
	err error // of the step that failed
}

// do runs a step unless an earlier one has failed.
func (s *script) do(step func() error) {
	if s.err == nil {
		s.err = step()
	}
}

// task is a step that runs beside the following ones.
type task struct {
	done chan struct{}
	err  error // set before done is closed
}

// background starts a task unless an earlier step has failed. Its context ends when the clients stop.
func (s *script) background(step func(context.Context) error) *task {
	t := &task{done: make(chan struct{})}
	if s.err != nil {
		close(t.done)
		return t
	}

	s.running.Go(func() {
		defer close(t.done)
		t.err = step(s.runningCtx)
	})

	return t
}

func (t *task) pending() bool {
	select {
	case <-t.done:
		return false
	default:
		return true
	}
}

func (t *task) wait() error {
	<-t.done
	return t.err
}

// phase starts a new phase. limit may be nil.
func (s *script) phase(limit *Limit, name string) {
	if s.err == nil {
		s.events.phase(limit, name)
	}
}

// fault records the start of a fault. The returned function records its end.
func (s *script) fault(format string, args ...any) (healed func(format string, args ...any)) {
	var end func(string, ...any)
	if s.err == nil {
		end = s.events.fault(format, args...)
	}
	return func(format string, args ...any) {
		if s.err == nil {
			end(format, args...)
		}
	}
}

// settleTime is long enough to see the workload run in a new state.
const settleTime = time.Second

// wait lets the workload run for d.
func (s *script) wait(d time.Duration) {
	s.do(func() error {
		s.sleep(s.ctx, d)
		return s.ctx.Err()
	})
}

// await waits until a view of the nodes satisfies cond, for at most the recovery timeout.
func (s *script) await(what string, cond func(view) bool) {
	s.do(func() error { return s.waitFor(s.ctx, s.times.recoveryTimeout(), what, cond) })
}

func (s *script) awaitGrant() {
	s.do(func() error { return s.waitForGrant(s.ctx, s.times.recoveryTimeout()) })
}

// awaitLeader waits for a serving leader and returns its name.
func (s *script) awaitLeader() (name string) {
	s.await("a serving leader", func(v view) bool {
		name = v.leader()
		return name != ""
	})
	return name
}

// awaitNewLeader waits until a leader other than old grants leases.
func (s *script) awaitNewLeader(old string) {
	s.await("a new serving leader", func(v view) bool { return v.leader() != "" && v.leader() != old })
	s.awaitGrant()
}

// awaitMode waits until new leases are granted in the given mode.
func (s *script) awaitMode(mode node.Mode) {
	s.await("grants in mode "+string(mode), func(v view) bool { return v.grantsIn(mode) })
	s.awaitGrant()
}

// awaitFailback waits for an automatic failback, which the cluster may postpone by delay.
func (s *script) awaitFailback(delay time.Duration) {
	// Earlier takeovers of a staging cluster may have doubled the delay.
	if s.env.staging {
		delay = max(delay, s.currentView().stabilityWait())
	}

	s.do(func() error {
		return s.waitFor(s.ctx, delay+s.times.recoveryTimeout(), "an automatic failback", func(v view) bool {
			return v.grantsIn(node.ModeRaft)
		})
	})
	s.awaitGrant()
}

// awaitHealthy waits until all nodes are voters in one Raft group and it grants leases.
func (s *script) awaitHealthy() {
	s.await("a leader with all nodes as voters", view.healthy)
	s.awaitGrant()
}
