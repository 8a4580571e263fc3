package fallback

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Callback receives the result of an op (see Shard.Propose). It is called once, from a Replicator
// goroutine with no locks held. It must not block, because that delays the whole shard.
type Callback func(table.Result, error)

// Replicator serves all shards on one node. It is safe for concurrent use. Idle shards use no
// goroutine.
type Replicator struct {
	cfg        Config
	drivers    []*shardDriver
	ctx        context.Context // parent of all store requests
	cancel     context.CancelFunc
	running    sync.WaitGroup
	superseded chan uint32
	load       *loadMonitor
	flows      *flowLimiter

	renewalSlots, otherSlots chan struct{} // semaphores for store requests

	mu          sync.Mutex // guards the fields below; acquired after shardDriver.mu
	newest      uint32     // highest epoch sent on superseded
	down        bool       // an outage was logged and has not ended
	lastWarning clock.Instant
}

// New returns a Replicator. It rejects requests until Serve is called.
func New(cfg Config) *Replicator {
	ctx, cancel := context.WithCancel(context.Background())
	r := &Replicator{cfg: cfg.withDefaults(), ctx: ctx, cancel: cancel, superseded: make(chan uint32, 1)}
	r.renewalSlots, r.otherSlots = make(chan struct{}, renewalSlots), make(chan struct{}, otherSlots)
	r.load = newLoadMonitor()
	r.flows = newFlowLimiter(cfg.Shards.Count, r.load, cfg.Clock.Now(), r.cfg.Log)
	for k := range r.cfg.Shards.Count {
		r.drivers = append(r.drivers, newShardDriver(r, k))
	}
	if cfg.Peers != nil {
		r.running.Go(r.trackPeers)
	}
	return r
}

// Close stops serving and waits for all goroutines. Queued ops fail with leases.ErrUnavailable, and
// ops being written fail with leases.ErrUnknownOutcome.
func (r *Replicator) Close() {
	for _, d := range r.drivers {
		d.close()
	}
	r.mu.Lock() // excludes spawn
	r.cancel()
	r.mu.Unlock()
	r.running.Wait()
}

// spawn runs f in a goroutine that Close waits for. It returns false after Close.
func (r *Replicator) spawn(f func()) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ctx.Err() != nil {
		return false
	}
	r.running.Go(f)
	return true
}

// Go runs f in a goroutine, unless the Replicator is closed. Close cancels f's context and waits for it.
func (r *Replicator) Go(f func(context.Context)) { r.spawn(func() { f(r.ctx) }) }

// Serve calls Shard.Serve on every shard. The zero EpochConfig stops serving.
func (r *Replicator) Serve(cfg EpochConfig) {
	for _, d := range r.drivers {
		d.update(func() { d.shard.Serve(cfg) })
	}
}

// Superseded returns a channel that receives any later epoch found in a shard. The receiver should
// reread the root register. Only the highest epoch is buffered.
func (r *Replicator) Superseded() <-chan uint32 { return r.superseded }

// Propose queues op without blocking. If it returns an error, it does not call done. The error matches
// ErrOverloaded for an acquire, leases.ErrGrace for a renewal, or leases.ErrUnavailable after Close or if the
// op's policy rule has filled its part of the queue.
func (r *Replicator) Propose(op table.Op, done Callback) error { return r.propose(op, false, done) }

func (r *Replicator) propose(op table.Op, pause bool, done Callback) (err error) {
	d := r.driverFor(op.Name)
	rule := ruleOf(r.cfg.NameQuota(op.Name))
	if !d.update(func() { err = d.propose(op, rule, pause, done) }) {
		return errClosed
	}
	if extends(op) {
		r.load.recordRenewal(r.cfg.Clock.Now())
		select {
		case d.renewalQueued <- struct{}{}:
		default:
		}
	}
	return err
}

// QuotaUse returns how long the work of clients must wait for a congested arbiter.
func (r *Replicator) QuotaUse() []quotas.Use { return r.flows.use(r.cfg.Clock.Now()) }

// AwaitBackground waits until a read and a write that no client depends on may start, or until ctx is done.
func (r *Replicator) AwaitBackground(ctx context.Context) error {
	r.flows.reserve(flow{kind: flowBackground}, r.cfg.Clock.Now())
	return clock.Wait(ctx, r.cfg.Clock, r.flows.reserve(flow{kind: flowBackground}, r.cfg.Clock.Now()))
}

var errClosed = &leases.UnavailableError{Reason: "this node is shutting down"}

// Find returns the cached lease for name, or nil. The result may be stale.
func (r *Replicator) Find(name string) (l *leases.Lease) {
	d := r.driverFor(name)
	d.inspect(func() { l = d.shard.Find(name) })
	return l
}

// FindPrefix returns the cached leases whose names start with prefix, in no particular order. The
// result may be stale.
func (r *Replicator) FindPrefix(prefix string) (found []*leases.Lease) {
	for _, d := range r.drivers {
		d.inspect(func() {
			for _, l := range d.shard.Leases() {
				if strings.HasPrefix(l.Name, prefix) {
					found = append(found, l)
				}
			}
		})
	}
	return found
}

// HasUnrenewed reports whether Shard.HasUnrenewed is true for any shard.
func (r *Replicator) HasUnrenewed(maxTTL time.Duration) (found bool) {
	for _, d := range r.drivers {
		d.inspect(func() { found = d.shard.HasUnrenewed(maxTTL) })
		if found {
			return true
		}
	}
	return false
}

// Confirm refreshes the cache for name with a read that starts after the call. Errors match
// leases.ErrUnavailable.
func (r *Replicator) Confirm(ctx context.Context, name string) error {
	_, err := linearizableRead(ctx, r.driverFor(name), r.readFlow(ctx, name), (*Shard).Leases)
	return err
}

// readFlow returns the flow of a read by ctx's caller. A member reads on behalf of a client that may acquire name.
func (r *Replicator) readFlow(ctx context.Context, name string) flow {
	return flow{ruleOf(cmp.Or(r.cfg.CallerQuota(ctx), r.cfg.NameQuota(name))), flowRead}
}

// maxListWait leaves a list most of a client's request timeout. Another member may admit it sooner.
const maxListWait = 500 * time.Millisecond

// awaitList returns nil once a rule may read all shards.
func (r *Replicator) awaitList(ctx context.Context, rule rule) error {
	for end := r.cfg.Clock.Now().Add(maxListWait); ; {
		now := r.cfg.Clock.Now()
		at := r.flows.admitList(rule, now)
		if at == now {
			return nil
		}
		if end.Before(at) || clock.Wait(ctx, r.cfg.Clock, at) != nil {
			return &leases.UnavailableError{Reason: "the arbiter is overloaded, so this node limits lists of leases"}
		}
	}
}

// ConfirmAll returns all leases, sorted by name. The read is linearizable within each shard, but is
// not a snapshot across shards. Errors match leases.ErrUnavailable.
func (r *Replicator) ConfirmAll(ctx context.Context) ([]*leases.Lease, error) {
	list := flow{ruleOf(r.cfg.CallerQuota(ctx)), flowList}
	if err := r.awaitList(ctx, list.rule); err != nil {
		return nil, err
	}

	found := make([][]*leases.Lease, len(r.drivers))
	err := forEach(ctx, len(r.drivers), maxConcurrentShards, func(ctx context.Context, i int) (err error) {
		found[i], err = linearizableRead(ctx, r.drivers[i], list, (*Shard).Leases)
		return err
	})
	if err != nil {
		return nil, err
	}
	return sorted(found), nil
}

// TrackWaiter sets whether any client waits for name. A shard with waiters is polled more often.
func (r *Replicator) TrackWaiter(name string, waiting bool) {
	d := r.driverFor(name)
	d.update(func() {
		if rule, ok := d.waiters[name]; ok {
			delete(d.waiters, name)
			d.waitingRules[rule]--
			if d.waitingRules[rule] == 0 {
				delete(d.waitingRules, rule)
			}
		}
		if waiting {
			d.waiters[name] = ruleOf(r.cfg.NameQuota(name))
			d.waitingRules[d.waiters[name]]++
		}
		d.shard.SetHasWaiters(name, waiting)
	})
}

// Fill returns the size in bytes of the cached leases in each shard.
func (r *Replicator) Fill() []uint32 {
	fill := make([]uint32, len(r.drivers))
	for i, d := range r.drivers {
		d.inspect(func() { fill[i] = d.shard.Fill() })
	}
	return fill
}

// Len returns the number of cached leases.
func (r *Replicator) Len() (n int) {
	for _, d := range r.drivers {
		d.inspect(func() { n += len(d.shard.Leases()) })
	}
	return n
}

// Queued returns the number of queued and in-flight ops in all shards.
func (r *Replicator) Queued() (n int) {
	for _, d := range r.drivers {
		d.inspect(func() { n += d.shard.Queued() })
	}
	return n
}

func (r *Replicator) driverFor(name string) *shardDriver { return r.drivers[r.cfg.Shards.Of(name)] }

func (r *Replicator) notifySuperseded(epoch uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if epoch <= r.newest {
		return
	}
	r.newest = epoch
	select {
	case <-r.superseded:
	default:
	}
	r.superseded <- epoch
}

// warnInterval limits how often a flapping arbiter is logged.
const warnInterval = time.Minute

// logReachability logs when the arbiter becomes unreachable or recovers.
func (r *Replicator) logReachability(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := r.cfg.Clock.Now()
	if r.ctx.Err() != nil {
		return
	}

	down := err != nil && !errors.Is(err, arbiter.ErrConflict) && !errors.Is(err, arbiter.ErrTooLarge)
	switch {
	case down && r.load.responsive(Load{}, now): // it only rejects some requests
	case down == r.down, down && r.lastWarning != 0 && now.Before(r.lastWarning.Add(warnInterval)):
	case down:
		r.down = true
		r.lastWarning = now
		r.cfg.Log.Warn("arbiter is unreachable; cannot serve leases in fallback mode", "err", err)
	default:
		r.down = false
		r.cfg.Log.Info("arbiter is reachable again")
	}
}
