// Package runstore keeps the records that let a job run once per key. It implements section 10 of
// docs/design/protocol.md, which has the rules O1 to O10.
//
// A job is a lease name. A key names one piece of its work, such as a scheduled time. The holder of
// the lease starts an attempt at a key, does the work, and records the result. The key's record
// describes its latest attempt.
//
// Everything is stored in the arbiter, as registers: small values that can be read, and replaced by
// compare-and-swap. No write spans two registers, so one register decides each fact:
//
//   - A bucket has the records of some of a job's keys. It alone says whether a key has run.
//   - A job's register has its schedule, pauses, sites and triggers.
//   - The list of jobs is a cache of both, for display.
package runstore

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
)

const (
	// requestTimeout allows for the consecutive arbiter calls of a job's first start. A client waits
	// longer than this for one member.
	requestTimeout = 10 * time.Second

	// callTimeout allows for one or two consecutive calls.
	callTimeout = 4 * time.Second

	// listTimeout limits a listing of a job's runs, and the retries of a write to the list of jobs.
	listTimeout = 30 * time.Second

	// listWorkers limits the concurrent calls of one request.
	listWorkers = 32

	// maxLists limits the listings of runs that are in progress, and separately those of jobs.
	maxLists = 2
)

// Leases is the cluster's lease service.
type Leases interface {
	// Get is linearizable.
	Get(ctx context.Context, name string) (leases.State, error)
	// VerifyProof fails unless the proof shows that the cluster has granted the token.
	VerifyProof(leases.Ref, leases.Proof) error
}

// Config configures a Store. Rule, Quota, Sites and Rules are optional.
type Config struct {
	// Arbiter returns the registers, or the reason why there are none.
	Arbiter func() (arbiter.Store, error)
	Leases  Leases
	// Break refuses further renewals of a lease.
	Break func(context.Context, leases.Ref) error
	// Retention is how long a record is kept after its last change.
	Retention time.Duration
	// Recovery returns the last recovery. It must fail while the root register is known to be lost.
	Recovery func(context.Context) (Recovery, error)
	// Now returns the time of day, for schedules, retention and display.
	Now func() time.Time
	// Rule identifies the access policy's rule for a request's caller.
	Rule func(context.Context) string
	// Quota returns the quota of a request's caller for a lease, or nil.
	Quota func(ctx context.Context, lease string) *quotas.Quota
	// Sites returns the site of each member, whether or not it is reachable.
	Sites func() []string
	// Rules lets a test turn off a safety rule.
	Rules rules.Set
}

// Store implements runs.Backend. It is safe for concurrent use.
//
// Each member has a Store, and any of them may serve any job. A request reads registers, decides,
// and replaces one by compare-and-swap. If another member has written it meanwhile, the request
// starts over. Stores therefore need no coordination with each other.
//
// That alone would overload the arbiter, because many jobs are due at once and every scheduler sends
// heartbeats. The fields below batch, cache and limit those calls. None of them decides whether a
// key has run, so a restart may lose them all.
type Store struct {
	cfg Config
	ctx context.Context // ends the writes that outlast their requests

	// For each shard of the list of jobs: the changes that wait for a write, and the scheduled jobs
	// as of this member's last read or write, which are nil before the first.
	queues        [jobShards]shardQueue
	scheduledJobs [jobShards]atomic.Pointer[[]string]

	// These admit listings, each of which reads many registers at once and holds them in memory.
	runLists *arbiterqueue.Queue
	jobLists *arbiterqueue.Queue

	heartbeats    heartbeatQueue
	triggerCounts triggerCountCache
}

var _ runs.Backend = (*Store)(nil)

// New returns a Store. Its writes to the list of jobs may outlast their requests, and end with ctx.
func New(ctx context.Context, cfg Config) *Store {
	if cfg.Quota == nil {
		cfg.Quota = func(context.Context, string) *quotas.Quota { return nil }
	}
	if cfg.Rule == nil {
		cfg.Rule = func(context.Context) string { return "" }
	}

	slots := func() int { return maxLists }
	return &Store{
		cfg:      cfg,
		ctx:      ctx,
		runLists: arbiterqueue.NewQueue(slots),
		jobLists: arbiterqueue.NewQueue(slots),
	}
}

// now returns the time of day with the precision of a stored time, so that a response shows the
// same time as a later read.
func (s *Store) now() time.Time { return time.UnixMilli(s.cfg.Now().UnixMilli()).UTC() }

// verifyProof checks that the cluster once granted h's token. The lease may have ended since.
func (s *Store) verifyProof(h runs.Holder) error {
	if err := h.Validate(); err != nil {
		return err
	}
	if _, err := s.cfg.Arbiter(); err != nil {
		return err
	}

	return s.cfg.Leases.VerifyProof(h.Ref, h.Proof)
}

// leaseState reads a lease. Unless the request is invalid, a failure becomes leases.ErrUnavailable:
// the caller's request has had no effect yet, so the client may safely repeat it.
func (s *Store) leaseState(ctx context.Context, name string) (leases.State, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	state, err := s.cfg.Leases.Get(ctx, name)
	if err != nil && !errors.Is(err, leases.ErrInvalid) {
		return state, errs.Errorf(leases.ErrUnavailable, "cannot find the holder of lease %q: %v", name, err)
	}
	return state, err
}

// beginRequest returns the context for a request that reads and writes a few registers in a row.
func beginRequest(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(arbiterqueue.WithRequest(ctx), requestTimeout)
}

// firstHalf returns a context with half of the time until ctx's deadline, which must be set.
func firstHalf(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, _ := ctx.Deadline()
	return context.WithTimeout(ctx, time.Until(deadline)/2)
}

// forEach calls f concurrently with each index below n. The first error cancels the other calls.
func forEach(ctx context.Context, n int, f func(context.Context, int) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(listWorkers)

	for i := range n {
		group.Go(func() error { return f(ctx, i) })
	}
	return group.Wait()
}

// head returns at most the first n elements of s.
func head[T any](s []T, n int) []T { return s[:min(len(s), n)] }
