package nodetest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// ephemeralConfig starts one ephemeral member. Later hosts take the sites in turn.
func ephemeralConfig(sites ...string) Config {
	const hosts = 64

	cfg := Config{
		Nodes:            1,
		Spare:            hosts - 1,
		Arbiter:          &setup.Settings{},
		SiteRoundTrip:    30 * time.Millisecond,
		ArbiterRoundTrip: 10 * time.Millisecond,
		Configure:        func(c *node.Config) { c.Ephemeral = true },
	}
	for i := range hosts {
		cfg.Sites = append(cfg.Sites, sites[i%len(sites)])
	}

	return cfg
}

// deployment runs replicas of an application that embeds a member. It never uses a host twice. Each replica holds a
// lease of its own, and competes for a job that restores and saves a checkpoint.
type deployment struct {
	*Cluster
	replicas []*replica // running, oldest first
	nextHost int
	workers  sync.WaitGroup

	// application, if not nil, runs in each replica instead, until ctx ends.
	application func(ctx context.Context, host int, n *node.Node)

	resultsMu sync.Mutex // guards the fields below
	lastSave  string     // the greatest acknowledged value
	saves     int
	slowest   time.Duration // acquire of a free name
	failures  []error       // lost leases and failed requests
}

type replica struct {
	host   int
	cancel context.CancelFunc
	done   chan struct{} // closed when the application has released its leases
}

// deployed returns a scenario that starts with the given number of replicas.
func deployed(cfg Config, replicas int, run func(d *deployment)) scenario {
	return scenario{config: cfg, oneStore: true, cost: 3, run: func(c *Cluster) {
		d := &deployment{Cluster: c}
		defer d.stopWorkers()

		d.add(replicas)
		d.waitSettled()
		run(d)
	}}
}

// start starts replicas without waiting for them.
func (d *deployment) start(count int) {
	for range count {
		ctx, cancel := context.WithCancel(context.Background())
		r := &replica{host: d.nextHost, cancel: cancel, done: make(chan struct{})}
		d.nextHost++
		d.replicas = append(d.replicas, r)

		d.Restart(r.host)
		n := d.Node(r.host)
		d.workers.Go(func() {
			defer close(r.done)

			if d.application != nil {
				d.application(ctx, r.host, n)
				return
			}

			d.serve(ctx, n, "app-"+d.Host(r.host))
		})
	}
}

// add starts replicas, and returns how long it took until all were ready.
func (d *deployment) add(count int) time.Duration {
	began := time.Now()
	d.start(count)

	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()

	for _, r := range d.replicas {
		if err := d.Node(r.host).WaitReady(ctx); err != nil {
			d.t.Fatalf("%s is not ready: %v\n%s", d.Host(r.host), err, d.Schedule())
		}
	}

	return time.Since(began)
}

// stop stops replicas together, and returns how long that took.
func (d *deployment) stop(replicas ...*replica) time.Duration {
	began := time.Now()

	var stopping sync.WaitGroup
	for _, r := range d.take(replicas) {
		stopping.Go(func() {
			<-r.done
			d.Stop(r.host)
			d.Net.Pause(d.Host(r.host)) // the address of a deleted pod does not respond
		})
	}
	stopping.Wait()

	return time.Since(began)
}

func (d *deployment) kill(replicas ...*replica) {
	for _, r := range replicas {
		d.CutArbiter(r.host) // or the Close that cleans up after the crash could hand over
		d.Crash(r.host)
	}

	d.take(replicas)
}

// take ends the applications, and removes them from d.replicas.
func (d *deployment) take(replicas []*replica) []*replica {
	replicas = slices.Clone(replicas)
	d.replicas = slices.DeleteFunc(d.replicas, func(r *replica) bool { return slices.Contains(replicas, r) })

	for _, r := range replicas {
		r.cancel()
	}

	return replicas
}

func (d *deployment) stopWorkers() {
	d.heal()
	d.take(d.replicas)
	d.workers.Wait()

	for host := range d.nextHost {
		d.Net.Resume(d.Host(host)) // lets the canceled dials of stopped replicas end
	}
}

func (d *deployment) freeze(r *replica) {
	d.Pause(r.host)
	d.members[r.host].writes.open() // there is no disk that could stall
	d.CutArbiter(r.host)
}

// heal ends the faults of the running replicas.
func (d *deployment) heal() {
	d.HealAll()

	for _, r := range d.replicas {
		d.ArbiterLink(r.host).SetPlan(nil)
		d.Resume(r.host)
	}
}

func (d *deployment) leader() *replica {
	host := d.Leader()
	return d.replicas[slices.IndexFunc(d.replicas, func(r *replica) bool { return r.host == host })]
}

func (d *deployment) at(site string) []*replica {
	return slices.DeleteFunc(slices.Clone(d.replicas), func(r *replica) bool { return d.cfg.Sites[r.host] != site })
}

// waitSettled waits until exactly the running replicas are members, in Raft mode and synced.
func (d *deployment) waitSettled() {
	d.t.Helper()

	unsettled := func(r *replica) bool {
		s := d.Node(r.host).Status()
		absent := slices.ContainsFunc(s.Members, func(m node.Member) bool { return m.Excluded || !m.Reachable })

		return len(s.Members) != len(d.replicas) || absent || !s.JobState.Synced || s.GrantErr != nil
	}

	for range 120 {
		time.Sleep(time.Second)

		if d.Root().Mode == authority.Raft && !slices.ContainsFunc(d.replicas, unsettled) {
			return
		}
	}

	d.t.Fatalf("the members have not settled: %+v\n%s", d.Root(), d.Schedule())
}

// serve runs one replica's application until ctx ends.
func (d *deployment) serve(ctx context.Context, n *node.Node, name string) {
	if n.WaitReady(ctx) != nil {
		return
	}

	recorded := d.Client(name, ClientConfig{Backend: func(leases.Backend) leases.Backend { return n }})
	direct := client.New(n) // the history does not record checkpoints
	defer briefly(direct.Close)
	defer briefly(recorded.Close)

	var tasks sync.WaitGroup
	defer tasks.Wait()

	repeat := func(interval time.Duration, task func() error) {
		tasks.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(interval) {
				if err := task(); err != nil && ctx.Err() == nil {
					d.recordFailure(fmt.Errorf("%s at %v: %w", name, time.Duration(d.True.Now()), err))
				}
			}
		})
	}

	repeat(100*time.Millisecond, func() error { return holdUntilDone(ctx, recorded, "own/"+name) })
	repeat(300*time.Millisecond, func() error { return d.timeAcquire(ctx, recorded, "free/"+name) })
	repeat(time.Second, func() error { return d.advanceJob(ctx, recorded, direct) })
}

// briefly calls a cleanup function, which may fail during a fault.
func briefly(f func(context.Context) error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()

	_ = f(ctx)
}

func holdUntilDone(ctx context.Context, k *Client, name string) error {
	h, err := k.Acquire(ctx, name)
	if err != nil {
		return err
	}
	defer briefly(h.Release)

	select {
	case <-ctx.Done():
		return nil
	case <-h.Done():
		return context.Cause(h.Context())
	}
}

func (d *deployment) timeAcquire(ctx context.Context, k *Client, name string) error {
	began := time.Now()
	h, err := k.Acquire(ctx, name)
	if err != nil {
		return err
	}
	defer briefly(h.Release)

	d.resultsMu.Lock()
	defer d.resultsMu.Unlock()
	d.slowest = max(d.slowest, time.Since(began))

	return nil
}

// advanceJob checks that a restore has the last acknowledged save, and saves twice. The second needs no watermark.
func (d *deployment) advanceJob(ctx context.Context, recorded *Client, direct *client.Client) error {
	h, err := recorded.Acquire(ctx, job.Lease)
	if err != nil {
		return err
	}
	defer briefly(h.Release)

	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()

	want, _ := d.saved()
	checkpoint, err := direct.CheckpointOf(ctx, job.Lease, h.Token(), h.Proof())
	if err != nil {
		return err
	}
	if got := string(checkpoint.Data()); got < want {
		d.Violationf("%s restored %q, although %q was acknowledged", recorded.Name, got, want)
	}

	for i := range 2 {
		value := fmt.Sprintf("%016d/%d", uint64(h.Token()), i)
		if err := checkpoint.Put(ctx, []byte(value)); err != nil {
			return err
		}

		d.resultsMu.Lock()
		d.lastSave = max(d.lastSave, value)
		d.saves++
		d.resultsMu.Unlock()
	}

	return nil
}

func (d *deployment) saved() (last string, count int) {
	d.resultsMu.Lock()
	defer d.resultsMu.Unlock()

	return d.lastSave, d.saves
}

// waitForSave fails the test unless the job can still restore and save its checkpoint.
func (d *deployment) waitForSave() {
	d.t.Helper()

	_, before := d.saved()
	d.eventually("the job saves again", func() bool {
		_, count := d.saved()
		return count > before+2
	})
}

func (d *deployment) recordFailure(err error) {
	d.resultsMu.Lock()
	defer d.resultsMu.Unlock()

	d.failures = append(d.failures, err)
}

func (d *deployment) failed() []error {
	d.resultsMu.Lock()
	defer d.resultsMu.Unlock()

	return slices.Clone(d.failures)
}

// wantService checks that only tolerated errors have occurred, and that grants never paused for longer than limit.
func (d *deployment) wantService(limit time.Duration, tolerated ...error) {
	d.t.Helper()
	d.waitSettled()
	d.waitForSave()

	for _, err := range d.failed() {
		if !errs.IsAny(err, tolerated...) {
			d.Violationf("%w", err)
		}
	}

	d.wantGrantsWithin(limit)
}

func (d *deployment) wantGrantsWithin(limit time.Duration) {
	d.resultsMu.Lock()
	defer d.resultsMu.Unlock()

	d.wantWithin("the slowest acquire", d.slowest, limit)
}

func (d *deployment) wantWithin(what string, took, limit time.Duration) {
	d.t.Logf("%s took %v", what, took)

	if took > limit {
		d.Violationf("%s took %v, want at most %v", what, took, limit)
	}
}
