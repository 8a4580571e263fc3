package lessor

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// tenantQuota has room for two small leases in a shard of leases.MinShardBytes, which holds three.
var tenantQuota = &quotas.Quota{Rule: "tenant", Names: []quotas.Pattern{"t/*"}, Percent: 70, MaxTTL: time.Minute}

func openTenant(t *testing.T, le *Lessor) *session {
	s := openSession(t, le)
	s.quota = func(string) *quotas.Quota { return tenantQuota }
	return s
}

// inFirstShard returns n requests for names that share a shard.
func inFirstShard(shards leases.Shards, prefix string, n int) (all []leases.AcquireRequest) {
	for i := 0; len(all) < n; i++ {
		c := newRequest(0)
		if c.Name = fmt.Sprint(prefix, i); shards.Of(c.Name) == 0 {
			all = append(all, c)
		}
	}
	return all
}

func wantOverQuota(t *testing.T, what string, err error) {
	t.Helper()
	if _, ok := errors.AsType[*quotas.Error](err); !ok || !errors.Is(err, leases.ErrExhausted) {
		t.Errorf("%s: got %v, want the quota", what, err)
	}
}

// testQuota checks a lessor. settle lets the proposed ops complete.
func testQuota(t *testing.T, shards leases.Shards, first, second *Lessor, settle func()) {
	ctx, requests := t.Context(), inFirstShard(shards, "t/", 4)
	a, b := openTenant(t, first), openTenant(t, second)
	acquire := func(s *session, c leases.AcquireRequest) acquireResult {
		got := goAcquire(ctx, s, c)
		settle()
		return received(t, got)
	}
	held := acquire(openSession(t, first), requests[0]) // it counts, although its holder has no quota
	one, two := goAcquire(ctx, a, requests[1]), goAcquire(ctx, b, requests[2])
	settle()
	won, lost := received(t, one), received(t, two)
	if won.err != nil {
		won, lost, a, b, requests[1] = lost, won, b, a, requests[2]
	}
	if held.err != nil || won.err != nil {
		t.Fatal("a lease within the quota was refused")
	}
	wantOverQuota(t, "a concurrent acquire", lost.err)
	if got := acquire(openSession(t, second), inFirstShard(shards, "other/", 1)[0]); got.err != nil {
		t.Errorf("another client: %v", got.err)
	}
	if u := second.QuotaUse([]*quotas.Quota{tenantQuota})[0]; u.Ratio() < 0.8 || u.Ratio() > 1 {
		t.Errorf("got the use %+v, want it almost full", u)
	}

	// A transfer to a larger lease only releases, which makes room for a small one.
	larger := requests[1]
	larger.Attempt, larger.Wait, larger.Attributes = leases.NewID(), leases.Forever, make([]byte, 90)
	waits := goAcquire(ctx, a, larger)
	ref := leases.Ref{Name: larger.Name, Token: won.grant.Token}
	go a.Transfer(ctx, ref, proof.WaiterID(a.id, larger.Attempt))
	settle()
	wantOverQuota(t, "the successor", received(t, waits).err)
	if got := acquire(b, requests[3]); got.err != nil {
		t.Errorf("after a release: %v", got.err)
	}
	checkIdle(t, a.lessor)
}

func TestQuotaOfWaitersAndAcquiresInFlight(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessorWith(t, func(c *Config, _ *RaftConfig) { c.Limits.Inflight, c.Limits.Waiters = 4, 4 })
		quota := &quotas.Quota{Rule: "tenant", Percent: 50, MaxTTL: time.Minute}
		tenant, other := openSession(t, le), openSession(t, le)
		tenant.quota = func(string) *quotas.Quota { return quota }
		acquire := func(s *session, name string) <-chan acquireResult {
			c := newRequest(leases.Forever)
			c.Name = name
			defer synctest.Wait()
			return goAcquire(t.Context(), s, c)
		}
		for _, name := range []string{"a", "b", "a", "b"} {
			acquire(tenant, name)
		}
		wantOverQuota(t, "a third acquire in flight", received(t, acquire(tenant, "c")).err)
		wantOverQuota(t, "a third waiter", received(t, acquire(tenant, "a")).err)
		granted := acquire(other, "d")
		acquire(other, "d")
		log.commitAll()
		if got := received(t, granted); got.err != nil || le.Stats().Waiters != 3 {
			t.Errorf("another client: got %v, and %d waiters in all", got.err, le.Stats().Waiters)
		}
		tenant.Close()
		synctest.Wait()
		for _, u := range quota.Counts() {
			if u.Used != 0 {
				t.Errorf("after the session: got %+v", u)
			}
		}
	})
}

func TestQuotaInRaftMode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shards := leases.Shards{Count: 4, Bytes: leases.MinShardBytes}
		le, log, _ := startLessorWith(t, func(_ *Config, r *RaftConfig) {
			adopt := fsm.Entry{Term: 1, Ops: []table.Op{{Kind: table.KindAdopt, Epoch: 1, Shards: shards}}}
			r.FSM.Apply(&raft.Log{Term: 1, Data: adopt.Encode()})
		})
		testQuota(t, shards, le, le, log.commitAll)
	})
}

// Each member has a stale copy of the shard when it gets its request.
func TestQuotaInFallbackMode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 2, true)
		testQuota(t, f.config.Shards, f.nodes[0], f.nodes[1], func() { time.Sleep(pollDelay) })
	})
}

// The tenant has kept the proofs of leases that it released before the takeover.
func TestReclaimsOfEndedLeasesLeaveRoomForOthers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFallbackCluster(t, 1, false)
		reclaim := func(s *session, prefix string, n int) []error {
			var held []leases.ReclaimRequest
			for _, c := range inFirstShard(f.config.Shards, prefix, n) {
				ref := leases.Ref{Name: c.Name, Token: tokens.New(fallbackEpoch-1, 7)}
				held = append(held, leases.ReclaimRequest{Ref: ref, TTL: time.Minute, Attributes: make([]byte, 512)})
			}
			errs, err := s.Reclaim(t.Context(), fallbackEpoch, withProofs(held))
			if err != nil {
				t.Fatal(err)
			}
			return errs
		}
		errs := reclaim(openTenant(t, f.nodes[0]), "t/", 1000)
		wantOverQuota(t, "the last reclaim", errs[len(errs)-1])
		if err := errors.Join(reclaim(openSession(t, f.nodes[0]), "other/", 50)...); err != nil {
			t.Errorf("another client: %v", err)
		}
	})
}

func TestLeasesWithoutShardsAreLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		quota := &quotas.Quota{Rule: "t", Names: []quotas.Pattern{"t/*"}, Percent: 50, MaxTTL: time.Minute}
		le, log, _ := startLessorWith(t, func(c *Config, _ *RaftConfig) { c.Limits.Leases = 4 })
		tenant, other := openSession(t, le), openSession(t, le)
		tenant.quota = func(string) *quotas.Quota { return quota }
		start := func(s *session, name string, wait time.Duration) <-chan acquireResult {
			c := newRequest(wait)
			c.Name = name
			return goAcquire(t.Context(), s, c)
		}
		acquire := func(s *session, name string) acquireResult {
			got := start(s, name, 0)
			log.commitAll()
			return received(t, got)
		}
		release := func(s *session, name string, got acquireResult) {
			go s.Release(t.Context(), leases.Ref{Name: name, Token: got.grant.Token})
			synctest.Wait()
			log.commitAll()
		}

		first := acquire(other, "t/1") // it counts, although its holder has no quota
		inflight := start(tenant, "t/2", 0)
		wantOverQuota(t, "a concurrent acquire", acquire(tenant, "t/3").err)
		second := received(t, inflight)
		wantOverQuota(t, "a later acquire", acquire(tenant, "t/3").err)
		if err := errors.Join(second.err, acquire(other, "a").err, acquire(other, "b").err); err != nil {
			t.Fatalf("within the limits: %v", err)
		}
		if err := acquire(other, "c").err; !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("got %v, want the cluster's limit", err)
		}
		if use := le.QuotaUse([]*quotas.Quota{quota}); len(use) != 1 || use[0].Ratio() != 1 {
			t.Errorf("got the use %+v, want it full", use)
		}

		waiter := start(tenant, "t/1", leases.Forever)
		release(other, "t/1", first)
		if err := received(t, waiter).err; err != nil {
			t.Errorf("a handover at the limit: %v", err)
		}
		release(tenant, "t/2", second)
		if err := acquire(tenant, "t/3").err; err != nil {
			t.Errorf("after a release: %v", err)
		}
	})
}

func TestLeasesInADomainAreLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, s := startDomain(t)
		d.cfg.Limits.Leases = 1
		d.AddBlock(testBlock)
		if acquireNow(s, "@d/a", time.Minute).Token == 0 || acquireNow(s, "@d/b", time.Minute).Token != 0 {
			t.Error("want only the first lease on the direct path")
		}
		c := newRequest(0)
		c.Name = "@d/b"
		if err := received(t, goAcquire(t.Context(), s.session, c)).err; !errors.Is(err, leases.ErrExhausted) {
			t.Errorf("got %v, want the domain's limit", err)
		}
	})
}

// openInDomain returns a session whose rule has 50% and one pattern.
func openInDomain(t *testing.T, d *Domain, names quotas.Pattern) (*domainSession, *quotas.Quota) {
	t.Helper()
	q := &quotas.Quota{Rule: string(names), Names: []quotas.Pattern{names}, Percent: 50, MaxTTL: time.Minute}
	s, err := d.Open(leases.NewID(), leases.Info{}, func(leases.Event) {}, func(string) *quotas.Quota { return q })
	if err != nil {
		t.Fatal(err)
	}
	return s.(*domainSession), q
}

func TestQuotaInASharedDomain(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d, other := startDomain(t)
		d.cfg.Limits.Leases = 4
		d.AddBlock(testBlock)
		tenant, quota := openInDomain(t, d, "@d/t/*")
		acquire := func(name string) error {
			c := newRequest(0)
			c.Name = name
			return received(t, goAcquire(t.Context(), tenant.session, c)).err
		}
		quota.Add(quotas.CountInflight, 10)               // outside the domain
		first := acquireNow(other, "@d/t/1", time.Minute) // it counts, although its holder has no quota
		if err := acquire("@d/t/2"); err != nil {
			t.Fatalf("within the quota: %v", err)
		}
		wantOverQuota(t, "a third lease", acquire("@d/t/3"))
		if acquireNow(tenant, "@d/t/4", time.Minute).Token != 0 {
			t.Error("the direct path exceeded the quota")
		}
		if acquireNow(other, "@d/other", time.Minute).Token == 0 {
			t.Error("another client was refused")
		}
		elsewhere := &quotas.Quota{Names: []quotas.Pattern{"@e/t/*"}, Percent: 50}
		use := d.QuotaUse([]*quotas.Quota{quota, elsewhere})
		if len(use) != 2 || use[0].Ratio() != 0.75 || use[1].Ratio() != 1 {
			t.Errorf("got the use %+v, want 3 of 4 in all, and the rule's part full", use)
		}
		other.ReleaseNow(first)
		if err := acquire("@d/t/3"); err != nil {
			t.Errorf("after a release: %v", err)
		}
	})
}

func TestRuleForAWholeDomainMayFillIt(t *testing.T) {
	for _, names := range []quotas.Pattern{"@d/*", "@d*", "*"} {
		bubble.Test(t, func(t *testing.T) {
			d, _ := startDomain(t)
			d.cfg.Limits.Leases = 4
			d.AddBlock(testBlock)
			s, quota := openInDomain(t, d, names)
			for i := range 4 {
				acquireNow(s, fmt.Sprint("@d/", i), time.Minute)
			}
			if use := d.QuotaUse([]*quotas.Quota{quota}); len(use) != 1 || use[0].Ratio() != 1 {
				t.Errorf("%s: got the use %+v, want only a full domain", names, use)
			}
		})
	}
}

// The new delegate has less memory, so the rule is above its quota after the handover.
func TestInheritedLeasesMayExceedAQuota(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		old, s := startDomain(t)
		old.AddBlock(testBlock)
		var held []leases.Ref
		for i := range 3 {
			held = append(held, acquireNow(s, fmt.Sprint("@d/t/", i), time.Minute))
		}
		inherited, _ := old.Freeze(false)
		cfg := old.cfg
		cfg.Limits.Leases = 4
		d := NewDomain(cfg, leases.Ref{Name: "@d", Token: tokens.New(1, 200)}, lastingDelegation{}, inherited)
		d.Init(t.Context())
		d.AddBlock(table.Block{First: tokens.New(1, 201), Count: 100, Stride: 1})
		tenant, _ := openInDomain(t, d, "@d/t/*")
		c := newRequest(leases.Forever)
		c.Name = "@d/t/new"
		wantOverQuota(t, "a new lease", received(t, goAcquire(t.Context(), tenant.session, c)).err)

		if errs, err := d.renew(t.Context(), s.id, held); err != nil || errors.Join(errs...) != nil {
			t.Errorf("a renewal: %v, %v", err, errs)
		}
		c.Name, c.Attempt = held[0].Name, leases.NewID()
		successor := goAcquire(t.Context(), tenant.session, c)
		_, err := d.transfer(t.Context(), s.id, held[0], proof.WaiterID(tenant.id, c.Attempt))
		if err := errors.Join(err, received(t, successor).err); err != nil {
			t.Errorf("a transfer: %v", err)
		}
		if err := d.release(t.Context(), s.id, held[1]); err != nil {
			t.Errorf("a release: %v", err)
		}
	})
}
