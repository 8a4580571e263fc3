package nodetest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

// startJobs starts jobs at a site, at every phase of the renewal interval.
func (c *Cluster) startJobs(site string, n int) []*Job {
	jobs := make([]*Job, n)
	for i := range jobs {
		next := time.After(timing.RenewInterval(leases.DefaultTTL) / time.Duration(n))
		jobs[i] = c.StartJob(fmt.Sprint("job-", site, i), ClientConfig{Site: site, Nodes: c.Rand.Perm(c.Size())})
		<-next
	}
	return jobs
}

// waitRedundant waits until the cluster is in Raft mode and every node has a vote from every store.
func (c *Cluster) waitRedundant() {
	c.t.Helper()
	c.WaitMode(authority.Raft)
	c.WaitVoters()
	c.eventually("every node uses every store", func() bool {
		for i := range c.Size() {
			for _, s := range c.Node(i).Status().Authority.Arbiter.Stores {
				if !s.Reachable || s.Unused {
					return false
				}
			}
		}
		return true
	})
}

func TestJobsSurviveTheLossOfAnyProvider(t *testing.T) {
	race.SkipSlow(t)
	for name, tt := range map[string]struct{ leader, third, silent, wiped bool }{
		"the leader's is killed and comes back empty": {leader: true, wiped: true},
		"the leader's is cut off":                     {leader: true, silent: true},
		"the followers' is cut off":                   {silent: true},
		"the third is lost and comes back empty":      {third: true, wiped: true},
	} {
		t.Run(name, func(t *testing.T) {
			if !tt.leader || !tt.silent {
				large(t)
			}
			explore(t, scenario{config: ThreeClouds(), cost: 3, run: func(c *Cluster) {
				lost, other := c.LeaderSite()
				if tt.third {
					lost = "c"
				} else if !tt.leader {
					lost, other = other, lost
				}
				time.Sleep(c.between(defaults.OutageTimeout, 2*defaults.OutageTimeout))
				jobs, index := c.startJobs(other, 8), int(lost[0]-'a')
				free := c.timeGrant(c.Client("new", ClientConfig{Site: other, Nodes: c.Rand.Perm(c.Size())}),
					"free", time.Second)

				fault := time.Now()
				if c.Store(index).Silence(); tt.silent {
					c.IsolateSite(lost)
				} else {
					c.KillSite(lost)
				}
				granted := (<-free).Sub(fault)
				if granted > grantBound {
					c.Violationf("a free name was granted after %v, want at most %v", granted, grantBound)
				}
				time.Sleep(c.between(leases.DefaultTTL, 3*leases.DefaultTTL))

				if c.Store(index).SetFault(nil); tt.wiped {
					c.Store(index).Wipe()
				}
				c.HealAll()
				c.HealArbiter()
				for i := range c.Size() {
					c.Restart(i)
				}
				if replicas := c.Replicas(other); tt.wiped {
					store := replicas[index]
					replicas[index] = replicas[2]
					c.expect("add", replicated.Add(context.Background(), replicas[:2], store, replicated.Options{}),
						nil)
				}
				c.waitRedundant()
				time.Sleep(leases.DefaultTTL)
				c.t.Logf("free name %v, headroom %v", granted, c.CheckJobs(jobs...))
			}})
		})
	}
}

// A follower rarely writes, and a lost write times out only after the store has returned.
func TestFollowerNoticesThatAStoreAcceptsWritesAgain(t *testing.T) {
	large(t)
	t.Parallel()
	scenario{config: ThreeClouds(), run: func(c *Cluster) {
		_, site := c.LeaderSite()
		follower, store := c.Node(c.NodesAt(site)[0]), c.Store(2)
		time.Sleep(2 * defaults.OutageTimeout)
		probing := make(chan struct{})
		silence := func(_ arbiter.Store, call faulty.Call) {
			if strings.HasSuffix(call.Key, "scratch/"+follower.Status().Node) && store.Observe.Swap(nil) != nil {
				store.Silence() // after the probe's read, and before its write
				close(probing)
			}
		}
		store.Observe.Store(&silence)
		<-probing
		time.Sleep(6 * time.Second) // its repeats must fail too
		store.SetFault(nil)
		health := func() arbiter.Health { return follower.Status().Authority.Arbiter.Stores[2] }
		c.eventually("the write times out", func() bool { return health().Errors > 0 })
		time.Sleep(2 * defaults.OutageTimeout)
		c.expect("the store's health", health().Err, nil)
	}}.verify(t, 1)
}

func TestRollingRestartWhileAStoreIsDown(t *testing.T) {
	explore(t, scenario{config: ThreeClouds(), cost: 3, run: func(c *Cluster) {
		jobs := c.startJobs("a", 4)
		c.Store(c.Rand.IntN(3)).Silence()
		epoch, stop, longest := c.Root().Epoch, make(chan struct{}), make(chan time.Duration)
		k := c.Client("probe", ClientConfig{Site: "b"})
		go func() {
			var pause time.Duration
			for i := 0; ; i++ {
				select {
				case <-stop:
					longest <- pause
					return
				case <-time.After(100 * time.Millisecond):
				}
				start := time.Now()
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				if h, err := k.Acquire(ctx, fmt.Sprint("probe", i)); err == nil {
					pause = max(pause, time.Since(start))
					h.Release(ctx)
				} else {
					c.Violationf("%w", err)
				}
				cancel()
			}
		}()
		for _, i := range c.Rand.Perm(c.Size()) {
			c.Stop(i)
			time.Sleep(c.between(0, 8*time.Second))
			c.Restart(i)
			time.Sleep(2 * time.Second)
			c.WaitVoters()
		}
		close(stop)
		pause, election := <-longest, 2*c.cfg.ElectionTimeout
		if c.t.Logf("longest pause %v", pause); pause > election || c.Root().Epoch != epoch {
			c.Violationf("grants paused for %v, want at most %v; epoch %d, was %d",
				pause, election, c.Root().Epoch, epoch)
		}
		c.CheckJobs(jobs...)
	}})
}

// With a store in each of two clouds, an operator continues at site b. Site a must not serve until it rejoins.
func TestContinueWithOneOfTwoStores(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	cfg := ThreeClouds()
	cfg.Stores = cfg.Stores[:2]
	explore(t, scenario{config: cfg, cost: 3, run: func(c *Cluster) {
		// The history checks that holders never overlap and that tokens rise.
		c.StartJob("billing", ClientConfig{Site: "a", Nodes: c.NodesAt("a")})
		atA := c.Client("at-a", ClientConfig{Site: "a", Nodes: c.NodesAt("a")})
		atB := c.Client("at-b", ClientConfig{Site: "b", Nodes: c.NodesAt("b")})
		c.PartitionSite("a")
		for i, own := range []string{"a", "b"} {
			c.Store(i).SetFault(func(site string) faulty.Kind {
				return map[bool]faulty.Kind{false: faulty.LostRequest}[site == own]
			})
		}
		time.Sleep(c.between(0, 30*time.Second))
		stores := c.Replicas("b")
		c.expect("remove", replicated.Remove(context.Background(), stores[1:], stores[0], replicated.Options{}), nil)
		<-c.timeGrant(atB, "billing", 0)
		jobs := c.startJobs("b", 4)

		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		if _, err := atA.Acquire(ctx, "free"); err == nil {
			c.Violationf("site a granted a lease with the removed store")
		}
		c.Store(0).SetFault(nil)
		c.Store(1).SetFault(nil)
		c.HealAll()
		time.Sleep(c.between(0, 10*time.Second))
		c.expect("add", replicated.Add(context.Background(), stores[1:], stores[0], replicated.Options{}), nil)
		c.waitRedundant()
		<-c.timeGrant(atA, "free", 0)
		time.Sleep(leases.DefaultTTL)
		c.CheckJobs(jobs...)
	}})
}

func TestSimultaneousStartOnSlowStores(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Near, cfg.Stores[i].Far = 250*time.Millisecond, 250*time.Millisecond
	}
	var start time.Time
	var slowest time.Duration
	cfg.BeforeStart = func(*Cluster) { start = time.Now() }
	for seed := range tier.Seeds(t, 3, 100) {
		scenario{config: cfg, run: func(c *Cluster) {
			slowest = max(slowest, time.Since(start))
			c.waitGrantable("first")
		}}.verify(t, seed)
	}
	t.Logf("the slowest cluster formed in %v", slowest)
}

// The survivors both write the shards during a takeover, and must not keep refusing each other's ballots.
func TestTakeoverThroughADistantStore(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	cfg := ThreeClouds()
	for i := range cfg.Stores {
		cfg.Stores[i].Far = 150 * time.Millisecond // the limit of coordd arbiter check
	}
	explore(t, scenario{config: cfg, cost: 4, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		jobs := c.startJobs(other, 100)
		newcomer := c.Client("newcomer", ClientConfig{Site: other, Nodes: c.NodesAt(other)})

		fault := time.Now()
		c.loseProvider(lost)
		granted := c.timeGrant(newcomer, "free", 0)
		c.checkSurvivors(jobs)

		pause := (<-granted).Sub(fault)
		c.t.Logf("grants paused for %v", pause)
		if pause > grantBound {
			c.Violationf("a free name was granted after %v, want at most %v", pause, grantBound)
		}
	}})
}

// Every store and every member loses its data, and a script initializes the stores again (S84). Without the ID, the key
// does run twice.
func TestInitOnWipedStoresRepeatsNoKey(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for _, anyID := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			cfg := ThreeClouds()
			cfg.Disks = false
			c := New(t, cfg)
			once := func() (bool, error) {
				worker, closeWorker := c.dialWorker()
				defer closeWorker()
				_, ran, err := worker.RunOnce(c.within(2*time.Minute), "billing", "monday",
					func(context.Context, runs.Run) error { return nil })
				return ran, err
			}
			if ran, err := once(); !ran || err != nil {
				t.Fatal(ran, err)
			}
			saved := c.Root()
			for i := range c.Size() {
				c.Crash(i)
			}
			for _, s := range c.stores {
				s.Wipe()
			}
			if c.initArbiter(); anyID {
				c.arbiterID = replicated.AnyID
			}
			for i := range c.Size() {
				c.Start(i)
			}
			if ran, err := once(); ran != anyID {
				t.Fatalf("any ID = %v: the key ran = %v, %v", anyID, ran, err)
			} else if anyID {
				return
			} else if !strings.Contains(fmt.Sprint(err), "coordd arbiter recover") {
				t.Errorf("got %v, want the advice to recover", err)
			}
			c.recoverArbiter(saved)
			if ran, err := once(); ran || !errors.Is(err, runs.ErrPaused) || c.Root().Cluster != saved.Cluster {
				t.Errorf("after the recovery: got %v, %v in cluster %v", ran, err, c.Root().Cluster)
			}
		})
	}
}

func TestSavesSucceedWhileACloudIsLost(t *testing.T) {
	explore(t, scenario{config: ThreeClouds(), cost: 10, oneStore: true, run: func(c *Cluster) {
		c.waitSynced()
		lost, other := c.LeaderSite()
		ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
		defer cancel()
		w := c.Client("writer", ClientConfig{Site: other})
		h, err := w.Acquire(ctx, "job")
		if err != nil {
			c.t.Fatal(err)
		}
		state := client.New(w.conn.(*transport.Conn))
		defer state.Close(ctx)
		k, err := state.CheckpointOf(ctx, "job", h.Token(), h.Proof())
		if err != nil {
			c.t.Fatal(err)
		}
		for i := range byte(6) {
			if i == 2 {
				c.Store(int(lost[0] - 'a')).Silence()
				c.IsolateSite(lost)
			}
			if err := k.Put(ctx, []byte{i}); err != nil {
				c.Violationf("save %d failed: %v", i, err)
			}
			time.Sleep(time.Second)
		}
	}})
}
