package fallback

import (
	"encoding/binary"
	"math"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/leases/table"
)

const (
	// maxQueue limits the pending ops per shard.
	MaxQueue = 16384
	// maxBatch limits the ops per write.
	maxBatch = 1024
	// batchDelay is how long an op on an idle shard waits for others to share its write.
	gather = 2 * time.Millisecond
	// Other nodes write the shard too, so it is polled while it has waiters or leases.
	pollWaited = 2 * time.Second
	pollHeld   = 5 * time.Second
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

	regime EpochConfig
	passed uint32 // later epoch found in the register; 0 if none
	fresh  uint64 // last action started before the end of the grace period was known

	// Cached state of the register.
	usable    bool // version can be the base of a CAS
	lost      bool // the outcome of the last write is unknown
	version   arbiter.Version
	newest    arbiter.Version // highest version seen
	found     table.Shard
	bad       error         // if not nil, found is invalid
	confirmed uint64        // last action that confirmed version
	began     clock.Instant // when that action started

	view  table.Shard // found, moved to the current epoch
	known map[string]sighting
	due   clock.Instant // earliest expiry of a lease in view

	queue    []*ask
	reads    []read
	interest bool
	flight   *flight // nil if idle
	begun    uint64  // number of actions started

	gathering bool
	gathered  clock.Instant // when the current batch stops waiting for more ops
	started   bool          // lastRead is set
	looked    clock.Instant // when version was last confirmed
	rest      clock.Instant // no action starts before this time
	conflicts int           // consecutive
	failures  int           // consecutive
}

// request is a queued or in-flight op.
type ask struct {
	op    table.Op
	done  func(table.Result, error)
	after uint64 // only actions with a higher number can complete it

	// Outcome of the latest try.
	result  table.Result
	err     error
	changes bool
}

func (a *ask) answer() { a.done(a.result, a.err) }

func (a *ask) refuse(err error) { a.done(table.Result{}, err) }

type read struct {
	done  func(error)
	after uint64
}

// pendingAction is a Load or Swap in flight.
type flight struct {
	number uint64
	epoch  uint32

	// Set only for a Swap.
	from  arbiter.Version
	nonce arbiter.Nonce
	asks  []*ask
	table *table.Table // as written
}

// NewShard returns the Shard with the given index. nonce supplies random write IDs and jitter.
func NewShard(index uint32, shards leases.Shards, set rules.Set, nonce func() arbiter.Nonce) *Shard {
	return &Shard{index: index, shards: shards, rules: set, nonce: nonce, due: never}
}

// Serve sets the epoch to serve. The zero EpochConfig stops serving, and other earlier epochs are
// ignored. A change of epoch clears the cache and fails queued requests with leases.ErrUnavailable.
func (s *Shard) Serve(r EpochConfig) {
	switch {
	case r.Epoch == s.regime.Epoch:
		if r.Fresh && !s.regime.Fresh {
			s.fresh = s.begun
		}
		r.Fresh = r.Fresh || s.regime.Fresh
		s.regime = r
		return
	case r.Epoch != 0 && r.Epoch < s.regime.Epoch:
		return
	}
	old := s.regime.Epoch
	s.regime, s.fresh = r, s.begun
	if s.passed <= r.Epoch {
		s.passed = 0
	}
	s.forget()
	s.refuseAll(s.over(old))
}

// epochEndedError returns the error for a request that was queued in epoch old.
func (s *Shard) over(old uint32) error {
	if s.regime.Epoch == 0 {
		return errNotServed
	}
	return &SupersededError{Shard: s.index, Epoch: old, Found: s.regime.Epoch}
}

var errNotServed = &leases.UnavailableError{Reason: "this node is not serving in fallback mode"}

// Superseded returns the register's epoch if it is later than the one being served, or 0.
func (s *Shard) Superseded() uint32 { return s.passed }

func (s *Shard) forget() {
	s.usable, s.lost, s.started = false, false, false
	s.view, s.known, s.due = table.Shard{}, nil, never
	s.rest, s.conflicts, s.failures = 0, 0, 0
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
func (s *Shard) Ask(op table.Op, done func(table.Result, error)) {
	a := &ask{op: op, done: done, after: s.begun}
	if err := s.closed(); err != nil {
		a.refuse(err)
		return
	}
	if s.Queued() >= MaxQueue {
		a.refuse(&leases.ExhaustedError{Resource: "queued ops per shard", Limit: MaxQueue})
		return
	}
	s.queue = append(s.queue, a)
}

// Read calls done when an action started after this call has refreshed the cache or has failed.
func (s *Shard) Read(done func(error)) {
	if err := s.closed(); err != nil {
		done(err)
		return
	}
	s.reads = append(s.reads, read{done, s.begun})
}

// checkServing returns an error if the shard does not accept requests.
func (s *Shard) closed() error {
	switch {
	case s.regime.Epoch == 0:
		return errNotServed
	case s.passed != 0:
		return s.superseded()
	}
	return nil
}

func (s *Shard) superseded() error {
	return &SupersededError{Shard: s.index, Epoch: s.regime.Epoch, Found: s.passed}
}

func (s *Shard) underWay() int {
	if s.flight == nil {
		return 0
	}
	return len(s.flight.asks)
}

// Interest sets whether any client is waiting for a name in the shard, which speeds up polling.
func (s *Shard) Interest(waits bool) { s.interest = waits }

// Unreadable returns the error from decoding the register, or nil.
func (s *Shard) Unreadable() error { return s.bad }

// Queued returns the number of queued and in-flight ops.
func (s *Shard) Queued() int { return len(s.queue) + s.underWay() }

// Find returns the cached lease for name, or nil.
func (s *Shard) Find(name string) *leases.Lease { return s.known[name].lease }

// Leases returns the cached leases, sorted by name. The caller must not modify the slice.
func (s *Shard) Leases() []*leases.Lease { return s.view.Leases }

// rejectAll fails all reads and all ops that are not in flight.
func (s *Shard) refuseAll(err error) {
	queue, reads := s.queue, s.reads
	s.queue, s.reads = nil, nil
	for _, a := range queue {
		a.refuse(err)
	}
	for _, r := range reads {
		r.done(err)
	}
}

// jitter maps nonce to a duration in [0, d).
func random(nonce arbiter.Nonce, d time.Duration) time.Duration {
	return time.Duration(float64(d) * float64(binary.BigEndian.Uint32(nonce[:4])) / (1 << 32))
}
