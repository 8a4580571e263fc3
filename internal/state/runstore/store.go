// Package runstore keeps run records in the arbiter. It implements section 10 of
// docs/design/protocol.md.
//
// Each fact has one register. A bucket has the latest attempt of its keys, and alone decides whether one has run. A
// job's register has its schedule, pauses, sites and triggers. The list of jobs is a cache of both, for display.
package runstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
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
	"github.com/coordd/coordd/tokens"
)

const (
	// requestTimeout allows for the calls in a row of a first start. A client waits longer for one member.
	requestTimeout = 10 * time.Second
	callTimeout    = 4 * time.Second // for one or two calls
	listTimeout    = 30 * time.Second
	listWorkers    = 32
	maxLists       = 2 // of runs, and as many of jobs

	// shortInterval is the time between runs up to which a job cannot afford to wait for the list at its start. That
	// takes four round trips if another member wrote it last.
	shortInterval = 2 * time.Second
)

// Leases is the cluster's lease service.
type Leases interface {
	// Get is linearizable.
	Get(ctx context.Context, name string) (leases.State, error)
	VerifyProof(leases.Ref, leases.Proof) error
}

// Config configures a Store. Rule, Quota, Sites and Rules are optional.
type Config struct {
	// Arbiter returns the registers, or the reason why there are none.
	Arbiter   func() (arbiter.Store, error)
	Leases    Leases
	Break     func(context.Context, leases.Ref) error // refuses further renewals of a lease
	Retention time.Duration
	// Recovery returns the last recovery. It must fail while the root register is known to be lost.
	Recovery func(context.Context) (Recovery, error)
	Now      func() time.Time // for schedules, retention and display
	// Rule identifies the policy rule of a request's caller.
	Rule func(context.Context) string
	// Quota returns the quota of a request's caller for a lease, or nil.
	Quota func(ctx context.Context, lease string) *quotas.Quota
	// Sites returns the site of each member, whether or not it is reachable.
	Sites func() []string
	Rules rules.Set
}

// Store implements runs.Backend.
type Store struct {
	cfg    Config
	ctx    context.Context
	queues [jobShards]shardQueue
	seen   [jobShards]atomic.Pointer[[]string] // the scheduled jobs as of the last read or write

	// A list reads many registers at once, and holds them in memory.
	runLists, jobLists *arbiterqueue.Queue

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
	return &Store{cfg: cfg, ctx: ctx, runLists: arbiterqueue.NewQueue(slots), jobLists: arbiterqueue.NewQueue(slots)}
}

// beginRequest returns the context for a request that reads and writes a few registers in a row.
func beginRequest(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(arbiterqueue.WithRequest(ctx), requestTimeout)
}

// firstHalf returns a context with half of the time until ctx's deadline.
func firstHalf(ctx context.Context) (context.Context, context.CancelFunc) {
	end, _ := ctx.Deadline()
	return context.WithTimeout(ctx, time.Until(end)/2)
}

func (s *Store) verify(h runs.Holder) error {
	if err := h.Validate(); err != nil {
		return err
	}
	if _, err := s.cfg.Arbiter(); err != nil {
		return err
	}
	return s.cfg.Leases.VerifyProof(h.Ref, h.Proof)
}

// state reads a lease. No failure is final, because the caller's request has had no effect.
func (s *Store) state(ctx context.Context, name string) (leases.State, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	state, err := s.cfg.Leases.Get(ctx, name)
	if err != nil && !errors.Is(err, leases.ErrInvalid) {
		err = errs.Errorf(leases.ErrUnavailable, "cannot find the holder of lease %q: %v", name, err)
	}
	return state, err
}

// Start implements runs.Backend.
func (s *Store) Start(ctx context.Context, h runs.Holder, o runs.StartOptions) (_ runs.Run, started bool, _ error) {
	if err := s.verify(h); err != nil {
		return runs.Run{}, false, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()

	owner, b, err := s.loadForHolder(ctx, h)
	if err != nil {
		return runs.Run{}, false, err
	}

	r, j, err := s.tryStart(ctx, h, b, owner, o)
	for errors.Is(err, arbiter.ErrConflict) {
		if b, err = s.load(ctx, h.Name, bucketOf(h.Key)); err == nil {
			r, j, err = s.tryStart(ctx, h, b, owner, o)
		}
	}
	if err != nil {
		return runs.Run{}, false, err
	}

	started = r.Outcome == runs.Started && r.Token == h.Token
	if !started {
		r = ended(r)
	}
	if o.Trigger != "" && r.GaveUp() { // only the next holder knows that an attempt without a result has ended
		if _, err := s.removeTrigger(ctx, h.Name, o.Trigger, h.Key); err != nil {
			return runs.Run{}, false, err
		}
	}
	if r.Attempt > 0 {
		s.listStart(ctx, listChange{lease: h.Name, job: j, run: r})
	}
	return r, started, nil
}

// listStart copies the result of a start into the list. It usually waits for that, so that a cancel finds the attempt.
func (s *Store) listStart(ctx context.Context, c listChange) {
	schedule := parse(c.job.expr())
	at := runs.ScheduledTime(c.run.Key)
	dueAgainSoon := schedule != nil && !at.IsZero() && schedule.Next(at).Sub(at) <= shortInterval
	if dueAgainSoon || c.run.Outcome == runs.Completed {
		s.queueListChange(ctx, c)
		return
	}

	_ = s.updateList(ctx, c)
}

// loadForHolder returns h's owner and the bucket of its key, if a linearizable read shows that h holds the lease (O1).
// The reads may overlap, because a token that holds the lease has held it since the request began.
func (s *Store) loadForHolder(ctx context.Context, h runs.Holder) (owner leases.Owner, b bucket, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var read errgroup.Group
	read.Go(func() (err error) {
		b, err = s.load(ctx, h.Name, bucketOf(h.Key))
		return err
	})

	owner, err := s.checkHolder(ctx, h)
	if err != nil {
		cancel()
	}

	err = cmp.Or(err, read.Wait())
	return owner, b, err
}

func (s *Store) checkHolder(ctx context.Context, h runs.Holder) (leases.Owner, error) {
	lease, err := s.state(ctx, h.Name)
	switch {
	case err != nil:
		return leases.Owner{}, err
	case !lease.HeldWith(h.Token):
		return leases.Owner{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: lease.Token}
	case lease.Broken:
		return leases.Owner{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: leases.ReasonBroken}
	}
	return lease.Owner, nil
}

// tryStart returns the key's record after a start, and the job if it was read. It may return arbiter.ErrConflict.
func (s *Store) tryStart(
	ctx context.Context, h runs.Holder, b bucket, by leases.Owner, o runs.StartOptions,
) (runs.Run, job, error) {
	old := b.get(h.Key)
	switch {
	case old.Outcome == runs.Completed && s.cfg.Rules.On(rules.SkipCompleted):
		return old, job{}, nil // a completed key never starts again (O2)
	case old.Outcome == runs.Evicted:
		return old, job{}, errEvicted(h.Name, h.Key)
	case old.Token > h.Token && s.cfg.Rules.On(rules.StartFence):
		return old, job{}, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: old.Token}
	}

	// These come after the record, because a pause is written before its result (O5).
	c, err := s.loadConditions(ctx, h.Name)
	if err != nil || old.Outcome == runs.Started && old.Token == h.Token { // this request is a retry
		return old, c.job, err
	}
	if r := s.excluded(c.job, h.Key, old, o.Trigger); r.Outcome != "" {
		return r, c.job, nil
	}
	if err := s.admit(c, h, old); err != nil {
		return old, c.job, err
	}

	next := s.nextAttempt(old, h, by, o)
	if exhausted(old, o) {
		if old.Last {
			return old, c.job, nil
		}
		next = old // it was started with a higher limit
		next.Last = true
	} else if unseenFailure(old, o) && s.cfg.Rules.On(rules.RetryWaits) {
		return old, c.job, nil
	}

	err = s.saveStart(ctx, &c.job, b, next)
	return next, c.job, err
}

// saveStart is save for a new attempt of the job j.
func (s *Store) saveStart(ctx context.Context, j *job, b bucket, r runs.Run) error {
	if !j.exists() { // a first schedule must know that the job has run
		if err := s.saveJob(ctx, j); err != nil {
			return err
		}
	}

	if at := runs.ScheduledTime(r.Key); !at.IsZero() && j.isFrequent(at) {
		b.evictTimes(at, r.Token, s.cfg.Rules)
	}

	return s.save(ctx, b, r)
}

// excluded returns the run to report if an operator has ruled out the start of a key with the record old. Otherwise
// it returns zero. trigger is the ID that the start names, or "".
func (s *Store) excluded(j job, key string, old runs.Run, trigger string) runs.Run {
	switch {
	case trigger != "" && !j.nextTriggerIs(trigger, key) && s.cfg.Rules.On(rules.TriggerQueued):
		// A start may name only the first trigger in the queue (O9).
		if old.Trigger == trigger && ended(old).GaveUp() {
			return old
		}
		return runs.Run{Key: key, Outcome: runs.Canceled}
	case trigger != "" && trigger != old.Trigger: // its first attempt overrides the cases below
	case old.Outcome == runs.Canceled && s.cfg.Rules.On(rules.CancelBlocks):
		return old // a canceled key does not start (O8)
	case old.Outcome == "" && s.cfg.Rules.On(rules.PauseSkips):
		return j.skipped(key) // a time in a manual pause does not start later either (O7)
	}
	return runs.Run{}
}

// admit returns why a key with the record old may not start, or nil.
func (s *Store) admit(c conditions, h runs.Holder, old runs.Run) error {
	switch {
	case c.pause.Reason != "" && s.cfg.Rules.On(rules.PauseBlocks):
		return c.pause.Err()
	case c.needsClear(h.Key, old):
		return errNeedsClear(h.Name, h.Key)
	case old.Outcome != "" || strings.HasPrefix(h.Key, runs.ManualPrefix):
		return nil
	}
	return c.job.checkKey(h.Name, h.Key, s.now())
}

// ended returns r as it is once its holder has lost the lease.
func ended(r runs.Run) runs.Run {
	if r.Outcome == runs.Started {
		r.Outcome = runs.Interrupted
	}
	return r
}

func (s *Store) now() time.Time { return time.UnixMilli(s.cfg.Now().UnixMilli()).UTC() }

// Finish implements runs.Backend.
func (s *Store) Finish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (r runs.Run, err error) {
	switch err := s.verify(h); {
	case err != nil:
		return r, err
	case attempt == 0:
		return r, leases.Invalidf("attempt", 0, "the number that the start returned")
	case result.ExitCode != 0 && !result.Failed:
		return r, leases.Invalidf("exit_code", result.ExitCode, "0, unless the attempt failed")
	case result.Abandoned && outcomeOf(result) != runs.Failed:
		return r, leases.Invalidf("abandoned", true, "false, unless the attempt failed and was not interrupted")
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	for err = arbiter.ErrConflict; errors.Is(err, arbiter.ErrConflict); {
		r, err = s.tryFinish(ctx, h, attempt, result)
	}
	if err != nil {
		return runs.Run{}, err
	}

	var explain sync.WaitGroup
	if !r.Outcome.Final() {
		explain.Go(func() {
			ctx, cancel := firstHalf(ctx)
			defer cancel()
			_ = s.saveFailure(ctx, h.Name, failureOf(r, result)) // it must not hold up the result
		})
	}

	_ = s.updateList(ctx, listChange{lease: h.Name, run: r})
	explain.Wait()
	return r, nil
}

// tryFinish returns the key's record with the result. It may return arbiter.ErrConflict.
func (s *Store) tryFinish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	b, err := s.load(ctx, h.Name, bucketOf(h.Key))
	r := b.get(h.Key)
	outcome := outcomeOf(result)
	notHeld := &leases.NotHeldError{Name: h.Name, Token: h.Token}
	switch {
	case err != nil:
		return r, err
	case r.Attempt == 0 || r.Outcome == runs.Cleared:
		return r, fmt.Errorf("%w: key %q was cleared, or has no record of a start", notHeld, h.Key)
	case (r.Token != h.Token || r.Attempt != attempt) && s.cfg.Rules.On(rules.FinishFence):
		// Only the latest attempt may record a result (O3).
		return r, fmt.Errorf("%w: key %q is at attempt %d, with token %v", notHeld, h.Key, r.Attempt, r.Token)
	case r.Outcome == outcome: // this request is a retry
		return r, nil
	case result.Interrupted && !result.Failed, result.Failed && r.Outcome == runs.Canceled:
		return r, nil // a canceled attempt may record a completion, but no failure (O8)
	case r.Outcome != runs.Started && r.Outcome != runs.Canceled:
		return r, leases.Invalidf("outcome", string(outcome), "%s, which this attempt has already recorded",
			string(r.Outcome))
	}
	if result.Pause != "" { // first, or a crash could let the next key start (O5)
		if _, err := s.changeAndList(ctx, h.Name, func(j *job) { j.setPause(result.Pause, s.now()) }); err != nil {
			return r, err
		}
	}

	r = s.withResult(r, result)
	return r, s.save(ctx, b, r)
}

// Clear implements runs.Backend.
func (s *Store) Clear(ctx context.Context, lease, key string) (old runs.Run, err error) {
	if err := cmp.Or(leases.ValidateName(lease), runs.ValidateKey(key)); err != nil {
		return old, err
	}

	ctx, cancel := beginRequest(ctx)
	defer cancel()
	var cleared runs.Run
	for err = arbiter.ErrConflict; errors.Is(err, arbiter.ErrConflict); {
		var b bucket
		if b, err = s.load(ctx, lease, bucketOf(key)); err == nil {
			old, err = s.checkClear(ctx, lease, key, b.get(key))
		}
		if err != nil {
			break
		}
		cleared = old // its token and number reject delayed starts and results (O6)
		cleared.Outcome, cleared.FinishedAt, cleared.ExitCode = runs.Cleared, s.now(), 0
		if old.Outcome == runs.Evicted {
			cleared.Token = tokens.Token(b.Evicted.Token)
		}
		if !s.cfg.Rules.On(rules.ClearFence) {
			cleared.Token = 0
			cleared.Attempt = 0
		}
		err = s.save(ctx, b, cleared)
	}
	if err == nil {
		_ = s.updateList(ctx, listChange{lease: lease, run: cleared, ifListed: true})
	}
	return old, err
}

// checkClear returns the run to clear for a key with the record r.
func (s *Store) checkClear(ctx context.Context, lease, key string, r runs.Run) (runs.Run, error) {
	switch r.Outcome {
	case "":
		if c, err := s.loadConditions(ctx, lease); err != nil || c.needsClear(key, r) || c.job.skipped(key).Key != "" {
			return runs.MissedRun(runs.ScheduledTime(key)), err
		}
		return r, errs.Errorf(leases.ErrInvalid,
			"no run of %q is recorded for key %q; coordd job runs shows the keys", lease, key)
	case runs.Started, runs.Canceled:
		if state, err := s.state(ctx, lease); err != nil || !state.HeldWith(r.Token) {
			return ended(r), err
		}
		return r, errs.Errorf(leases.ErrHeld, "%v: key %q is still running on %v; stop it first",
			leases.ErrHeld, key, r.Owner)
	}
	return r, nil
}

// forEach calls f concurrently with each index below n. The first error cancels the other calls.
func forEach(ctx context.Context, n int, f func(context.Context, int) error) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(listWorkers)
	for i := range n {
		g.Go(func() error { return f(ctx, i) })
	}
	return g.Wait()
}
