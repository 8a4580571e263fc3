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

const (
	// maxListWait limits how long a list waits for its turn. It leaves most of a client's request
	// timeout, in which another member may admit the list sooner.
	maxListWait = 500 * time.Millisecond

	// resumePeriod covers the first renewals after a takeover from Raft, which has used up much of
	// their leases' time. Later ones have more time.
	resumePeriod = 8 * time.Second

	// warnInterval limits how often a flapping arbiter is logged.
	warnInterval = time.Minute
)

var errClosed = &leases.UnavailableError{Reason: "this node is shutting down"}

// Callback receives the result of an op (see Shard.Propose). It is called once, from a Replicator
// goroutine with no locks held. It must not block, because that delays the whole shard.
type Callback func(table.Result, error)

// Replicator stores a node's lease operations (ops) in the arbiter while the cluster is in fallback
// mode, as the Raft log does otherwise. Every member has one, and all of them serve all names. It is
// safe for concurrent use.
//
// The lease table is split by name into shards, each in one register of the arbiter. In the simple
// design, a Replicator is just one shardDriver per shard, and passes each call to the right one. But
// the shards share one arbiter, and leases end if it is overloaded. So the drivers also share a
// monitor of its load, rate limits, and a limit on the requests in flight. Renewals may go through
// another member (see route.go).
//
// Each driver caches its shard. Find, FindPrefix and Len use only that cache, which lacks what other
// nodes have written since the last read. Confirm, ConfirmAll and Check read the arbiter.
//
// Idle shards use no goroutine. Close waits for all goroutines that the Replicator has started.
type Replicator struct {
	cfg     Config
	drivers []*shardDriver // by shard index

	ctx     context.Context // parent of all store requests; Close cancels it
	cancel  context.CancelFunc
	running sync.WaitGroup // all goroutines

	superseded chan uint32 // capacity 1; see Superseded

	// These protect the arbiter from overload.
	load         *loadMonitor
	flows        *flowLimiter
	renewalSlots chan struct{} // semaphore for the requests of shards with renewals; see slot.go
	otherSlots   chan struct{} // semaphore for all other requests

	mu          sync.Mutex    // guards the fields below; acquired after shardDriver.mu
	newestEpoch uint32        // highest epoch sent on superseded
	down        bool          // an outage was logged and has not ended
	lastWarning clock.Instant // when an outage was last logged; 0 if never
}

// New returns a Replicator. It rejects requests until Serve is called.
func New(cfg Config) *Replicator {
	cfg = cfg.withDefaults()
	ctx, cancel := context.WithCancel(context.Background())
	load := newLoadMonitor()

	r := &Replicator{
		cfg:          cfg,
		ctx:          ctx,
		cancel:       cancel,
		superseded:   make(chan uint32, 1),
		load:         load,
		flows:        newFlowLimiter(cfg.Shards.Count, load, cfg.Clock.Now(), cfg.Log),
		renewalSlots: make(chan struct{}, renewalSlots),
		otherSlots:   make(chan struct{}, otherSlots),
	}
	for index := range cfg.Shards.Count {
		r.drivers = append(r.drivers, newShardDriver(r, index))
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

	// With the lock, spawn cannot start a goroutine that the wait would miss.
	r.mu.Lock()
	r.cancel()
	r.mu.Unlock()

	r.running.Wait()
}

// spawn runs f in a goroutine that Close waits for. After Close, it returns false instead.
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

// Serve makes every shard serve an epoch, which is one period in fallback mode (see Shard.Serve).
// The zero EpochConfig stops serving.
func (r *Replicator) Serve(cfg EpochConfig) {
	for _, d := range r.drivers {
		d.update(func() { d.shard.Serve(cfg) })
	}
}

// Superseded returns a channel that receives any epoch found in a shard that is later than the one
// being served. The receiver should reread the root register, which says what the cluster does in
// that epoch. Only the highest epoch is buffered.
func (r *Replicator) Superseded() <-chan uint32 { return r.superseded }

// Propose queues op without blocking. If it returns an error, it does not call done. The error matches
// ErrOverloaded for an acquire, leases.ErrGrace for a renewal, or leases.ErrUnavailable after Close or
// if the op's policy rule has filled its part of the queue.
func (r *Replicator) Propose(op table.Op, done Callback) error {
	const mayPause = false
	return r.propose(op, mayPause, done)
}

// propose implements Propose. mayPause is whether the client waits long enough for a renewal to be
// delayed while the arbiter is congested (see canPause).
func (r *Replicator) propose(op table.Op, mayPause bool, done Callback) error {
	d := r.driverFor(op.Name)
	opRule := ruleOf(r.cfg.NameQuota(op.Name))

	var err error
	open := d.update(func() { err = d.propose(op, opRule, mayPause, done) })
	if !open {
		return errClosed
	}

	// Even a rejected renewal shows that there are leases to protect.
	if extends(op) {
		r.load.recordRenewal(r.cfg.Clock.Now())

		// If the shard is waiting to send a request, it may now take one of the renewalSlots.
		select {
		case d.renewalQueued <- struct{}{}:
		default:
		}
	}
	return err
}

// QuotaUse returns how long the work of clients must wait for a congested arbiter.
func (r *Replicator) QuotaUse() []quotas.Use { return r.flows.use(r.cfg.Clock.Now()) }

// AwaitBackground waits until a read and a write that no client depends on may start, or until ctx
// is done. It is for callers that use the arbiter directly.
func (r *Replicator) AwaitBackground(ctx context.Context) error {
	background := flow{kind: flowBackground}
	r.flows.reserve(background, r.cfg.Clock.Now()) // for the read
	writeAt := r.flows.reserve(background, r.cfg.Clock.Now())
	return clock.Wait(ctx, r.cfg.Clock, writeAt)
}

// Find returns the cached lease for name, or nil. The result may be stale.
func (r *Replicator) Find(name string) *leases.Lease {
	d := r.driverFor(name)

	var lease *leases.Lease
	d.inspect(func() { lease = d.shard.Find(name) })
	return lease
}

// FindPrefix returns the cached leases whose names start with prefix, in no particular order. The
// result may be stale.
func (r *Replicator) FindPrefix(prefix string) []*leases.Lease {
	var found []*leases.Lease
	for _, d := range r.drivers {
		d.inspect(func() {
			for _, lease := range d.shard.Leases() {
				if strings.HasPrefix(lease.Name, prefix) {
					found = append(found, lease)
				}
			}
		})
	}
	return found
}

// HasUnrenewed reports whether any shard may hold a lease with a TTL of at most maxTTL that was
// copied from Raft, and has been neither renewed nor expired since (see Shard.HasUnrenewed).
func (r *Replicator) HasUnrenewed(maxTTL time.Duration) bool {
	for _, d := range r.drivers {
		var found bool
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

// readFlow returns the flow, the unit of rate limiting, that a read by ctx's caller counts against.
// If the caller has no quota, that of the name applies, because a member may be reading on behalf
// of a client that can acquire it.
func (r *Replicator) readFlow(ctx context.Context, name string) flow {
	quota := cmp.Or(r.cfg.CallerQuota(ctx), r.cfg.NameQuota(name))
	return flow{ruleOf(quota), flowRead}
}

// ConfirmAll returns all leases, sorted by name. The read is linearizable within each shard, but is
// not a snapshot across shards. Errors match leases.ErrUnavailable.
func (r *Replicator) ConfirmAll(ctx context.Context) ([]*leases.Lease, error) {
	list := flow{ruleOf(r.cfg.CallerQuota(ctx)), flowList}
	if err := r.awaitList(ctx, list.rule); err != nil {
		return nil, err
	}

	byShard := make([][]*leases.Lease, len(r.drivers))
	err := forEach(ctx, len(r.drivers), maxConcurrentShards, func(ctx context.Context, i int) error {
		var err error
		byShard[i], err = linearizableRead(ctx, r.drivers[i], list, (*Shard).Leases)
		return err
	})
	if err != nil {
		return nil, err
	}

	return sortedByName(byShard), nil
}

// awaitList returns nil once the clients of a policy rule may read all shards.
func (r *Replicator) awaitList(ctx context.Context, caller rule) error {
	deadline := r.cfg.Clock.Now().Add(maxListWait)
	for {
		now := r.cfg.Clock.Now()
		admitAt := r.flows.admitList(caller, now)
		if admitAt == now { // admitted
			return nil
		}

		if deadline.Before(admitAt) {
			return listsLimited()
		}
		if err := clock.Wait(ctx, r.cfg.Clock, admitAt); err != nil {
			return listsLimited()
		}
	}
}

func listsLimited() error {
	return &leases.UnavailableError{Reason: "the arbiter is overloaded, so this node limits lists of leases"}
}

// TrackWaiter sets whether any client waits for name. A shard with waiters is polled more often.
func (r *Replicator) TrackWaiter(name string, waiting bool) {
	d := r.driverFor(name)
	d.update(func() {
		// The polls count against the name's policy rule, which may have changed since the last call.
		if old, ok := d.waiters[name]; ok {
			delete(d.waiters, name)
			d.waitingRules[old]--
			if d.waitingRules[old] == 0 {
				delete(d.waitingRules, old)
			}
		}
		if waiting {
			current := ruleOf(r.cfg.NameQuota(name))
			d.waiters[name] = current
			d.waitingRules[current]++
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
func (r *Replicator) Len() int {
	total := 0
	for _, d := range r.drivers {
		d.inspect(func() { total += len(d.shard.Leases()) })
	}
	return total
}

// Queued returns the number of queued and in-flight ops in all shards.
func (r *Replicator) Queued() int {
	total := 0
	for _, d := range r.drivers {
		d.inspect(func() { total += d.shard.Queued() })
	}
	return total
}

// driverFor returns the driver of the shard that holds name.
func (r *Replicator) driverFor(name string) *shardDriver { return r.drivers[r.cfg.Shards.Of(name)] }

// delaysRenewals reports whether held leases need all of the arbiter's capacity.
func (r *Replicator) delaysRenewals(now clock.Instant) bool {
	if r.load.overloaded(now) {
		return true
	}

	// Varying latency alone can look like strain or congestion. So those count only just after a
	// takeover, while the holders have little time left.
	age := now.Sub(r.flows.created) // of the Replicator, which is created when fallback mode starts
	if age >= resumePeriod {
		return false
	}
	return r.load.strained(now) || r.load.congested(now)
}

// notifySuperseded sends epoch to the receiver of Superseded, unless that has been done before.
func (r *Replicator) notifySuperseded(epoch uint32) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if epoch <= r.newestEpoch {
		return
	}
	r.newestEpoch = epoch

	// Replace any epoch that has not been received. All senders hold mu, so the send cannot block.
	select {
	case <-r.superseded:
	default:
	}
	r.superseded <- epoch
}

// logReachability takes the result of a request, and logs when the arbiter becomes unreachable or
// recovers.
func (r *Replicator) logReachability(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	now := r.cfg.Clock.Now()
	if r.ctx.Err() != nil {
		return // Close has canceled the request
	}

	reached := err == nil || errors.Is(err, arbiter.ErrConflict) || errors.Is(err, arbiter.ErrTooLarge)
	if reached {
		if r.down {
			r.down = false
			r.cfg.Log.Info("arbiter is reachable again")
		}
		return
	}

	if r.load.responsive(Load{}, now) {
		return // the arbiter only rejects some requests
	}

	warnedRecently := r.lastWarning != 0 && now.Before(r.lastWarning.Add(warnInterval))
	if r.down || warnedRecently {
		return
	}

	r.down = true
	r.lastWarning = now
	r.cfg.Log.Warn("arbiter is unreachable; cannot serve leases in fallback mode", "err", err)
}
