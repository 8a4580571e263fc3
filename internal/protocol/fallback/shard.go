package fallback

import (
	"math"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// maxQueue limits the pending ops per shard.
	maxQueue = 16384
	// maxBatch limits the ops per write.
	maxBatch = 1024
)

// never is the wake time of a machine that needs no timer.
const never = clock.Instant(math.MaxInt64)

var errNotServed = &leases.UnavailableError{Reason: "this node is not serving in fallback mode"}

// Shard serves one shard of the lease table on one node. The shard is stored in one register of the
// arbiter, and other nodes may serve it at the same time.
//
// The simple design would read the register for each op, apply the op, and write the result by
// compare-and-swap (CAS). But the arbiter is distant and serves few requests per second. So a Shard
// caches the register, queues the ops and writes many at once. If the cache was stale, the CAS fails
// and returns the current content, and the ops are applied again. No node tells another about its
// writes, so a Shard also polls the register.
//
// A Shard serves one epoch at a time. Every change of mode between Raft and the arbiter starts a
// new one. An epoch may begin with a grace period, in which nothing is granted, so that holders can
// put the leases that Raft granted into the shard. The op for that is a reclaim.
//
// A Shard is a deterministic state machine without I/O. After calling any other method, its driver
// calls Next, performs the returned action (a read or a CAS), and reports the result to Loaded or
// Swapped. It is not safe for concurrent use.
//
// It keeps these invariants:
//
//   - At most one action is in flight. Actions are numbered from 1, and each request records the
//     latest number at its arrival. A higher number thus means that an action started later.
//   - Responses are linearizable (N5). An op completes when the CAS that contains it succeeds. If it
//     changes nothing, it can also complete when a read that started after its arrival confirms the
//     cached version. A successful CAS counts as such a read.
//   - The cache holds only what the register has held, moved to the current epoch. Ops are applied
//     to a copy.
//   - A shard that is found in a later epoch is not served.
type Shard struct {
	index  uint32
	shards leases.Shards
	rules  rules.Set            // lets tests turn off a safety rule
	nonce  func() arbiter.Nonce // the only source of randomness

	cfg          EpochConfig
	supersededBy uint32 // later epoch found in the register; 0 if none

	// lastGraceAction is the last action that started before this node knew that the grace period
	// had ended. Until it knows, this is the last action before the epoch. See confirmedTooEarly.
	lastGraceAction uint64

	// The cached state of the register.
	cacheValid   bool            // version can be the base of a CAS; otherwise a read comes first
	writeUnknown bool            // the outcome of the last write is unknown, so a read is due
	version      arbiter.Version // the version in the cache
	newest       arbiter.Version // highest version seen in any epoch; a lower one is a rollback
	decodeErr    error           // why version cannot be decoded, or nil; view is then outdated
	confirmedBy  uint64          // last action that showed the register to be at version
	confirmedAt  clock.Instant   // when that action started
	lastRead     clock.Instant   // when it ended; the next poll counts from here

	// The leases in the cache (see view.go).
	view       table.Shard            // the register's content, moved to the current epoch
	known      map[string]observation // the leases in view by name; nil until the epoch's first read
	nextExpiry clock.Instant          // earliest expiry of a lease in view, or never

	// reclaimed holds the names that a write by this node has restored. Only the first reclaim of a
	// name bypasses the rate limits, because a client could release and reclaim it without end.
	reclaimed map[string]bool

	// The requests, and the action that serves them.
	queue    []*request            // ops that are not in flight, in the order of application
	reads    []read                // callers of Read
	ahead    map[string]bool       // the names with a pending op that queueAhead put first
	aheadOf  map[*quotas.Quota]int // the number of those names for each quota
	inflight *pendingAction        // nil if idle
	actions  uint64                // number of actions started

	// Hints from the driver.
	delayReads bool            // reads may wait for the next write instead of starting an action
	responsive bool            // see SetResponsive
	awaited    map[string]bool // names that clients wait for

	// awaitedGrant is when this node first saw the newest lease that another node granted and that
	// had waiters here, or 0 if there was none. Polls are faster while it is recent (see
	// waiterPoll).
	awaitedGrant clock.Instant

	// When the next action may start (see step.go).
	started    bool          // the driver has asked for an action in this epoch
	servedFrom clock.Instant // when it first did; valid if started
	batching   bool          // the queued ops have begun their batch delay
	batchUntil clock.Instant // when that delay ends; valid if batching
	retryAt    clock.Instant // no action starts before this time
	conflicts  int           // writes in a row that lost to another node's
	failures   int           // actions in a row that failed for another reason

	// The pacing of writes (see pace.go).
	wroteAt        clock.Instant // end of this node's last successful write
	roundTrip      time.Duration // duration of that write
	burstFrom      clock.Instant // end of its first write since it last paused
	contendedUntil clock.Instant // until then, another node counts as a writer of the shard
}

// request is a queued or in-flight op.
type request struct {
	op           table.Op
	done         func(table.Result, error)
	arrivedAfter uint64 // the latest action at its arrival; only later ones can complete it

	failedAt clock.Instant // when a try first failed; 0 if none has
	unknown  bool          // an earlier try may have taken effect

	// The outcome of the latest try, which is tentative until an action confirms it.
	result  table.Result
	err     error
	changes bool // the op changed the table
}

// arrivedBefore reports whether req arrived before the action with the given number started. Only
// such an action is sure to see every write that completed before req arrived.
func (req *request) arrivedBefore(action uint64) bool { return req.arrivedAfter < action }

// respond completes req with the outcome of its latest try.
func (req *request) respond() { req.done(req.result, req.err) }

// reject fails req. If an earlier try may have taken effect, the error says that the outcome is
// unknown, because err would imply that nothing has changed.
func (req *request) reject(err error) {
	if req.unknown {
		err = errs.Errorf(leases.ErrUnknownOutcome, "%v: %v", leases.ErrUnknownOutcome, err)
	}
	req.done(table.Result{}, err)
}

// read is a caller of Read that waits for the cache to be refreshed.
type read struct {
	done         func(error)
	arrivedAfter uint64 // as in request
}

// pendingAction is a Load or Swap in flight.
type pendingAction struct {
	number uint64
	epoch  uint32 // the epoch that was served when it started

	// Set only for a Swap.
	from     arbiter.Version // the version that it replaces
	nonce    arbiter.Nonce   // identifies this write in the register
	requests []*request      // the ops that it contains
	table    *table.Table    // the shard as written
}

// NewShard returns the Shard with the given index. nonce supplies random write IDs and jitter.
func NewShard(index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce) *Shard {
	return &Shard{
		index:      index,
		shards:     shards,
		rules:      set,
		nonce:      nonce,
		nextExpiry: never,
		reclaimed:  map[string]bool{},
		ahead:      map[string]bool{},
		aheadOf:    map[*quotas.Quota]int{},
		awaited:    map[string]bool{},
	}
}

// Serve sets the epoch to serve. The zero EpochConfig stops serving, and other earlier epochs are
// ignored. A change of epoch clears the cache and fails queued requests with leases.ErrUnavailable.
func (s *Shard) Serve(cfg EpochConfig) {
	if cfg.Epoch == s.cfg.Epoch {
		s.updateEpoch(cfg)
		return
	}
	if cfg.Epoch != 0 && cfg.Epoch < s.cfg.Epoch {
		return
	}

	oldEpoch := s.cfg.Epoch
	s.cfg = cfg
	s.lastGraceAction = s.actions
	if s.supersededBy <= cfg.Epoch { // this node has caught up with the register
		s.supersededBy = 0
	}

	s.clearCache()
	s.rejectAll(s.epochEndedError(oldEpoch))
}

// updateEpoch takes new settings for the current epoch.
func (s *Shard) updateEpoch(cfg EpochConfig) {
	if s.cfg.GraceDone {
		cfg.GraceDone = true // the grace period never resumes within an epoch
	} else if cfg.GraceDone {
		s.lastGraceAction = s.actions
	}
	s.cfg = cfg
}

// epochEndedError returns the error for a request that was queued in oldEpoch.
func (s *Shard) epochEndedError(oldEpoch uint32) error {
	if s.cfg.Epoch == 0 {
		return errNotServed
	}
	return &SupersededError{Shard: s.index, Epoch: oldEpoch, Found: s.cfg.Epoch}
}

// Superseded returns the register's epoch if it is later than the one being served, or 0.
func (s *Shard) Superseded() uint32 { return s.supersededBy }

// clearCache forgets the leases and the backoff of an epoch that has ended.
func (s *Shard) clearCache() {
	s.cacheValid = false
	s.writeUnknown = false
	s.view = table.Shard{}
	s.known = nil
	s.nextExpiry = never

	s.started = false
	s.retryAt = 0
	s.conflicts = 0
	s.failures = 0
}

// Propose queues op. done is called once, during this or a later method call. Ops in one write
// complete in order. op.Epoch is ignored except in a reclaim. Callers must not propose expiries.
//
// During the grace period, an op on a missing lease gets a *leases.GraceError because the holder
// may still reclaim it. An acquire should then wait. A renew or break needs a reclaim first. A
// release, withdraw or transfer is complete. A reclaim for an earlier epoch gets the same error and
// should be retried with the current epoch.
//
// Other errors match leases.ErrUnavailable, leases.ErrUnknownOutcome, leases.ErrExhausted or, for a
// TTL above the ceiling, leases.ErrInvalid.
func (s *Shard) Propose(op table.Op, done func(table.Result, error)) {
	req := &request{op: op, done: done, arrivedAfter: s.actions}
	if err := s.checkServing(); err != nil {
		req.reject(err)
		return
	}

	// If the queue needs more than one write, a renewal may go first, so that its lease does not
	// expire while it waits.
	switch {
	case s.Queued() >= maxBatch && s.mayQueueAhead(op):
		s.queueAhead(req)
	case s.Queued() >= maxQueue:
		req.reject(&leases.ExhaustedError{Resource: "queued ops per shard", Limit: maxQueue})
	default:
		s.queue = append(s.queue, req)
	}
}

// Read calls done when an action started after this call has refreshed the cache or has failed.
func (s *Shard) Read(done func(error)) {
	if err := s.checkServing(); err != nil {
		done(err)
		return
	}

	s.reads = append(s.reads, read{done: done, arrivedAfter: s.actions})
}

// checkServing returns an error if the shard does not accept requests.
func (s *Shard) checkServing() error {
	switch {
	case s.cfg.Epoch == 0:
		return errNotServed
	case s.supersededBy != 0:
		return s.supersededError()
	}
	return nil
}

func (s *Shard) supersededError() error {
	return &SupersededError{Shard: s.index, Epoch: s.cfg.Epoch, Found: s.supersededBy}
}

// SetHasWaiters sets whether any client waits for name, which speeds up polling.
func (s *Shard) SetHasWaiters(name string, waiting bool) {
	if !waiting {
		delete(s.awaited, name)
		return
	}

	s.awaited[name] = true
	s.noteAwaitedGrant(name)
}

// SetResponsive sets whether the arbiter has recently responded to this node, perhaps for another
// shard. Renewals and reclaims are then retried after a failure.
func (s *Shard) SetResponsive(responsive bool) { s.responsive = responsive }

// Unreadable returns the error from decoding the register, or nil.
func (s *Shard) Unreadable() error { return s.decodeErr }

// Queued returns the number of queued and in-flight ops.
func (s *Shard) Queued() int {
	if s.inflight == nil {
		return len(s.queue)
	}
	return len(s.queue) + len(s.inflight.requests)
}

// Find returns the cached lease for name, or nil.
func (s *Shard) Find(name string) *leases.Lease { return s.known[name].lease }

// Leases returns the cached leases, sorted by name. The caller must not modify the slice.
func (s *Shard) Leases() []*leases.Lease { return s.view.Leases }

// rejectAll fails all reads and all ops that are not in flight.
func (s *Shard) rejectAll(err error) {
	queue := s.queue
	reads := s.reads
	s.queue = nil
	s.reads = nil

	for _, req := range queue {
		req.reject(err)
	}
	for _, r := range reads {
		r.done(err)
	}
}
