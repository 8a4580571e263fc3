package drill

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/links"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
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
	sites       [2]string
	pinned      bool // the drill may have left the cluster pinned in fallback mode
	clients     []*drillClient
	clientNames []string       // kept after the clients are closed
	workers     []*drillClient // subset of clients
	probe       *probe
	longJob     *longJob

	startedAt  clock.Instant // start of the measurement of time without grants
	endedAt    clock.Instant // end of the measurement; 0 while the drill runs
	longJobErr error         // why the long job lost its lease, or nil
	running    sync.WaitGroup
	stop       context.CancelFunc // stops the goroutines in running
}

func newRunner(cfg Config, ttl time.Duration, progress func(Event)) *runner {
	s := &runner{
		cfg: cfg, clock: cfg.Clock, links: links.New(), history: history.NewRecorder(cfg.Clock),
		store: newFencedStore(cfg.Clock), events: newEventLog(cfg.Clock, progress),
	}
	if cfg.Staging == nil {
		s.env, s.times, s.sites = localEnvironment(), localTimings(ttl), localSites
		s.members = s.localMembers()
	}
	return s
}

// Timeouts for starting and stopping the cluster and its clients.
const (
	startTimeout = 30 * time.Second
	stopTimeout  = 10 * time.Second
)

// start starts or connects to the cluster, starts the clients and waits for the first grant.
func (s *runner) start(ctx context.Context, sc scenario) error {
	open := s.bootstrap
	if s.cfg.Staging != nil {
		open = s.connect
	}
	if err := open(ctx); err != nil {
		return err
	}
	if reason := s.env.SkipReason(sc.Name); reason != "" {
		return &leases.InvalidError{Field: "drill", Value: sc.Name, Want: "a drill that this cluster supports: " + reason}
	}
	s.sampler = newSampler(s, s.members)
	running, stop := context.WithCancel(ctx)
	s.stop = stop
	s.running.Go(func() { s.sampler.run(running) })
	if err := s.waitFor(ctx, startTimeout, "a leader with all nodes as voters", view.healthy); err != nil {
		return err
	}
	return s.startClients(ctx, running)
}

// startClients starts the long job, the workers and the probe.
func (s *runner) startClients(ctx, running context.Context) error {
	holder, err := s.newClient("long-job")
	if err != nil {
		return err
	}
	acquireCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	h, err := holder.acquire(acquireCtx, s.leaseName("nightly"), client.WithTTL(s.times.longJob))
	if err != nil {
		return err
	}
	s.longJob = &longJob{holder, h}
	s.running.Go(func() { s.longJob.watch(running) })
	for i := range workerCount {
		w, err := s.newClient(fmt.Sprintf("w%d", i+1))
		if err != nil {
			return err
		}
		s.workers = append(s.workers, w)
		rng := s.cfg.newRand(uint64(i + 1))
		s.running.Go(func() { w.work(running, rng) })
	}
	probeClient, err := s.newClient(probeName)
	if err != nil {
		return err
	}
	s.probe = &probe{drillClient: probeClient}
	s.running.Go(func() { s.probe.run(running) })
	if err := s.waitForGrant(ctx, startTimeout); err != nil {
		return err
	}
	s.startedAt = s.clock.Now()
	return nil
}

func (s *runner) addresses() (all []string) {
	for _, m := range s.members {
		all = append(all, m.address())
	}
	return all
}

// leaseName adds a unique suffix in a staging cluster, which has other users.
func (s *runner) leaseName(name string) string {
	if s.env.staging {
		return name + "." + s.cfg.Cluster
	}
	return name
}

// waitFor blocks until a view of the nodes satisfies cond, the timeout passes or ctx ends.
func (s *runner) waitFor(ctx context.Context, timeout time.Duration, what string, cond func(view) bool) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer clock.AfterFunc(s.clock, s.clock.Now().Add(timeout), func() { cancel(errTimeout) }).Stop()
	for {
		v, more := s.sampler.latest()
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
func (s *runner) waitForGrant(ctx context.Context, timeout time.Duration) error {
	since := s.clock.Now()
	return s.waitFor(ctx, timeout, "a new grant", func(view) bool {
		return since.Before(clock.Instant(s.probe.granted.Load()))
	})
}

// sleep waits for d or until ctx ends. It is safe for concurrent use.
func (s *runner) sleep(ctx context.Context, d time.Duration) {
	_ = clock.Wait(ctx, s.clock, s.clock.Now().Add(d)) // callers check ctx
}

// run runs the scenario and then stops the clients. It returns an error if the scenario did not
// finish.
func (s *runner) run(ctx context.Context, sc scenario) error {
	s.events.phase(noInterruption, "baseline")
	s.sleep(ctx, baselineTime)
	err := sc.run(ctx, s)
	if err == nil {
		s.sleep(ctx, baselineTime)
		err = s.waitForGrant(ctx, s.times.recoveryTimeout())
	}
	s.endedAt, s.longJobErr = s.events.end(), s.longJob.lease.Err()
	s.stopClients()
	return err
}

// baselineTime is how long the workload runs before the first fault and after the last.
const baselineTime = 1500 * time.Millisecond

// stopClients heals all faults, so that the clients can release their leases, and closes them.
func (s *runner) stopClients() {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	_ = s.heal(ctx) // faults on an unreachable node expire
	for _, m := range s.members {
		s.setRate(m.name, 1)
	}
	for _, a := range s.clients {
		a.clock.resume()
	}
	if s.stop != nil {
		s.stop()
	}
	s.running.Wait()
	var wg sync.WaitGroup
	for _, a := range s.clients {
		wg.Go(func() { _ = a.close(ctx) }) // unreleased leases expire
	}
	wg.Wait()
	s.clients = nil
}

// close releases all resources, even after a failed start. It fails a staging cluster back to Raft
// if the drill left it in fallback mode.
func (s *runner) close() {
	s.stopClients()
	if s.pinned && s.env.staging {
		_ = s.handOver(context.Background(), authority.Raft) // a failure shows in coordd status
	}
	_ = s.forEach(s.names(), func(m *member) error {
		m.close()
		return nil
	})
	s.links.Close()
}
