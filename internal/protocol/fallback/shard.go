package fallback

import (
	"encoding/binary"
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
	// maxRetryPeriod limits the retries of a renewal, because its client may be gone.
	maxRetryPeriod = 5 * time.Second
	// batchDelay is how long an op on an idle shard waits for others to share its write.
	batchDelay = 2 * time.Millisecond
	// Other nodes write the shard too, so it is polled while it has waiters or leases.
	pollWithWaiters = 2 * time.Second
	pollWithLeases  = 5 * time.Second
	// minPollWithWaiters is the first interval while clients wait for a new lease. See waiterPoll.
	minPollWithWaiters = 20 * time.Millisecond
)

// never is the wake time of a machine that needs no timer.
const never = clock.Instant(math.MaxInt64)

// Shard serves one shard on one node. Other nodes may serve it at the same time. It is a
// deterministic state machine: after calling any other method, the driver calls Next and performs
// the returned action. It is not safe for concurrent use.
//
// Responses are linearizable (N5). An op completes when the CAS that contains it succeeds, or, if
// it changes nothing, when a read started after its arrival confirms the cached version. A
// successful CAS counts as such a read.
type Shard struct {
	index  uint32
	shards leases.Shards
	rules  rules.Set
	nonce  func() arbiter.Nonce

	cfg             EpochConfig
	supersededBy    uint32 // later epoch found in the register; 0 if none
	lastGraceAction uint64 // last action started before the end of the grace period was known

	// Cached state of the register.
	usable      bool // version can be the base of a CAS
	lost        bool // the outcome of the last write is unknown
	version     arbiter.Version
	newest      arbiter.Version // highest version seen
	found       table.Shard
	decodeErr   error         // if not nil, found is invalid
	confirmed   uint64        // last action that confirmed version
	confirmedAt clock.Instant // when that action started

	view       table.Shard // found, moved to the current epoch
	known      map[string]observation
	nextExpiry clock.Instant   // earliest expiry of a lease in view
	reclaimed  map[string]bool // names that this node has restored; a client could release them and start again

	queue      []*request
	ahead      map[string]bool       // the names with a pending op from queueAhead
	aheadOf    map[*quotas.Quota]int // their number
	reads      []read
	delayReads bool // reads may wait for the next write
	responsive bool
	inflight   *pendingAction // nil if idle
	actions    uint64         // number of actions started

	awaited      map[string]bool // names that clients wait for
	awaitedGrant clock.Instant   // the latest observation.remoteGrant of a lease that had waiters, or 0

	batching   bool
	batchUntil clock.Instant // when the current batch stops waiting for more ops
	started    bool          // servedFrom and lastRead are set
	servedFrom clock.Instant // when this node started to serve the epoch
	lastRead   clock.Instant // when version was last confirmed
	retryAt    clock.Instant // no action starts before this time
	conflicts  int           // consecutive
	failures   int           // consecutive

	wroteAt        clock.Instant // end of this node's last successful write
	roundTrip      time.Duration // duration of that write
	burstFrom      clock.Instant // end of its first write since it last paused
	contendedUntil clock.Instant // see contentionWindow
}

// request is a queued or in-flight op.
type request struct {
	op    table.Op
	done  func(table.Result, error)
	after uint64 // only actions with a higher number can complete it

	failedAt clock.Instant // of the first try that failed, or 0
	unknown  bool          // an earlier try may have taken effect

	// Outcome of the latest try.
	result  table.Result
	err     error
	changes bool
}

func (req *request) respond() { req.done(req.result, req.err) }

func (req *request) reject(err error) {
	if req.unknown {
		err = errs.Errorf(leases.ErrUnknownOutcome, "%v: %v", leases.ErrUnknownOutcome, err)
	}
	req.done(table.Result{}, err)
}

type read struct {
	done  func(error)
	after uint64
}

// pendingAction is a Load or Swap in flight.
type pendingAction struct {
	number uint64
	epoch  uint32

	// Set only for a Swap.
	from     arbiter.Version
	nonce    arbiter.Nonce
	requests []*request
	table    *table.Table // as written
}

// NewShard returns the Shard with the given index. nonce supplies random write IDs and jitter.
func NewShard(index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce) *Shard {
	return &Shard{
		index: index, shards: shards, rules: set, nonce: nonce, nextExpiry: never,
		ahead: map[string]bool{}, aheadOf: map[*quotas.Quota]int{}, reclaimed: map[string]bool{},
		awaited: map[string]bool{},
	}
}

// Serve sets the epoch to serve. The zero EpochConfig stops serving, and other earlier epochs are
// ignored. A change of epoch clears the cache and fails queued requests with leases.ErrUnavailable.
func (s *Shard) Serve(r EpochConfig) {
	switch {
	case r.Epoch == s.cfg.Epoch:
		if r.GraceDone && !s.cfg.GraceDone {
			s.lastGraceAction = s.actions
		}
		r.GraceDone = r.GraceDone || s.cfg.GraceDone
		s.cfg = r
		return
	case r.Epoch != 0 && r.Epoch < s.cfg.Epoch:
		return
	}

	old := s.cfg.Epoch
	s.cfg = r
	s.lastGraceAction = s.actions
	if s.supersededBy <= r.Epoch {
		s.supersededBy = 0
	}

	s.clearCache()
	s.rejectAll(s.epochEndedError(old))
}

// epochEndedError returns the error for a request that was queued in epoch old.
func (s *Shard) epochEndedError(old uint32) error {
	if s.cfg.Epoch == 0 {
		return errNotServed
	}
	return &SupersededError{Shard: s.index, Epoch: old, Found: s.cfg.Epoch}
}

var errNotServed = &leases.UnavailableError{Reason: "this node is not serving in fallback mode"}

// Superseded returns the register's epoch if it is later than the one being served, or 0.
func (s *Shard) Superseded() uint32 { return s.supersededBy }

func (s *Shard) clearCache() {
	s.usable = false
	s.lost = false
	s.started = false
	s.view = table.Shard{}
	s.known = nil
	s.nextExpiry = never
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
	req := &request{op: op, done: done, after: s.actions}
	if err := s.checkServing(); err != nil {
		req.reject(err)
		return
	}
	if s.Queued() >= maxBatch && s.queueAhead(req) {
		return
	}
	if s.Queued() >= maxQueue {
		req.reject(&leases.ExhaustedError{Resource: "queued ops per shard", Limit: maxQueue})
		return
	}

	s.queue = append(s.queue, req)
}

// Read calls done when an action started after this call has refreshed the cache or has failed.
func (s *Shard) Read(done func(error)) {
	if err := s.checkServing(); err != nil {
		done(err)
		return
	}
	s.reads = append(s.reads, read{done, s.actions})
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

func (s *Shard) inflightOps() int {
	if s.inflight == nil {
		return 0
	}
	return len(s.inflight.requests)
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

// SetResponsive sets whether the arbiter has recently responded to this node, perhaps for another shard.
// Renewals and reclaims are then retried after a failure.
func (s *Shard) SetResponsive(responsive bool) { s.responsive = responsive }

// Unreadable returns the error from decoding the register, or nil.
func (s *Shard) Unreadable() error { return s.decodeErr }

// Queued returns the number of queued and in-flight ops.
func (s *Shard) Queued() int { return len(s.queue) + s.inflightOps() }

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

// jitter maps nonce to a duration in [0, d).
func jitter(nonce arbiter.Nonce, d time.Duration) time.Duration {
	return time.Duration(float64(d) * float64(binary.BigEndian.Uint32(nonce[:4])) / (1 << 32))
}
