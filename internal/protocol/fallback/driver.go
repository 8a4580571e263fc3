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

// shardDriver performs the I/O and runs the timer for one Shard. A Shard is a state machine that
// says which request to send to the arbiter next, or when to ask again.
//
// The simple design would be one goroutine per shard that loops over those answers. But there are
// many shards, and most are idle. So every change goes through update, which starts the run
// goroutine if there is work, and otherwise sets a timer. The goroutine exits when the work is done.
//
// The driver also protects the arbiter from overload. A request that the Shard asks for needs a due
// reservation, which limits the rate (reservation.go), and a slot, which limits the number of
// requests in flight (slot.go).
//
// It keeps these invariants:
//
//   - At most one run goroutine is active. Only it sends requests, and only it calls the callbacks
//     of ops and Config.Changed, so those are in order.
//   - mu is held for each call of the Shard, but never during a request or those callbacks.
type shardDriver struct {
	r     *Replicator
	index uint32

	// preferred is the member that should perform the shard's renewals, or nil for this node.
	// Having one regular writer avoids conflicts (see peers.go).
	preferred atomic.Pointer[peer]
	// requestStart is the clock.Instant at which the request in flight started, or 0 if there is none.
	requestStart atomic.Int64
	// renewalQueued tells acquire that a renewal has arrived. It has capacity 1.
	renewalQueued chan struct{}

	mu    sync.Mutex // guards the fields below
	shard *Shard

	reservations []*reservation
	routineAt    clock.Instant   // when renewals that can wait may next start a request; see routinePause
	waiters      map[string]rule // the access policy's rule for each name that clients wait for
	waitingRules map[rule]int    // the number of those names for each rule

	callbacks []func()      // responses that run has yet to deliver, in order
	running   bool          // the run goroutine is active
	timer     *clock.Timer  // calls advance; nil if nothing is scheduled
	wake      clock.Instant // when timer fires

	closed           bool // update does nothing any more
	loggedUnreadable bool // the shard is unreadable, and the log says so
}

func newShardDriver(r *Replicator, index uint32) *shardDriver {
	return &shardDriver{
		r:             r,
		index:         index,
		renewalQueued: make(chan struct{}, 1),
		shard:         NewShard(index, r.cfg.Shards, r.cfg.Rules, arbiter.NewNonce),
		waiters:       map[string]rule{},
		waitingRules:  map[rule]int{},
	}
}

// update calls do with mu held, and then starts any work that has resulted. If d is closed, it
// returns false without calling do.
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
		return // run looks for more work before it exits
	}

	action, wake := d.next()
	if action == nil && len(d.callbacks) == 0 {
		d.setTimer(wake)
		return
	}

	d.running = true
	d.r.running.Go(func() { d.run(action) })
}

// run performs actions and delivers responses until none are left. The first action may be nil.
func (d *shardDriver) run(action Action) {
	var held slot
	defer held.release()

	for {
		var events []Event
		if action != nil {
			events = d.performWithSlot(action, &held)
		}

		// Collect the next work. Exit under the same lock, so that no update goes unnoticed.
		d.mu.Lock()
		var wake clock.Instant
		action, wake = d.next()
		callbacks := d.callbacks
		d.callbacks = nil

		idle := action == nil && len(callbacks) == 0 && len(events) == 0
		if idle {
			d.running = false
			d.setTimer(wake)
			d.mu.Unlock()
			return
		}
		d.mu.Unlock()

		for _, callback := range callbacks {
			callback()
		}
		if len(events) > 0 && d.r.cfg.Changed != nil {
			d.r.cfg.Changed(events)
		}
	}
}

// performWithSlot performs action if a slot is available at once. Otherwise it gives the action back
// to the Shard and waits for a slot, and the caller asks for a new action.
func (d *shardDriver) performWithSlot(action Action, held *slot) []Event {
	waited := d.acquire(held)
	if waited {
		// The arbiter may have become slow during the wait, so reject the ops that it has no room
		// for.
		d.update(func() { d.shed(d.r.cfg.Clock.Now()) })
		return nil
	}

	events := d.perform(action)

	held.actions++
	if held.actions == actionsPerSlot {
		held.release()
	}
	return events
}

// perform sends one request to the arbiter, and reports its result to the load monitor and the Shard.
func (d *shardDriver) perform(action Action) []Event {
	cfg := &d.r.cfg
	began := cfg.Clock.Now()
	d.charge(began) // counts the request against the rate limits

	var reg arbiter.Register
	var err error
	d.requestStart.Store(int64(began))
	switch action := action.(type) {
	case Load:
		reg, err = cfg.load(d.r.ctx, d.index)
	case Swap:
		err = cfg.swap(d.r.ctx, d.index, action)
	}
	now := cfg.Clock.Now()
	d.requestStart.Store(0)

	// Learn from the result how the arbiter is doing.
	inflight := len(d.r.renewalSlots) + len(d.r.otherSlots)
	d.r.load.record(action, began, now, inflight, err)
	d.r.logReachability(err)
	if cfg.Congested != nil && d.r.delaysRenewals(now) {
		cfg.Congested()
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	// A request that the arbiter did not serve does not count against the rate limits.
	if errors.Is(err, arbiter.ErrUnreachable) {
		d.refund(now)
	}

	// Let the Shard complete or retry its requests.
	var events []Event
	d.shard.SetResponsive(d.r.load.responsive(action, now))
	switch action.(type) {
	case Load:
		events = d.shard.Loaded(began, cfg.Clock.Now(), reg, err)
	case Swap:
		events = d.shard.Swapped(began, cfg.Clock.Now(), err)
	}

	// If the arbiter is congested, delay the next renewals and reject the ops that it has no room
	// for.
	if err == nil {
		d.pauseRoutine(now)
	}
	d.shed(now)

	// Report it if the register shows that this node's epoch has ended, or cannot be decoded.
	if epoch := d.shard.Superseded(); epoch != 0 {
		d.r.notifySuperseded(epoch)
	}
	d.logUnreadable()
	return events
}

// logUnreadable logs when the shard becomes unreadable. The caller must hold mu.
func (d *shardDriver) logUnreadable() {
	err := d.shard.Unreadable()
	if err == nil {
		d.loggedUnreadable = false
		return
	}

	if !d.loggedUnreadable {
		d.loggedUnreadable = true
		d.r.cfg.Log.Error("cannot serve shard", "key", d.r.cfg.Key(d.index), "err", err)
	}
}

// setTimer schedules a call of advance, in place of any earlier one. The caller must hold mu.
func (d *shardDriver) setTimer(wake clock.Instant) {
	if d.timer != nil && d.wake == wake {
		return
	}

	// Reuse the timer if it has not fired yet.
	if d.timer != nil && wake != never {
		reused := d.timer.Reset(wake)
		if reused {
			d.wake = wake
			return
		}
	}

	d.stopTimer()
	if wake == never || d.closed {
		return
	}

	var timer *clock.Timer
	timer = clock.AfterFunc(d.r.cfg.Clock, wake, func() {
		d.update(func() {
			if d.timer == timer { // it may have been replaced while this call waited for mu
				d.timer = nil
			}
		})
	})
	d.timer = timer
	d.wake = wake
}

// stopTimer cancels the timer. The caller must hold mu.
func (d *shardDriver) stopTimer() {
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
}

// linearizableRead waits for a request to the arbiter that starts after the call, and returns what
// get then finds in the refreshed cache. The read counts against the rate limit of f. get is called
// with d.mu held.
func linearizableRead[T any](ctx context.Context, d *shardDriver, f flow, get func(*Shard) T) (T, error) {
	type result struct {
		value T
		err   error
	}
	done := make(chan result, 1) // buffered, because the caller may have left

	open := d.update(func() {
		reserved := d.reserve(f, d.r.cfg.Clock.Now())
		reserved.pending++
		d.shard.Read(func(err error) {
			reserved.pending--
			done <- result{get(d.shard), err}
		})
	})

	var zero T
	if !open {
		return zero, errClosed
	}

	select {
	case res := <-done:
		return res.value, res.err
	case <-ctx.Done():
		return zero, unavailable(d.index, fmt.Errorf("no response from the arbiter: %w", context.Cause(ctx)))
	}
}

// close rejects queued and future requests. The run goroutine delivers the rejections of ops.
func (d *shardDriver) close() {
	d.update(func() { d.shard.Serve(EpochConfig{}) }) // the zero value stops serving

	d.mu.Lock()
	defer d.mu.Unlock()

	d.closed = true
	d.stopTimer()
}
