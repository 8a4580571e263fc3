package fallback

import (
	"context"
	"fmt"
	"sync"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/leases/clock"
)

// shardDriver performs the I/O and runs the timer for one Shard.
type register struct {
	r     *Replicator
	index uint32

	mu      sync.Mutex // guards the fields below
	shard   *Shard
	waits   int      // clients waiting for a name in this shard
	out     []func() // responses to deliver, in order
	running bool     // the run goroutine is active
	ended   bool
	timer   *clock.Timer // calls advance; nil if nothing is scheduled
	wake    clock.Instant
	bad     bool
}

func newRegister(r *Replicator, index uint32) *register {
	return &register{r: r, index: index, shard: NewShard(index, r.cfg.Shards, r.cfg.Rules, arbiter.NewNonce)}
}

// update calls do with mu held and then advances the shard. It returns false if d is closed.
func (g *register) use(do func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ended {
		return false
	}
	do()
	g.turn()
	return true
}

// inspect calls do with mu held. do must not modify the shard.
func (g *register) look(do func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	do()
}

// deliver queues do to run with no lock held. The caller must hold mu.
func (g *register) give(do func()) { g.out = append(g.out, do) }

// advance starts the run goroutine if there is work, or sets the timer. The caller must hold mu.
func (g *register) turn() {
	if g.running {
		return
	}
	act, at := g.shard.Next(g.r.cfg.Clock.Now())
	if act == nil && len(g.out) == 0 {
		g.wait(at)
		return
	}
	g.running = true
	g.r.running.Go(func() { g.run(act) })
}

// run performs actions and delivers responses until none are left.
func (g *register) run(act Action) {
	for {
		var events []Event
		if act != nil {
			events = g.do(act)
		}
		g.mu.Lock()
		next, at := g.shard.Next(g.r.cfg.Clock.Now())
		act = next
		out := g.out
		g.out = nil
		if act == nil && len(out) == 0 && len(events) == 0 {
			g.running = false
			g.wait(at)
			g.mu.Unlock()
			return
		}
		g.mu.Unlock()
		for _, give := range out {
			give()
		}
		if len(events) > 0 && g.r.cfg.Changed != nil {
			g.r.cfg.Changed(events)
		}
	}
}

func (g *register) do(act Action) (events []Event) {
	cfg := &g.r.cfg
	began := cfg.Clock.Now()
	var take func(now clock.Instant) []Event
	var err error
	switch act := act.(type) {
	case Load:
		var reg arbiter.Register
		reg, err = cfg.load(g.r.ctx, g.index)
		take = func(now clock.Instant) []Event { return g.shard.Loaded(began, now, reg, err) }
	case Swap:
		err = cfg.swap(g.r.ctx, g.index, act)
		take = func(now clock.Instant) []Event { return g.shard.Swapped(began, now, err) }
	}
	g.r.reached(err)
	g.mu.Lock()
	defer g.mu.Unlock()
	events = take(cfg.Clock.Now())
	if epoch := g.shard.Superseded(); epoch != 0 {
		g.r.tell(epoch)
	}
	g.complain()
	return events
}

// logUnreadable logs when the shard becomes unreadable. The caller must hold mu.
func (g *register) complain() {
	err, bad := g.shard.Unreadable(), g.bad
	g.bad = err != nil
	if err != nil && !bad {
		g.r.cfg.Log.Error("cannot serve shard", "key", g.r.cfg.Key(g.index), "err", err)
	}
}

// setTimer schedules a call of advance. The caller must hold mu.
func (g *register) wait(at clock.Instant) {
	switch {
	case g.timer != nil && g.wake == at:
		return
	case g.timer != nil && at != never && g.timer.Reset(at):
	default:
		g.stop()
		if at == never || g.ended {
			return
		}
		var t *clock.Timer
		t = clock.AfterFunc(g.r.cfg.Clock, at, func() {
			g.use(func() {
				if g.timer == t {
					g.timer = nil
				}
			})
		})
		g.timer = t
	}
	g.wake = at
}

// stopTimer cancels the timer. The caller must hold mu.
func (g *register) stop() {
	if g.timer != nil {
		g.timer.Stop()
		g.timer = nil
	}
}

// linearizableRead waits for a read that starts after the call, then returns the result of get.
func confirmed[T any](ctx context.Context, g *register, look func(*Shard) T) (seen T, err error) {
	type shown struct {
		seen T
		err  error
	}
	done := make(chan shown, 1)
	if !g.use(func() { g.shard.Read(func(err error) { done <- shown{look(g.shard), err} }) }) {
		return seen, errClosed
	}
	select {
	case s := <-done:
		return s.seen, s.err
	case <-ctx.Done():
		return seen, unavailable(g.index, fmt.Errorf("no response from the arbiter: %w", context.Cause(ctx)))
	}
}

// close rejects queued and future requests.
func (g *register) close() {
	g.use(func() { g.shard.Serve(EpochConfig{}) }) // responds asynchronously
	g.mu.Lock()
	defer g.mu.Unlock()
	g.ended = true
	g.stop()
}
