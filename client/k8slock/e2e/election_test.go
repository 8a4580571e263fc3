package e2e

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/go-logr/logr"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/klog/v2"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/client/k8slock"
	"github.com/coordd/coordd/client/k8slock/internal/testhook"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/nodetest"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// checker detects concurrent leaders, and models a store that rejects stale tokens.
type checker struct {
	byClock bool // also consult Lease.Err, because real timers can fire late

	mu       sync.Mutex // guards the fields below
	leading  map[*leadership]bool
	newest   tokens.Token // highest token written
	history  []*leadership
	problems []string
}

// leadership is one call of OnStartedLeading.
type leadership struct {
	ctx      context.Context
	lock     *k8slock.Lock
	lease    *client.Lease
	identity string
	token    tokens.Token
}

func newChecker() *checker { return &checker{leading: map[*leadership]bool{}} }

// lead is the leader's workload.
func (a *checker) lead(ctx context.Context, lock *k8slock.Lock) {
	lease, _ := client.FromContext(lock.Context())
	l := &leadership{ctx, lock, lease, lock.Identity(), lock.Token()}
	a.enter(l)
	defer a.leave(l)
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for ctx.Err() == nil {
		a.write(l)
		select {
		case <-tick.C:
		case <-ctx.Done():
		}
	}
}

func (a *checker) enter(l *leadership) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.leads(l) {
		return // the term ended before the callback ran
	}
	a.leading[l] = true
	a.history = append(a.history, l)
}

// leads reports whether l is still leading. The caller must hold mu.
func (a *checker) leads(l *leadership) bool {
	return l.ctx.Err() == nil && (!a.byClock || l.lease.Err() == nil)
}

func (a *checker) leave(l *leadership) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.leading, l)
}

// write checks that l is the only leader, and writes its token to the store.
func (a *checker) write(l *leadership) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for other := range a.leading {
		// Checking l last proves that both were leading at the time of the first check.
		if other != l && a.leads(other) && a.leads(l) {
			a.problem("%s leads under %v while %s does under %v", l.identity, l.token, other.identity, other.token)
		}
	}
	if now := l.lock.Token(); now != l.token && a.leads(l) {
		a.problem("%s leads under %v, and its lock has %v", l.identity, l.token, now)
	}
	if l.token < a.newest {
		if a.leads(l) {
			a.problem("%s leads under %v, and the register has seen %v", l.identity, l.token, a.newest)
		}
		return
	}
	a.newest = l.token
}

// problem is called with mu held.
func (a *checker) problem(format string, args ...any) {
	a.problems = append(a.problems, fmt.Sprintf(format, args...))
}

// stopped checks, from OnStoppedLeading, that the candidate's leader context has ended.
func (a *checker) stopped(identity string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for l := range a.leading {
		if l.identity == identity && l.ctx.Err() == nil {
			a.problem("%s stopped leading, but its context for token %v is still live", identity, l.token)
		}
	}
}

// leader returns the current leader, or nil.
func (a *checker) leader() *leadership {
	a.mu.Lock()
	defer a.mu.Unlock()
	for l := range a.leading {
		if a.leads(l) {
			return l
		}
	}
	return nil
}

// check reports recorded violations and checks that tokens increased.
func (a *checker) check(t *testing.T) {
	t.Helper()
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, p := range a.problems {
		t.Error(p)
	}
	for i := 1; i < len(a.history); i++ {
		if before, after := a.history[i-1], a.history[i]; after.token <= before.token {
			t.Errorf("%s led under %v after %s had under %v", after.identity, after.token, before.identity,
				before.token)
		}
	}
}

func (a *checker) terms() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.history)
}

// runner campaigns repeatedly.
type runner struct {
	lock    *k8slock.Lock
	checker *checker
	bind    bool // use Lock.Bind
	leaderelection.LeaderElectionConfig

	mu       sync.Mutex // guards the fields below
	resign   context.CancelFunc
	resigned bool
}

// run campaigns until ctx ends.
func (r *runner) run(ctx context.Context) {
	r.Lock = r.lock
	r.Callbacks = leaderelection.LeaderCallbacks{
		OnStartedLeading: func(ctx context.Context) { r.checker.lead(ctx, r.lock) },
		OnStoppedLeading: func() { r.checker.stopped(r.lock.Identity()) },
	}
	ctx = klog.NewContext(ctx, logr.Discard())
	for ctx.Err() == nil {
		if r.once(ctx); r.gaveUp() {
			select {
			case <-time.After(3 * r.RetryPeriod): // let other candidates win
			case <-ctx.Done():
			}
		}
	}
}

func (r *runner) once(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r.mu.Lock()
	r.resign, r.resigned = cancel, false
	r.mu.Unlock()
	if r.bind {
		bound, done := r.lock.Bind(ctx)
		defer done()
		ctx = bound
	}
	leaderelection.RunOrDie(ctx, r.LeaderElectionConfig)
}

// giveUp cancels the current Run.
func (r *runner) giveUp() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.resigned = true
	r.resign()
}

func (r *runner) gaveUp() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.resigned
}

// The Kubernetes defaults.
const (
	leaseDuration = 15 * time.Second
	renewDeadline = 10 * time.Second
	retryPeriod   = 2 * time.Second
)

func defaultTimings() leaderelection.LeaderElectionConfig {
	return leaderelection.LeaderElectionConfig{
		LeaseDuration: leaseDuration, RenewDeadline: renewDeadline, RetryPeriod: retryPeriod,
	}
}

// simElection runs three candidates on a three-node cluster in virtual time.
type simElection struct {
	*nodetest.Cluster
	*checker
	t       *testing.T
	clients []*nodetest.Client
	runners []*runner
	running sync.WaitGroup
	stop    context.CancelFunc
}

// elect starts an election.
func elect(t *testing.T, seed uint64, configure func(i int, r *runner)) *simElection {
	e := &simElection{Cluster: nodetest.New(t, nodetest.Config{Seed: seed}), checker: newChecker(), t: t}
	ctx, cancel := context.WithCancel(t.Context())
	e.stop = cancel
	for i, name := range []string{"a", "b", "c"} {
		k := e.Client(name, nodetest.ClientConfig{})
		lock, err := k8slock.New(k.Client, "x", k8slock.Identity(name))
		if err != nil {
			t.Fatal(err)
		}
		testhook.SetClock(lock, k.Clock)
		r := &runner{lock: lock, checker: e.checker, resign: func() {}, LeaderElectionConfig: defaultTimings()}
		configure(i, r)
		e.clients, e.runners = append(e.clients, k), append(e.runners, r)
		e.running.Go(func() { r.run(ctx) })
	}
	return e
}

// end stops the election and checks it.
func (e *simElection) end() {
	e.t.Helper()
	e.stop()
	e.HealAll()
	e.running.Wait()
	e.checker.check(e.t)
	if e.t.Failed() {
		e.t.Log(e.Schedule())
	}
}

// awaitLeader waits for a leader whose token differs from before.
func (e *simElection) awaitLeader(before tokens.Token, limit time.Duration) *leadership {
	e.t.Helper()
	for start := time.Now(); time.Since(start) < limit; time.Sleep(10 * time.Millisecond) {
		if l := e.leader(); l != nil && l.token != before {
			return l
		}
	}
	e.t.Fatalf("no leader within %v\n%s", limit, e.Schedule())
	return nil
}

func (e *simElection) runnerOf(l *leadership) *runner {
	return e.runners[slices.IndexFunc(e.runners, func(r *runner) bool { return r.lock == l.lock })]
}

// cutOff separates a candidate from all nodes.
func (e *simElection) cutOff(name string) {
	var hosts []string
	for i := range e.Size() {
		hosts = append(hosts, e.Host(i))
	}
	e.Partition([]string{name}, hosts)
}

// maxFailover is the time for a dead leader's lease to expire and another candidate to poll.
const (
	jittered     = retryPeriod + retryPeriod*12/10 // RetryPeriod with maximum jitter
	maxFailover  = leaseDuration*101/100 + jittered + time.Second
	raftElection = 10 * time.Second // allowance for a Raft election
)

func TestFailoverCompletesInTime(t *testing.T) {
	for _, tt := range []struct {
		name  string
		fault func(e *simElection, leader *leadership)
		limit time.Duration
	}{
		{"the leader dies", func(e *simElection, leader *leadership) { e.cutOff(leader.identity) }, maxFailover},
		{"the leader and the Raft leader die", func(e *simElection, leader *leadership) {
			e.Crash(e.Leader())
			e.cutOff(leader.identity)
		}, maxFailover + raftElection},
		{
			"the leader resigns", func(e *simElection, leader *leadership) {
				e.runnerOf(leader).giveUp()
			}, jittered + time.Second,
		},
	} {
		for _, bind := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, bind %v", tt.name, bind), func(t *testing.T) {
				bubble.Test(t, func(t *testing.T) {
					e := elect(t, 1, func(_ int, r *runner) { r.bind, r.ReleaseOnCancel = bind, true })
					defer e.end()
					first := e.awaitLeader(0, time.Minute)
					time.Sleep(time.Minute)
					if l := e.leader(); l != first {
						t.Fatalf("the leader changed without a reason: got %+v after %+v", l, first)
					}
					start := time.Now()
					tt.fault(e, first)
					if l := e.awaitLeader(first.token, tt.limit); l.identity == first.identity {
						t.Errorf("%s leads again, want another", l.identity)
					}
					t.Logf("another led after %v", time.Since(start))
				})
			})
		}
	}
}

func TestLeaderSurvivesRaftLeaderChanges(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		e := elect(t, 1, func(int, *runner) {})
		defer e.end()
		first := e.awaitLeader(0, time.Minute)
		for range 5 {
			i := e.Leader()
			e.Crash(i)
			time.Sleep(20 * time.Second)
			e.Restart(i)
			time.Sleep(20 * time.Second)
		}
		if l := e.leader(); l != first {
			t.Errorf("got leader %+v, want still %+v", l, first)
		}
	})
}

// Each leader has its own lease, and the fault finds them at every phase of their renewals.
func TestLeadersSurviveSiteLoss(t *testing.T) {
	for name, lose := range map[string]func(*nodetest.Cluster, string){
		"killed": (*nodetest.Cluster).KillSite, "cut off": (*nodetest.Cluster).IsolateSite,
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := nodetest.New(t, nodetest.TwoSites())
				lost, other := c.LeaderSite()
				var running sync.WaitGroup
				defer running.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				checkers := make([]*checker, 16)
				for i := range checkers {
					name := fmt.Sprint("controller", i)
					k := c.Client(name, nodetest.ClientConfig{Site: other, Nodes: c.Rand.Perm(c.Size())})
					lock, err := k8slock.New(k.Client, name)
					if err != nil {
						t.Fatal(err)
					}
					testhook.SetClock(lock, k.Clock)
					checkers[i] = newChecker()
					r := &runner{lock: lock, checker: checkers[i], LeaderElectionConfig: defaultTimings()}
					running.Go(func() { r.run(ctx) })
					time.Sleep(2 * retryPeriod / time.Duration(len(checkers)))
				}
				time.Sleep(retryPeriod)
				lose(c, lost)
				time.Sleep(2 * leaseDuration)
				for i, a := range checkers {
					if a.terms() != 1 || a.leader() == nil {
						t.Errorf("controller%d did not keep leading: %d terms", i, a.terms())
					}
				}
			})
		})
	}
}

func TestBreakEndsTerm(t *testing.T) {
	for _, bind := range []bool{false, true} {
		t.Run(fmt.Sprintf("bind %v", bind), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				e := elect(t, 1, func(_ int, r *runner) { r.bind = bind })
				defer e.end()
				operator, before := e.Operator("o"), tokens.Token(0)
				for range 4 {
					l := e.awaitLeader(before, time.Minute)
					if _, err := operator.Break(t.Context(), e.Leader(), leases.Ref{Name: "x", Token: l.token}, false,
						0); err != nil {
						t.Fatal(err)
					}
					before = l.token
				}
			})
		})
	}
}

// Even without competitors, the leader must stop before it starts a new term.
func TestImmediateBreakEndsTerm(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		e := elect(t, 1, func(int, *runner) {})
		defer e.end()
		operator, l := e.Operator("o"), e.awaitLeader(0, time.Minute)
		for _, k := range e.clients {
			if k.Name != l.identity {
				e.cutOff(k.Name)
			}
		}
		for range 4 {
			if _, err := operator.Break(t.Context(), e.Leader(), leases.Ref{Name: "x", Token: l.token}, true,
				0); err != nil {
				t.Fatal(err)
			}
			l = e.awaitLeader(l.token, time.Minute)
		}
	})
}

func TestObserverSeesLeaderAndTransitions(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		e := elect(t, 1, func(_ int, r *runner) { r.ReleaseOnCancel = true })
		defer e.end()
		observer, err := k8slock.New(e.Client("d", nodetest.ClientConfig{}).Client, "x")
		if err != nil {
			t.Fatal(err)
		}
		var before tokens.Token
		for n := range 5 {
			l := e.awaitLeader(before, time.Minute)
			if r, _, err := observer.Get(t.Context()); err != nil || r.HolderIdentity != l.identity ||
				r.LeaderTransitions != n {
				t.Errorf("got %+v, %v, want %s as the leader after %d transitions", r, err, l.identity, n)
			}
			time.Sleep(2 * jittered) // let every candidate poll
			e.runnerOf(l).giveUp()
			before = l.token
		}
	})
}

// This covers crashes, partitions, pauses and resignations, with and without Bind and
// ReleaseOnCancel. A leader must emerge once the faults end.
func TestSingleLeaderUnderRandomFaults(t *testing.T) {
	normal := uint64(2)
	if race.Enabled {
		normal = 1
	}
	terms, seeds := 0, tier.Seeds(t, normal, 8)
	for seed := range seeds {
		bubble.Test(t, func(t *testing.T) {
			e := elect(t, seed, func(i int, r *runner) {
				r.bind, r.ReleaseOnCancel = (seed>>i)&1 == 0, (seed>>(i+1))&1 == 0
			})
			defer e.end()
			for range 20 {
				e.injectFault()
			}
			e.HealAll()
			e.awaitLeader(0, time.Minute)
			terms += e.terms()
		})
	}
	t.Logf("%d terms", terms)
	if terms < 4*int(seeds) {
		t.Errorf("only %d terms in %d elections, want at least 4 per election", terms, seeds)
	}
}

// injectFault applies a random fault for a random time.
func (e *simElection) injectFault() {
	i, k := e.Rand.IntN(e.Size()), e.Rand.IntN(len(e.clients))
	if serving, ok := e.Serving(); ok && e.Rand.IntN(2) == 0 {
		i = serving
	}
	if l := e.leader(); l != nil && e.Rand.IntN(4) > 0 {
		k = slices.Index(e.runners, e.runnerOf(l))
	}
	lasts := time.Duration(e.Rand.Int64N(int64(2 * leaseDuration)))
	switch e.Rand.IntN(6) {
	case 0:
		e.Crash(i)
		time.Sleep(lasts)
		e.Restart(i)
	case 1:
		e.Pause(i)
		time.Sleep(lasts)
		e.Resume(i)
	case 2, 3:
		e.cutOff(e.clients[k].Name)
		time.Sleep(lasts)
		e.HealAll()
	case 4:
		e.Cut(e.Host(i), e.clients[k].Name) // drop responses only
		time.Sleep(lasts)
		e.HealAll()
	case 5:
		e.Logf("%s resigns", e.clients[k].Name)
		e.runners[k].giveUp()
	}
	time.Sleep(time.Duration(e.Rand.Int64N(int64(leaseDuration))))
}
