package nodetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// The scenarios in this file check the fault model's promise about parts that are slow, lossy or
// intermittent. Each applies one such fault with random parameters to a cluster with the default settings.

const (
	// settlingTime is how long the cluster may depend on a failing part.
	settlingTime = 35 * time.Second
	// trialTime is how long acquires are counted after that.
	trialTime = 90 * time.Second
	// promptAcquire is the time within which an acquire counts as a success.
	promptAcquire = time.Second
	// maxTakeovers allows for the failbacks that are tried until their wait exceeds the fault's period.
	maxTakeovers = 3
)

// trial is one run under a failing part.
type trial struct {
	*Cluster
	ctx   context.Context // ends with the fault
	tasks sync.WaitGroup

	site, otherSite string   // the first has the leader when the fault begins
	leader          int      // at that time
	probes          []*probe // one client at each site, and one in each ephemeral member's process
}

// probe acquires a free name about once a second.
type probe struct {
	*Client
	node        int // the member in whose process it runs, or -1
	tries, slow atomic.Int64
	behindFault bool // its only member has a failing link, which a dead link would cut off too
}

// failingPart starts a fault that lasts until t.ctx ends.
type failingPart func(t *trial)

// memberKinds has the recommended layout with each kind of member.
func memberKinds() map[string]Config {
	fixed := cloudsApart(30 * time.Millisecond)

	ephemeral := cloudsApart(30 * time.Millisecond)
	ephemeral.Disks = false
	ephemeral.Configure = func(c *node.Config) { c.Ephemeral = true }

	return map[string]Config{"fixed": fixed, "ephemeral": ephemeral}
}

// underFailingPart returns a scenario that checks service while a part fails. check may add to that.
func underFailingPart(cfg Config, fail failingPart, check func(*trial)) scenario {
	return scenario{config: cfg, cost: 3, run: func(c *Cluster) {
		ctx, endFault := context.WithCancel(context.Background())
		t := &trial{Cluster: c, ctx: ctx}
		defer t.tasks.Wait()
		defer endFault()

		c.waitVoterRecord(4)
		t.site, t.otherSite = c.LeaderSite()
		t.leader = c.Leader()

		jobs := slices.Concat(c.startJobs(t.site, 2), c.startJobs(t.otherSite, 2))
		t.addProbes()
		standby := c.Client("standby", ClientConfig{Site: t.otherSite})
		ttl := []time.Duration{leases.DefaultTTL, time.Minute}[c.Rand.IntN(2)]
		t.killHolder("dead", ttl)

		fail(t)

		var waiting sync.WaitGroup
		waiting.Go(func() { t.wantFreeWithin(standby, "dead", 2*ttl+15*time.Second) })

		time.Sleep(settlingTime)
		t.runProbes()
		waiting.Wait()

		for _, j := range jobs {
			c.expect(j.Name(), j.Err(), nil)
		}
		if check != nil {
			check(t)
		}
		if n := t.takeovers(); n > maxTakeovers {
			c.Violationf("got %d takeovers, want at most %d", n, maxTakeovers)
		}

		endFault()
		t.tasks.Wait()
		t.wantRaftAgain()
	}}
}

func (t *trial) addProbes() {
	add := func(name string, cfg ClientConfig, node int) {
		p := &probe{Client: t.Client(name, cfg), node: node}
		t.wantTryAcquire(p.Client, name, nil) // it has a session when the fault begins
		t.probes = append(t.probes, p)
	}

	for _, site := range []string{t.site, t.otherSite} {
		add("probe-"+site, ClientConfig{Site: site, Nodes: t.Rand.Perm(t.Size())}, -1)
	}

	if !t.Root().Ephemeral {
		return
	}

	for i := range t.Size() {
		embedded := func(leases.Backend) leases.Backend { return t.Node(i) }
		add("app-"+t.Host(i), ClientConfig{Backend: embedded}, i)
	}
}

// killHolder acquires a lease with a client that is never heard from again.
func (t *trial) killHolder(name string, ttl time.Duration) {
	_, err := t.Client("holder", ClientConfig{}).Acquire(t.within(time.Minute), name, client.WithTTL(ttl))
	t.expect("the holder's acquire", err, nil)

	t.Partition([]string{"holder"}, t.nodes(0, 1, 2, 3))
}

func (t *trial) wantFreeWithin(k *Client, name string, limit time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()

	began := time.Now()
	if _, err := k.Acquire(ctx, name); err != nil {
		t.Violationf("the dead holder's name is not free after %v: %w", limit, err)
		return
	}

	t.Logf("the dead holder's name was free after %v of %v", time.Since(began), limit)
}

// runProbes requires nine of ten acquires to be prompt.
func (t *trial) runProbes() {
	var acquires sync.WaitGroup
	for end := time.Now().Add(trialTime); time.Now().Before(end); {
		time.Sleep(t.between(500*time.Millisecond, 1500*time.Millisecond))

		for _, p := range t.probes {
			acquires.Go(p.acquire)
		}
	}
	acquires.Wait()

	var tries, slow int64
	for _, p := range t.probes {
		t.Logf("%s: %d of %d acquires failed or were slow", p.Name, p.slow.Load(), p.tries.Load())

		if !p.behindFault {
			tries += p.tries.Load()
			slow += p.slow.Load()
		}
	}

	if 10*slow > tries {
		t.Violationf("%d of %d acquires failed or took over %v", slow, tries, promptAcquire)
	}
}

func (p *probe) acquire() {
	ctx, cancel := context.WithTimeout(context.Background(), promptAcquire)
	defer cancel()

	name := fmt.Sprint(p.Name, "/", p.tries.Add(1))
	h, err := p.Acquire(ctx, name)
	if err != nil {
		p.slow.Add(1)
		return
	}

	briefly(h.Release)
}

func (c *Cluster) takeovers() (n int) {
	for _, transition := range c.Root().History {
		if transition.Mode == authority.Fallback {
			n++
		}
	}

	return n
}

// wantRaftAgain requires a failback, and then an end of the reports, once the part is well.
func (t *trial) wantRaftAgain() {
	t.Logf("the fault has ended; history: %+v", t.Root().History[2:])

	for range 240 {
		if t.Root().Mode == authority.Raft && len(t.failingParts()) == 0 {
			return
		}
		time.Sleep(time.Second)
	}

	t.Violationf("after the fault, the mode is %s, and %v still fail", t.Root().Mode, t.failingParts())
}

// failingParts returns the kinds and names that any member reports, sorted.
func (c *Cluster) failingParts() (names []string) {
	for i := range c.Size() {
		for _, part := range c.Node(i).Status().FailingParts {
			names = append(names, part.Kind+" "+part.Name)
		}
	}

	slices.Sort(names)

	return slices.Compact(names)
}

// sleep reports false if the fault ends first.
func (t *trial) sleep(d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-t.ctx.Done():
		return false
	}
}

// period is the rhythm of an intermittent fault.
type period struct{ down, up time.Duration }

// randomPeriod returns failures from half a second to four seconds, from one second to 45 s apart.
func (t *trial) randomPeriod() period {
	longestUp := []time.Duration{4 * time.Second, 15 * time.Second, 45 * time.Second}[t.Rand.IntN(3)]

	return period{t.between(500*time.Millisecond, 4*time.Second), t.between(time.Second, longestUp)}
}

// alternate calls fail and repair in turn until the fault ends. The last call is of repair.
func (t *trial) alternate(p period, fail, repair func()) {
	t.Logf("the part fails for %v, and works for %v", p.down, p.up)

	t.tasks.Go(func() {
		for more := true; more; more = t.sleep(p.up) {
			fail()
			t.sleep(p.down)
			repair()
		}
	})
}

// constantly calls fail now, and repair when the fault ends.
func (t *trial) constantly(fail, repair func()) {
	t.alternate(period{down: time.Hour, up: time.Hour}, fail, repair)
}

// link is the hosts at each end of a network path.
type link struct{ a, b []string }

// linkOf returns the link between the hosts that match and all others, but for the dead holder.
func (t *trial) linkOf(match func(host, site string) bool) (l link) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for host, site := range t.sites {
		switch {
		case host == "holder":
		case match(host, site):
			l.a = append(l.a, host)
		default:
			l.b = append(l.b, host)
		}
	}

	return l
}

func (t *trial) siteLink() link {
	return t.linkOf(func(_, site string) bool { return site == t.site })
}

// memberLink returns the link to the leader or, half of the time, to any member.
func (t *trial) memberLink() link {
	member := t.leader
	if t.Rand.IntN(2) == 0 {
		member = t.Rand.IntN(t.Size())
	}

	t.Logf("%s leads, and the link to %s fails", t.Host(t.leader), t.Host(member))
	for _, p := range t.probes {
		p.behindFault = p.node == member
	}

	return t.linkOf(func(host, _ string) bool { return host == t.Host(member) })
}

func (t *trial) repair(l link) func() {
	return func() {
		for _, a := range l.a {
			for _, b := range l.b {
				t.Net.Heal(a, b)
				t.Net.Heal(b, a)
			}
		}
	}
}

func (t *trial) flap(l link, p period) {
	t.alternate(p, func() { t.Net.Partition(l.a, l.b) }, t.repair(l))
}

func (t *trial) spike(l link) {
	delay := t.between(300*time.Millisecond, 2*time.Second)
	t.Logf("the latency rises by %v", delay)

	t.alternate(t.randomPeriod(), func() { t.Net.Impair(l.a, l.b, memnet.Impairment{Delay: delay}) }, t.repair(l))
}

func (t *trial) losePackets(l link) {
	loss := 0.3 + 0.4*t.Rand.Float64()
	t.Logf("%.0f%% of the packets are lost", 100*loss)

	t.constantly(func() { t.Net.Impair(l.a, l.b, memnet.Impairment{Loss: loss}) }, t.repair(l))
}

// narrowSiteLink lets a job save checkpoints faster than the link between the sites can carry them.
func narrowSiteLink(t *trial) {
	k := t.Client("saver", ClientConfig{Site: t.site, Nodes: t.NodesAt(t.site)})
	h, err := k.Acquire(t.within(time.Minute), "saver")
	if err != nil {
		t.t.Fatal(err)
	}

	direct := client.New(t.Node(t.leader)) // the history does not record checkpoints
	checkpoint, err := direct.CheckpointOf(t.within(time.Minute), "saver", h.Token(), h.Proof())
	if err != nil {
		t.t.Fatal(err)
	}

	t.tasks.Go(func() {
		defer briefly(direct.Close)

		for data := make([]byte, 200<<10); t.sleep(time.Second); {
			briefly(func(ctx context.Context) error { return checkpoint.Put(ctx, data) })
		}
	})

	l := t.siteLink()
	rate := 30<<10 + t.Rand.IntN(100<<10)
	t.Logf("the link carries %d bytes per second", rate)

	t.constantly(func() { t.Net.Impair(l.a, l.b, memnet.Impairment{BytesPerSecond: rate}) }, t.repair(l))
}

// flappingProvider cuts off the leader's site together with its store.
func flappingProvider(t *trial) {
	l := t.siteLink()
	lostStore := t.Store(int(t.site[0] - 'a'))

	var down atomic.Bool
	for i := range t.stores {
		t.Store(i).SetFault(func(site string) faulty.Kind {
			crossesLink := (site == t.site) != (t.Store(i) == lostStore)
			if down.Load() && crossesLink {
				return faulty.LostRequest
			}
			return faulty.None
		})
	}

	for _, p := range t.probes {
		p.behindFault = p.Name == "probe-"+t.site || slices.Contains(t.NodesAt(t.site), p.node)
	}

	fail := func() {
		down.Store(true)
		t.Net.Partition(l.a, l.b)
	}
	repair := func() {
		down.Store(false)
		t.repair(l)()
	}

	t.alternate(t.randomPeriod(), fail, repair)
}

// failingStore makes one store slow, or lose calls, constantly or from time to time.
func failingStore(t *trial) {
	store := t.Store(t.Rand.IntN(len(t.stores)))
	delay := t.between(0, 4*time.Second)
	loss := t.Rand.Float64()
	kind := []faulty.Kind{faulty.LostRequest, faulty.LostResponse, faulty.Throttled}[t.Rand.IntN(3)]
	t.Logf("store %s takes %v longer, with %v in %.0f%% of the calls", store.Site, delay, kind, 100*loss)

	fail := func() {
		store.Slow(delay)
		store.SetFault(func(string) faulty.Kind {
			if rand.Float64() < loss {
				return kind
			}
			return faulty.None
		})
	}
	repair := func() {
		store.Slow(0)
		store.SetFault(nil)
	}

	t.sometimes(fail, repair)
}

// sometimes applies a fault constantly in half of the runs, and otherwise with a random period.
func (t *trial) sometimes(fail, repair func()) {
	if t.Rand.IntN(2) == 0 {
		t.constantly(fail, repair)
		return
	}

	t.alternate(t.randomPeriod(), fail, repair)
}

// slowLeaderDisk stays below the two seconds after which a member stops.
func slowLeaderDisk(t *trial) {
	delay := t.between(300*time.Millisecond, 1900*time.Millisecond)
	t.Logf("a write of %s takes %v", t.Host(t.leader), delay)

	t.keepWriting()
	t.sometimes(func() { t.SlowDisk(t.leader, delay) }, func() { t.SlowDisk(t.leader, 0) })
}

// keepWriting acquires a lease every second, because a disk that is not written shows no delay.
func (t *trial) keepWriting() {
	t.tasks.Go(func() {
		for t.sleep(time.Second) {
			t.tasks.Go(t.probes[0].load)
		}
	})
}

// load acquires and releases a lease without counting the result.
func (p *probe) load() {
	briefly(func(ctx context.Context) error {
		h, err := p.Acquire(ctx, fmt.Sprint("load/", rand.Uint64()))
		if err != nil {
			return err
		}
		return h.Release(ctx)
	})
}

var failingParts = map[string]failingPart{
	"site link flaps":           func(t *trial) { t.flap(t.siteLink(), t.randomPeriod()) },
	"site link spikes":          func(t *trial) { t.spike(t.siteLink()) },
	"site link loses packets":   func(t *trial) { t.losePackets(t.siteLink()) },
	"site link is narrow":       narrowSiteLink,
	"provider flaps":            flappingProvider,
	"member link flaps":         func(t *trial) { t.flap(t.memberLink(), t.randomPeriod()) },
	"member link spikes":        func(t *trial) { t.spike(t.memberLink()) },
	"member link loses packets": func(t *trial) { t.losePackets(t.memberLink()) },
	"store fails":               failingStore,
	"disk is slow":              slowLeaderDisk,
}

func TestFailingPartIsNoWorseThanADeadOne(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()

	for kind, cfg := range memberKinds() {
		for name, fail := range failingParts {
			if name == "disk is slow" && !cfg.Disks {
				continue
			}

			t.Run(kind+"/"+name, func(t *testing.T) { explore(t, underFailingPart(cfg, fail, nil)) })
		}
	}
}
