package drill

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// runner holds the cluster, the clients and the recorded data for one run of a drill. Unless noted
// otherwise, its methods must be called from the scenario's goroutine.
type runner struct {
	cfg     Config
	clock   clock.Clock // the real clock, used for all records
	links   *links.Network
	env     Environment
	times   timings
	history *history.Recorder
	store   *fencedStore
	events  *eventLog
	sampler *sampler

	members     []*member
	stores      []replicated.Replica // of a local cluster, with the drill's prefix
	sites       [2]string
	pinned      bool          // the drill may have left the cluster pinned in fallback mode
	stableAt    clock.Instant // from then on, no cut so far counts toward an unstable quorum
	clients     []*drillClient
	clientNames []string       // kept after the clients are closed
	workers     []*drillClient // subset of clients
	probe       *probe
	longJob     *hold         // held for the whole drill
	job         *scheduledJob // nil unless the scenario has one

	startedAt  clock.Instant // start of the measurement of time without grants
	endedAt    clock.Instant // end of the measurement; 0 while the drill runs
	longJobErr error         // why the long job lost its lease, or nil
	running    sync.WaitGroup
	runningCtx context.Context    // of the goroutines in running
	stop       context.CancelFunc // ends runningCtx
}

func newRunner(cfg Config, local timings, progress func(Event)) *runner {
	r := &runner{
		cfg: cfg, clock: cfg.Clock, links: links.New(), history: history.NewRecorder(cfg.Clock),
		store: newFencedStore(cfg.Clock), events: newEventLog(cfg.Clock, progress),
	}
	if cfg.Staging == nil {
		r.times = local
		r.planLocal()
	}
	return r
}

// Timeouts for starting and stopping the cluster and its clients.
const (
	startTimeout = 30 * time.Second
	stopTimeout  = 10 * time.Second
)

// start starts or connects to the cluster, starts the clients and waits for the first grant.
func (r *runner) start(ctx context.Context, sc scenario) error {
	open := r.bootstrap
	if r.cfg.Staging != nil {
		open = r.connect
	}
	if err := open(ctx); err != nil {
		return err
	}
	if reason := r.env.SkipReason(sc.Name); reason != "" {
		return errs.Errorf(leases.ErrInvalid, "this cluster does not support drill %s: %s", sc.Name, reason)
	}

	r.sampler = newSampler(r, r.members)
	running, stop := context.WithCancel(ctx)
	r.runningCtx = running
	r.stop = stop
	r.running.Go(func() { r.sampler.run(running) })
	if err := r.waitFor(ctx, startTimeout, "a leader with all nodes as voters", view.healthy); err != nil {
		return err
	}
	return r.startClients(ctx, running)
}

// startClients starts the long job, the workers and the probe.
func (r *runner) startClients(ctx, running context.Context) error {
	holder, err := r.newClient("long-job")
	if err != nil {
		return err
	}

	acquireCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	r.longJob, err = holder.acquire(acquireCtx, r.leaseName("nightly"), client.WithTTL(r.times.ttl))
	if err != nil {
		return err
	}

	r.running.Go(func() { r.longJob.watch(running) })
	for i := range workerCount {
		w, err := r.newClient(fmt.Sprintf("w%d", i+1))
		if err != nil {
			return err
		}
		r.workers = append(r.workers, w)
		rng := r.cfg.newRand(uint64(i + 1))
		r.running.Go(func() { w.work(running, rng) })
	}

	probeClient, err := r.newClient(probeName)
	if err != nil {
		return err
	}

	r.probe = &probe{drillClient: probeClient}
	r.running.Go(func() { r.probe.run(running) })
	if err := r.waitForGrant(ctx, startTimeout); err != nil {
		return err
	}

	r.startedAt = r.clock.Now()
	return nil
}

func (r *runner) addresses() (all []string) {
	for _, m := range r.members {
		all = append(all, m.address())
	}
	return all
}

// leaseName makes a name unique in a staging cluster, which has other users. In a delegation drill
// it adds the domain.
func (r *runner) leaseName(name string) string {
	if r.times.domainTTL > 0 {
		return domain + "/" + name
	}
	if r.env.staging {
		return auth.DrillPrefix + name + "." + r.cfg.name
	}
	return name
}

// currentView returns the sampler's newest view.
func (r *runner) currentView() view {
	v, _ := r.sampler.latest()
	return v
}

// waitFor blocks until a view of the nodes satisfies cond, the timeout passes or ctx ends.
func (r *runner) waitFor(ctx context.Context, timeout time.Duration, what string, cond func(view) bool) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer clock.AfterFunc(r.clock, r.clock.Now().Add(timeout), func() { cancel(errTimeout) }).Stop()
	for {
		v, more := r.sampler.latest()
		if v != nil && cond(v) {
			return nil
		}
		select {
		case <-more:
		case <-ctx.Done():
			if cause := context.Cause(ctx); cause != errTimeout {
				return cause
			}
			return fmt.Errorf("timed out after %v waiting for %s (%v)", timeout, what, v)
		}
	}
}

var errTimeout = errors.New("timed out")

// waitForGrant waits until a probe request that starts after this call is granted.
func (r *runner) waitForGrant(ctx context.Context, timeout time.Duration) error {
	since := r.clock.Now()
	return r.waitFor(ctx, timeout, "a new grant", func(view) bool {
		return since.Before(clock.Instant(r.probe.granted.Load()))
	})
}

// sleep waits for d or until ctx ends. It is safe for concurrent use.
func (r *runner) sleep(ctx context.Context, d time.Duration) {
	_ = clock.Wait(ctx, r.clock, r.clock.Now().Add(d)) // callers check ctx
}

// run runs the scenario and then stops the clients. It returns an error if the scenario did not
// finish.
func (r *runner) run(ctx context.Context, sc scenario) error {
	s := &script{runner: r, ctx: ctx}
	s.phase(noInterruption, "baseline")
	s.wait(baselineTime)
	sc.run(s)
	s.wait(baselineTime)
	s.awaitGrant()
	r.endedAt, r.longJobErr = r.events.end(), r.longJob.Err()
	r.stopClients()
	return s.err
}

// baselineTime is how long the workload runs before the first fault and after the last.
const baselineTime = 1500 * time.Millisecond

// stopClients heals all faults, so that the clients can release their leases, and closes them.
func (r *runner) stopClients() {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	_ = r.heal(ctx) // faults on an unreachable node expire
	for _, m := range r.members {
		r.setRate(m.name, 1)
	}

	for _, c := range r.clients {
		c.clock.Resume()
	}
	if r.stop != nil {
		r.stop()
	}

	r.running.Wait()
	if r.job != nil {
		r.job.close()
	}

	var wg sync.WaitGroup
	for _, c := range r.clients {
		wg.Go(func() { _ = c.close(ctx) }) // unreleased leases expire
	}

	wg.Wait()
	r.clients = nil
}

// coolDown prepares a staging cluster for the next drill. If a leader lost its quorum in both, the cluster would
// otherwise take the two faults for a flapping link.
func (r *runner) coolDown(ctx context.Context) {
	if !r.env.staging {
		return
	}

	_ = r.leaveFallback(ctx) // only a failed drill ends there, and the next one reports it if it stays

	wait := r.stableAt.Sub(r.clock.Now())
	if wait <= 0 {
		return
	}

	r.events.record(NoteEvent, "waiting %.0fs, so that the next fault does not count as a repetition", wait.Seconds())
	r.sleep(ctx, wait)
}

// close releases all resources, even after a failed start. It fails a staging cluster back to Raft
// if the drill left it in fallback mode. The error names the data that it could not remove.
func (r *runner) close() error {
	r.stopClients()
	if r.pinned && r.env.staging {
		_ = r.handOver(context.Background(), node.ModeRaft) // a failure shows in coordd status
	}

	_ = r.forEach(r.names(), func(m *member) error {
		m.close()
		return nil
	})

	r.links.Close()
	if r.job != nil && r.env.staging {
		return r.job.removeErr
	}
	return r.eraseStores()
}
