package fallback

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases/clock"
)

// shardDriver performs the I/O and runs the timer for one Shard.
type shardDriver struct {
	r     *Replicator
	index uint32

	preferred     atomic.Pointer[peer] // nil for this node
	began         atomic.Int64         // the clock.Instant at which the request in flight started, or 0
	renewalQueued chan struct{}        // capacity 1; see acquire

	mu               sync.Mutex // guards the fields below
	shard            *Shard
	reservations     []*reservation
	routineAt        clock.Instant   // see routinePause
	waiters          map[string]rule // the rule of each name that clients wait for
	waitingRules     map[rule]int    // the number of those names
	callbacks        []func()        // responses to deliver, in order
	running          bool            // the run goroutine is active
	closed           bool
	timer            *clock.Timer // calls advance; nil if nothing is scheduled
	wake             clock.Instant
	loggedUnreadable bool
}

func newShardDriver(r *Replicator, index uint32) *shardDriver {
	return &shardDriver{
		r: r, index: index, renewalQueued: make(chan struct{}, 1), shard: NewShard(index, r.cfg.Shards, r.cfg.Rules,
			arbiter.NewNonce),
		waiters: map[string]rule{}, waitingRules: map[rule]int{},
	}
}

// update calls do with mu held and then advances the shard. It returns false if d is closed.
func (d *shardDriver) update(do func()) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return false
	}
	do()
	d.advance()
	return true
}

// inspect calls do with mu held. do must not modify the shard.
func (d *shardDriver) inspect(do func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	do()
}

// deliver queues do to run with no lock held. The caller must hold mu.
func (d *shardDriver) deliver(do func()) { d.callbacks = append(d.callbacks, do) }

// advance starts the run goroutine if there is work, or sets the timer. The caller must hold mu.
func (d *shardDriver) advance() {
	if d.running {
		return
	}
	act, at := d.next()
	if act == nil && len(d.callbacks) == 0 {
		d.setTimer(at)
		return
	}
	d.running = true
	d.r.running.Go(func() { d.run(act) })
}

// run performs actions and delivers responses until none are left.
func (d *shardDriver) run(act Action) {
	var held slot
	defer held.release()
	for {
		var events []Event
		switch {
		case act == nil:
		case d.acquire(&held):
			events = d.perform(act)
			held.actions++
			if held.actions == actionsPerSlot {
				held.release()
			}
		default: // the arbiter may have become slow during the wait
			d.update(func() { d.shed(d.r.cfg.Clock.Now()) })
		}
		d.mu.Lock()
		next, at := d.next()
		act = next
		out := d.callbacks
		d.callbacks = nil
		if act == nil && len(out) == 0 && len(events) == 0 {
			d.running = false
			d.setTimer(at)
			d.mu.Unlock()
			return
		}
		d.mu.Unlock()
		for _, callback := range out {
			callback()
		}
		if len(events) > 0 && d.r.cfg.Changed != nil {
			d.r.cfg.Changed(events)
		}
	}
}

func (d *shardDriver) perform(act Action) (events []Event) {
	cfg := &d.r.cfg
	began := cfg.Clock.Now()
	d.charge(began)
	d.began.Store(int64(began))
	var report func(now clock.Instant) []Event
	var err error
	switch act := act.(type) {
	case Load:
		var reg arbiter.Register
		reg, err = cfg.load(d.r.ctx, d.index)
		report = func(now clock.Instant) []Event { return d.shard.Loaded(began, now, reg, err) }
	case Swap:
		err = cfg.swap(d.r.ctx, d.index, act)
		report = func(now clock.Instant) []Event { return d.shard.Swapped(began, now, err) }
	}

	now := cfg.Clock.Now()
	d.began.Store(0)
	d.r.load.record(act, began, now, len(d.r.renewalSlots)+len(d.r.otherSlots), err)
	d.r.logReachability(err)
	if cfg.Congested != nil && d.r.delaysRenewals(now) {
		cfg.Congested()
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if errors.Is(err, arbiter.ErrUnreachable) {
		d.refund(now)
	}

	d.shard.SetResponsive(d.r.load.responsive(act, now))
	events = report(cfg.Clock.Now())
	if err == nil {
		d.pauseRoutine(now)
	}

	d.shed(now)
	if epoch := d.shard.Superseded(); epoch != 0 {
		d.r.notifySuperseded(epoch)
	}

	d.logUnreadable()
	return events
}

// logUnreadable logs when the shard becomes unreadable. The caller must hold mu.
func (d *shardDriver) logUnreadable() {
	err := d.shard.Unreadable()
	logged := d.loggedUnreadable
	d.loggedUnreadable = err != nil
	if err != nil && !logged {
		d.r.cfg.Log.Error("cannot serve shard", "key", d.r.cfg.Key(d.index), "err", err)
	}
}

// setTimer schedules a call of advance. The caller must hold mu.
func (d *shardDriver) setTimer(at clock.Instant) {
	switch {
	case d.timer != nil && d.wake == at:
		return
	case d.timer != nil && at != never && d.timer.Reset(at):
	default:
		d.stopTimer()
		if at == never || d.closed {
			return
		}
		var t *clock.Timer
		t = clock.AfterFunc(d.r.cfg.Clock, at, func() {
			d.update(func() {
				if d.timer == t {
					d.timer = nil
				}
			})
		})
		d.timer = t
	}

	d.wake = at
}

// stopTimer cancels the timer. The caller must hold mu.
func (d *shardDriver) stopTimer() {
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
}

// linearizableRead waits for a read that starts after the call, then returns the result of get.
func linearizableRead[T any](
	ctx context.Context, d *shardDriver, f flow, get func(*Shard) T,
) (seen T, err error) {
	type shown struct {
		seen T
		err  error
	}

	done := make(chan shown, 1)
	if !d.update(func() {
		reserved := d.reserve(f, d.r.cfg.Clock.Now())
		reserved.pending++
		d.shard.Read(func(err error) {
			reserved.pending--
			done <- shown{get(d.shard), err}
		})
	}) {
		return seen, errClosed
	}

	select {
	case s := <-done:
		return s.seen, s.err
	case <-ctx.Done():
		return seen, unavailable(d.index, fmt.Errorf("no response from the arbiter: %w", context.Cause(ctx)))
	}
}

// close rejects queued and future requests.
func (d *shardDriver) close() {
	d.update(func() { d.shard.Serve(EpochConfig{}) }) // responds asynchronously
	d.mu.Lock()
	defer d.mu.Unlock()
	d.closed = true
	d.stopTimer()
}
