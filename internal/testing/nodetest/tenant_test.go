package nodetest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

const twoRules = `rules:
  - {subjects: ["cert:holder*"], names: ["jobs/*"], verbs: [read, acquire]}
  - {subjects: ["cert:tenant*"], names: ["tenant/*"], verbs: [read, acquire]}`

// tenant is a client of another policy rule than the holders. It uses one node, and its calls are not recorded.
type tenant struct {
	*client.Client
	conn *transport.Conn
	node int
}

// A tenantCall is repeated by several callers. name is the same for the tenants at all nodes.
type tenantCall func(ctx context.Context, k tenant, name string)

func (k tenant) own(name string) string { return fmt.Sprint(name, "/", k.node) }

func holdFor(ttl time.Duration) tenantCall {
	return func(ctx context.Context, k tenant, name string) { k.hold(ctx, k.own(name), ttl, leases.Forever) }
}

func (k tenant) hold(ctx context.Context, name string, ttl, d time.Duration) {
	if l, err := k.Acquire(ctx, name, client.WithTTL(ttl)); err == nil {
		pause(l.Context(), d)
		l.Release(ctx)
	}
}

// inSession repeats call, with its own lease if one is needed, until the session ends.
func inSession(acquire bool, call func(context.Context, leases.Session, leases.Ref)) tenantCall {
	return func(ctx context.Context, k tenant, name string) {
		s, err := k.conn.Open(ctx, leases.NewID(), "", func(leases.Event) {})
		if err != nil {
			return
		}
		defer s.Close()
		var callers sync.WaitGroup
		defer callers.Wait()
		for i := range 100 {
			callers.Go(func() {
				ref := leases.Ref{Name: k.own(fmt.Sprint(name, "/", i)), Token: 1<<33 + 1}
				for ; ctx.Err() == nil && s.Err() == nil; pause(ctx, 100*time.Millisecond) {
					if acquire {
						g, err := s.Acquire(
							ctx,
							leases.AcquireRequest{Name: ref.Name, Attempt: leases.NewID(), TTL: time.Second},
						)
						if err == nil {
							ref.Token = g.Token
						}
					}
					call(ctx, s, ref)
				}
			})
		}
	}
}

// renewEverywhere renews the same leases in a loop at each node.
func renewEverywhere(ctx context.Context, k tenant, name string) {
	s, err := k.conn.Open(ctx, leases.ID{1}, "", func(leases.Event) {})
	if err != nil {
		return
	}
	defer s.Close()
	var callers sync.WaitGroup
	defer callers.Wait()
	for i := range 64 {
		callers.Go(func() {
			req := leases.AcquireRequest{Name: fmt.Sprint(name, "/", i), Attempt: leases.ID{1}, TTL: leases.DefaultTTL}
			var g leases.Grant
			for ; ctx.Err() == nil && s.Err() == nil; pause(ctx, 50*time.Millisecond) {
				if g.Token == 0 {
					g, _ = s.Acquire(ctx, req)
				} else {
					s.Renew(ctx, []leases.Ref{{Name: req.Name, Token: g.Token}})
				}
			}
		})
	}
}

// reclaimEnded keeps the proof of a lease that it has released, and reclaims and releases it in a loop.
func reclaimEnded(ctx context.Context, k tenant, name string) {
	l, err := k.Acquire(ctx, k.own(name))
	if err != nil {
		return
	}
	l.Release(ctx)
	ended := leases.ReclaimRequest{
		Ref:   leases.Ref{Name: l.Name(), Token: l.Token()},
		Proof: l.Proof(),
		TTL:   leases.DefaultTTL,
	}
	for ; ctx.Err() == nil; pause(ctx, 200*time.Millisecond) {
		s, err := k.conn.Open(ctx, leases.ID{1}, "", func(leases.Event) {})
		if err != nil {
			continue
		}
		for ; ctx.Err() == nil && s.Err() == nil; pause(ctx, 50*time.Millisecond) {
			s.Reclaim(ctx, l.Token().Epoch()+1, []leases.ReclaimRequest{ended})
			s.Release(ctx, ended.Ref)
		}
		s.Close()
	}
}

var tenantCalls = map[string]struct {
	callers int // at each node
	call    tenantCall
}{
	"short TTLs":  {100, holdFor(time.Second)},
	"TTLs of 5s":  {200, holdFor(5 * time.Second)},
	"many leases": {500, holdFor(leases.DefaultTTL)},
	"new leases": {
		100,
		func(ctx context.Context, k tenant, name string) { k.hold(ctx, k.own(name), leases.DefaultTTL, 0) },
	},
	"contention": {200, func(ctx context.Context, k tenant, name string) {
		k.hold(ctx, name, leases.DefaultTTL, 200*time.Millisecond)
	}},
	"waiters": {
		200,
		func(ctx context.Context, k tenant, name string) { k.hold(ctx, name, leases.DefaultTTL, leases.Forever) },
	},
	"checks":            {100, func(ctx context.Context, k tenant, name string) { k.Check(ctx, name, 1<<33+1) }},
	"ended proofs":      {64, reclaimEnded},
	"loops of renewals": {1, renewEverywhere},
	"unknown renewals": {1, inSession(false, func(ctx context.Context, s leases.Session, ref leases.Ref) {
		s.Renew(ctx, []leases.Ref{ref})
	})},
	"unknown releases": {1, inSession(false, func(ctx context.Context, s leases.Session, ref leases.Ref) {
		s.Release(ctx, ref)
	})},
	"abandoned leases": {1, inSession(true, func(ctx context.Context, _ leases.Session, _ leases.Ref) {
		pause(ctx, time.Second)
	})},
}

// startTenants repeats call at each of the nodes until stop is called.
func (l *loadTest) startTenants(callers int, call tenantCall, nodes ...int) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	for _, node := range nodes {
		name := fmt.Sprint("tenant", node)
		l.place(name, l.cfg.Sites[node])
		conn, err := transport.Dial(transport.DialConfig{
			Addrs: []string{l.Addr(node)}, Network: l.Net.Host(name), TLS: l.clientTLS(name),
		})
		if err != nil {
			l.t.Fatal(err)
		}
		k := tenant{client.New(conn, client.WithClock(l.True)), conn, node}
		running.Go(func() {
			<-ctx.Done()
			k.Close(ctx)
			conn.Close()
		})
		for i := range callers {
			running.Go(func() {
				for ; ctx.Err() == nil; pause(ctx, 200*time.Millisecond) {
					call(ctx, k, fmt.Sprint("tenant/", i))
				}
			})
		}
	}
	return func() { cancel(); running.Wait() }
}

// The arbiter has little more than the least capacity that the docs allow.
func TestTenantStopsNoOtherJobInFallbackMode(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	cfg := TwoSites()
	cfg.Policy = twoRules
	for name, tc := range tenantCalls {
		for load, throttle := range map[string]bool{"queued": false, "throttled": true} {
			t.Run(name+"/"+load+"/takeover", func(t *testing.T) {
				if name != "unknown renewals" || !throttle {
					tier.Require(t, tier.Soak)
				}
				runLoadTestOn(t, cfg, 0, 120, func(l *loadTest) {
					l.hold(32, 4, leases.DefaultTTL, 2, 3)
					l.throttle.Store(throttle)
					defer l.startTenants(tc.callers, tc.call, 2, 3)()
					time.Sleep(5 * time.Second)
					l.KillSite("a")
					l.checkJobsRun(leases.DefaultTTL)
					if name == "unknown renewals" {
						l.checkTenantIsNamed(2, 3)
					}
					l.checkNewJobsStart()
				})
			})
			t.Run(name+"/"+load+"/all members", func(t *testing.T) {
				tier.Require(t, tier.Soak)
				runLoadTestOn(t, cfg, 0, 120, func(l *loadTest) {
					l.handOver("fallback")
					time.Sleep(35 * time.Second) // until the grace period ends
					l.hold(32, 4, leases.DefaultTTL, 0, 1, 2, 3)
					l.throttle.Store(throttle)
					defer l.startTenants(tc.callers, tc.call, 0, 1, 2, 3)()
					l.checkJobsRun(30 * time.Second)
					l.checkNewJobsStart()
				})
			})
		}
	}
}

func (l *loadTest) checkTenantIsNamed(nodes ...int) {
	var all []node.QuotaUse
	for _, i := range nodes {
		s := l.Node(i).Status()
		all = append(append(all, s.FullestQuota), s.OtherFullQuotas...)
	}
	if !slices.ContainsFunc(all, func(u node.QuotaUse) bool {
		return u.Rule == "[tenant/*]" && u.Resource == quotas.ArbiterWait && u.Ratio() >= 1
	}) {
		l.Violationf("status shows %+v, want the tenant's wait for the arbiter", all)
	}
}

func (l *loadTest) checkNewJobsStart() {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	began := time.Now()
	const jobs = 4
	for i, k := range l.holders[:jobs] {
		if _, err := k.Acquire(ctx, fmt.Sprint("jobs/new", i)); err != nil {
			l.Violationf("a new job did not start: %w", err)
		}
	}
	l.t.Logf("%d new jobs started in %v", jobs, time.Since(began))
}

// A slow store looks like a congested one, and a rule's quota must not cost it leases then.
func TestQuotaEndsNoLeaseOfALargeRule(t *testing.T) {
	tier.Require(t, tier.Soak)
	cfg := ThreeClouds()
	cfg.Policy = twoRules
	for i := range cfg.Stores {
		cfg.Stores[i].Far = 100 * time.Millisecond
	}
	explore(t, scenario{config: cfg, cost: 50, run: func(c *Cluster) {
		l := &loadTest{Cluster: c}
		l.hold(1000, 60, leases.DefaultTTL, 2, 3)
		c.loseProvider("a")
		l.checkJobsRun(30 * time.Second)
	}})
}
