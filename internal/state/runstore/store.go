// Package runstore keeps run records in the arbiter. It implements section 10 of
// docs/design/protocol.md.
package runstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/vclock/checkpoints"
)

const (
	// requestTimeout allows for the ten calls in a row of a first start. A client waits longer for one member.
	requestTimeout = 10 * time.Second
	callTimeout    = 4 * time.Second // for one or two calls
	listTimeout    = 30 * time.Second
	listWorkers    = 32
	maxLists       = 2 // of runs, and as many of jobs
)

// Leases is the cluster's lease service.
type Leases interface {
	// Get is linearizable.
	Get(ctx context.Context, name string) (leases.State, error)
	VerifyProof(leases.Ref, leases.Proof) error
}

// Config configures a Store. NameFlag, Rule, Quota, Floors and AwaitFloors are optional.
type Config struct {
	// Arbiter returns the registers, or the reason why there are none.
	Arbiter   func() (arbiter.Store, error)
	Cluster   string // the cluster's name in the arbiter
	NameFlag  string // ends a suggested command, to select that cluster
	Leases    Leases
	Retention time.Duration
	// LostIn returns the epoch of the last recovery that may have lost records, or 0. It must read the
	// arbiter, and fail if that is lost and not yet recovered.
	LostIn func(context.Context) (uint32, error)
	Now    func() time.Time // for schedules, retention and display
	// Floors returns the floors since the last recovery that the member knows of.
	Floors func() floors.Scope
	// AwaitFloors returns once those include the floors of the other members.
	AwaitFloors func(context.Context) error
	// Rule identifies the policy rule of a request's caller.
	Rule func(context.Context) string
	// Quota returns the quota of a request's caller for a lease, or nil.
	Quota func(ctx context.Context, lease string) *leases.Quota
}

// Store implements runs.Backend.
type Store struct {
	cfg    Config
	shards [jobShards]shardWriter
	seen   [jobShards]atomic.Pointer[[]string] // the scheduled jobs as of the last read or write
	rules  rules.Set

	// A list reads many registers at once, and holds them in memory.
	runLists, jobLists *arbiterqueue.Queue
}

var _ runs.Backend = (*Store)(nil)

// New returns a Store.
func New(cfg Config) *Store {
	if cfg.Floors == nil {
		cfg.Floors = func() floors.Scope { return floors.Scope{} }
	}
	if cfg.AwaitFloors == nil {
		cfg.AwaitFloors = func(context.Context) error { return nil }
	}
	if cfg.Rule == nil {
		cfg.Rule = func(context.Context) string { return "" }
	}
	slots := func() int { return maxLists }
	return &Store{cfg: cfg, runLists: arbiterqueue.NewQueue(slots), jobLists: arbiterqueue.NewQueue(slots)}
}

// beginRequest returns the context for a request that reads and writes a few registers in a row.
func beginRequest(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(arbiterqueue.WithRequest(ctx), requestTimeout)
}

// enterList waits for a place in q. It leaves half of ctx's time for the reads, or under overload every list would
// time out halfway. After nil, the caller must call q.Leave.
func (s *Store) enterList(ctx context.Context, q *arbiterqueue.Queue, rank arbiterqueue.Rank) error {
	end, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, time.Until(end)/2)
	defer cancel()
	if !q.Enter(ctx, s.cfg.Rule(ctx), rank) {
		return errs.Errorf(leases.ErrUnavailable, "limit of %d reached: lists in progress; try again", maxLists)
	}
	return nil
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
func (s *Store) Start(ctx context.Context, h runs.Holder, noRetry bool) (_ runs.Run, started bool, _ error) {
	if err := s.verify(h); err != nil {
		return runs.Run{}, false, err
	}
	ctx, cancel := beginRequest(ctx)
	defer cancel()
	lease, err := s.state(ctx, h.Name) // O1
	switch {
	case err != nil:
		return runs.Run{}, false, err
	case !lease.HeldWith(h.Token):
		return runs.Run{}, false, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: lease.Token}
	case lease.Broken:
		return runs.Run{}, false, &leases.NotHeldError{Name: h.Name, Token: h.Token, Reason: leases.ReasonBroken}
	}
	var marked bool            // see listStart
	var repairs sync.WaitGroup // they run beside the writes, because slow stores leave a start little time
	defer repairs.Wait()
	r, err := s.update(ctx, h.Name, h.Key, func(old runs.Run) (runs.Run, error) {
		started = old.Outcome == runs.Started && old.Token == h.Token // this request is a retry
		switch {
		case started:
			return old, s.recheckRollback(ctx, h)
		case old.Outcome == runs.Completed:
			return old, nil
		case s.rules.On(rules.StartFence) && old.Token > h.Token: // O2
			return old, &leases.NotHeldError{Name: h.Name, Token: h.Token, Next: old.Token}
		case old.Attempt > 0 && noRetry:
			return old, nil
		}
		recovered, err := s.checkLoss(ctx, h.Key) // after the read, which may have come from a new table
		if err != nil {
			return old, err
		}
		j, mark, err := s.loadJob(ctx, h.Name)
		if err == nil {
			err = s.checkRollback(ctx, h, mark)
		}
		if err != nil {
			return old, err
		}
		if done, err := s.admit(ctx, h, &j, noRetry); err != nil || done.Attempt > 0 {
			return done, err
		}
		if err := s.checkLostTime(ctx, h, old, mark.jobMark, recovered); err != nil {
			return old, err
		}
		repairs.Go(func() { s.repairEarlier(ctx, h, &j, mark.jobMark) })
		started, marked = true, mark.exists()
		next := runs.Run{
			Key: h.Key, Outcome: runs.Started, Token: h.Token, Owner: shorten(lease.Owner), Attempt: old.Attempt + 1,
			Previous: ended(old).Outcome, StartedAt: s.now(),
		}
		if c := mark.cleared(h.Key); c.Token == uint64(h.Token) { // this holder may still repeat an earlier result
			next.Attempt = max(next.Attempt, c.Attempt+1)
		}
		return next, nil
	})
	if !started {
		r = ended(r)
	}
	if err == nil && started {
		if err := s.listStart(ctx, h.Name, r, marked); err != nil {
			return r, false, unknownOutcome("the start is recorded, but the list of jobs is not updated yet", err)
		}
	} else if err == nil {
		// A skipped start repairs an entry that is out of date, but need not wait for that.
		ctx, cancel := context.WithTimeout(ctx, repairTimeout)
		defer cancel()
		_ = s.listStart(ctx, h.Name, r, r.Outcome != runs.Interrupted) // an attempt with a result was listed
	}
	return r, started && err == nil, err
}

// listStart adds a recorded start to the list, because a start under another key finds it only there (O7).
// Unless the job is known to be marked, it marks it first (O8).
func (s *Store) listStart(ctx context.Context, lease string, r runs.Run, marked bool) (err error) {
	var first bool // the job has never run
	if !marked {
		if first, err = s.markStarted(ctx, lease); err != nil {
			return err
		}
	}
	return s.summarize(ctx, lease, r, func(j *job, r runs.Run) {
		j.Whole = j.Whole || first && len(j.Recent) == 0
		j.add(r)
	})
}

// ended returns r as it is once its holder has lost the lease.
func ended(r runs.Run) runs.Run {
	if r.Outcome == runs.Started {
		r.Outcome = runs.Interrupted
	}
	return r
}

func (s *Store) now() time.Time { return time.UnixMilli(s.cfg.Now().UnixMilli()).UTC() }

// outcomeOf validates the result of an attempt.
func outcomeOf(attempt uint32, result runs.Result) (runs.Outcome, error) {
	switch n := len(result.Checkpoint); {
	case attempt == 0:
		return "", leases.Invalidf("attempt", 0, "the number that the start returned")
	case result.Failed:
		return runs.Failed, nil
	case result.ExitCode != 0 && result.ExitCode != runs.ExitUnsaved:
		return "", leases.Invalidf("exit_code", result.ExitCode, "0 or %d, unless the attempt failed", runs.ExitUnsaved)
	case n > checkpoints.MaxName:
		return "", leases.Invalidf("checkpoint", n, "at most %d bytes", checkpoints.MaxName)
	}
	return runs.Completed, nil
}

// Finish implements runs.Backend.
func (s *Store) Finish(ctx context.Context, h runs.Holder, attempt uint32, result runs.Result) (runs.Run, error) {
	if err := s.verify(h); err != nil {
		return runs.Run{}, err
	}
	outcome, err := outcomeOf(attempt, result)
	if err != nil {
		return runs.Run{}, err
	}
	ctx, cancel := beginRequest(ctx)
	defer cancel()
	r, err := s.update(ctx, h.Name, h.Key, func(r runs.Run) (_ runs.Run, err error) {
		if !result.Failed && precedes(r, h, attempt) && s.rules.On(rules.FinishAfterLoss) {
			if r, err = s.lostStart(ctx, h, attempt, r); err != nil {
				return r, err
			}
		}
		switch {
		case r.Attempt == 0:
			return r, fmt.Errorf("%w: key %q was cleared or never started",
				&leases.NotHeldError{Name: h.Name, Token: h.Token}, h.Key)
		case s.rules.On(rules.FinishFence) && (r.Token != h.Token || r.Attempt != attempt): // O3
			return r, fmt.Errorf("%w: key %q is at attempt %d, with token %v",
				&leases.NotHeldError{Name: h.Name, Token: h.Token}, h.Key, r.Attempt, r.Token)
		case r.Outcome == runs.Started:
			if r.Outcome, r.FinishedAt, r.ExitCode = outcome, s.now(), result.ExitCode; r.Unsaved() {
				r.Checkpoint = result.Checkpoint
			}
		case r.Outcome != outcome:
			return r, leases.Invalidf("outcome", string(outcome), "%s, which this attempt has already recorded",
				string(r.Outcome))
		case r.Unsaved() && result.ExitCode == 0: // the later time keeps a delayed summary from undoing this
			r.ExitCode, r.Checkpoint, r.FinishedAt = 0, "", r.FinishedAt.Add(time.Millisecond)
		}
		return r, nil
	})
	if errors.Is(err, runs.ErrRecordsLost) { // the holder must retry until that loss is accepted
		return r, errs.Errorf(leases.ErrUnavailable, "%v", err)
	}
	if err != nil {
		return r, err
	}
	// The caller retries for a while, because the list could otherwise report the job as overdue.
	patient := s.now().Sub(r.FinishedAt).Abs() < listPatience
	if !patient { // respond before the caller's try ends, or it would retry forever
		ctx, cancel = context.WithTimeout(ctx, callTimeout)
		defer cancel()
	}
	if err := s.summarize(ctx, h.Name, r, (*job).add); patient && errors.Is(err, leases.ErrUnavailable) {
		return r, unknownOutcome("the result is recorded, but the list of jobs is not updated yet", err)
	}
	return r, nil
}

// List implements runs.Backend.
func (s *Store) List(ctx context.Context, req runs.ListRequest) (page runs.Page, err error) {
	if err := req.Validate(); err != nil {
		return page, err
	}
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	if page.Runs, err = s.loadRuns(ctx, req); err != nil {
		return runs.Page{}, err
	}
	page.Runs = slices.DeleteFunc(page.Runs, func(r runs.Run) bool { return req.After != "" && cursor(r) >= req.After })
	slices.SortFunc(page.Runs, func(a, b runs.Run) int {
		return cmp.Or(b.StartedAt.Compare(a.StartedAt), strings.Compare(b.Key, a.Key))
	})
	if len(page.Runs) > req.Limit {
		page.Runs, page.Next = slices.Clone(page.Runs[:req.Limit]), cursor(page.Runs[req.Limit-1])
	}
	s.markInterrupted(ctx, req.Lease, page.Runs)
	return page, nil
}

// markInterrupted corrects the started runs that have lost their lease. It reads the latest ones again, because
// they may have ended normally since the list read them.
func (s *Store) markInterrupted(ctx context.Context, lease string, all []runs.Run) {
	var started []*runs.Run
	for i := range all {
		if all[i].Outcome == runs.Started {
			started = append(started, &all[i])
		}
	}
	if len(started) == 0 {
		return
	}
	slices.SortFunc(started, func(a, b *runs.Run) int { return cmp.Compare(b.Token, a.Token) })
	short, cancel := context.WithTimeout(ctx, time.Second) // the records are useful without a serving node
	defer cancel()
	state, err := s.state(short, lease)
	if err != nil {
		return
	}
	ctx, cancel = context.WithTimeout(ctx, callTimeout)
	defer cancel()
	_ = forEach(ctx, len(started), func(ctx context.Context, i int) error {
		r := *started[i]
		if state.HeldWith(r.Token) {
			return nil
		}
		var err error
		if i < runs.MaxRecent {
			r, err = s.reload(ctx, lease, r)
		}
		if err == nil {
			*started[i] = ended(r)
		}
		return nil
	})
}

// reload returns the record of r's attempt, or r if that is gone or cannot be read.
func (s *Store) reload(ctx context.Context, lease string, r runs.Run) (runs.Run, error) {
	b, err := s.load(ctx, lease, bucketOf(r.Key))
	if recorded := b.get(r.Key); recorded.Token == r.Token {
		r = recorded
	}
	return r, err
}

// loadRuns returns the runs that req selects, in any order and from all pages.
func (s *Store) loadRuns(ctx context.Context, req runs.ListRequest) (found []runs.Run, err error) {
	if req.Key != "" {
		return s.loadKey(ctx, req)
	}
	if err := s.enterList(ctx, s.runLists, arbiterqueue.Normal); err != nil {
		return nil, err
	}
	found, damage, err := s.loadAll(ctx, req.Lease)
	s.runLists.Leave()
	if err := cmp.Or(damage, err); err != nil {
		return nil, err
	}
	return s.addMissed(ctx, req, found)
}

// loadKey is loadRuns for a request with a key.
func (s *Store) loadKey(ctx context.Context, req runs.ListRequest) (found []runs.Run, err error) {
	var own runs.Run
	if req.Key != runs.NoKey || !req.Recent {
		b, err := s.load(ctx, req.Lease, bucketOf(req.Key))
		if own = b.get(req.Key); err != nil {
			return nil, err
		}
	}
	if req.Recent {
		found, err = s.loadRecent(ctx, req, own.Outcome != runs.Completed)
	}
	found = slices.DeleteFunc(found, func(r runs.Run) bool { return r.Key == req.Key })
	if own.Attempt > 0 {
		found = append(found, own)
	}
	return found, err
}

// cursor returns a string that sorts as r does.
func cursor(r runs.Run) string { return fmt.Sprintf("%015d/%s", r.StartedAt.UnixMilli(), r.Key) }

// loadAll reads all of a job's records. It skips damaged buckets, and returns the error of one as damage. The caller
// must have a place in runLists.
func (s *Store) loadAll(ctx context.Context, lease string) (all []runs.Run, damage, err error) {
	var found [buckets][]record
	var damaged [buckets]error
	err = forEach(ctx, buckets, func(ctx context.Context, i int) error {
		b, err := s.load(ctx, lease, i)
		if b.damaged {
			damaged[i] = err
			return nil
		}
		found[i] = b.Records
		return err
	})
	for _, r := range slices.Concat(found[:]...) {
		all = append(all, r.run())
	}
	return all, cmp.Or(damaged[:]...), err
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
