package fallback

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

const arbiterLatency = 20 * time.Millisecond

// serveLeases starts a Replicator and grants n leases with the default TTL to alice.
func serveLeases(t *testing.T, cfg Config, n int) (r *Replicator, held []leases.Ref) {
	r = New(cfg)
	t.Cleanup(r.Close)
	r.Serve(EpochConfig{Epoch: 2, RaftEpoch: 1, GraceDone: true, Ceiling: leases.DefaultTTL})
	for i := range n {
		op := acquireOf(fmt.Sprint("job", i), alice)
		op.TTL = leases.DefaultTTL
		res, err := do(r, op)
		if err != nil || res.Outcome != table.Granted {
			t.Fatalf("got %v, %v", res.Outcome, err)
		}
		held = append(held, res.Lease.Ref())
	}
	return r, held
}

func renewals(held []leases.Ref) (ops []table.Op) {
	for _, h := range held {
		ops = append(ops, table.Op{Kind: table.KindRenew, Name: h.Name, Session: alice, Token: h.Token})
	}
	return ops
}

// timeRenewal returns how long it takes to renew the leases.
func timeRenewal(t *testing.T, r *Replicator, want table.Outcome, held ...leases.Ref) time.Duration {
	began := time.Now()
	done := make(chan struct{}, len(held))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	r.Extend(ctx, renewals(held), func(i int, res table.Result, err error) {
		if err != nil || res.Outcome != want {
			t.Errorf("%s: got %v, %v, want %v", held[i].Name, res.Outcome, err, want)
		}
		done <- struct{}{}
	})
	for range held {
		<-done
	}
	return time.Since(began)
}

// Even a shard with few leases is paced, or a client that renews in a loop would write it back to back.
func TestOnlyRoutineRenewalsArePaced(t *testing.T) {
	for _, tc := range []struct {
		name           string
		leases         int
		age            time.Duration
		renewed, paced bool
	}{
		{"routine", busyLeases, time.Second, true, true},
		{"few leases", busyLeases - 1, time.Second, true, true},
		{"first renewal", busyLeases, time.Second, false, false},
		{"late renewal", busyLeases, leases.DefaultTTL / 2, true, false},
	} {
		bubble.Test(t, func(t *testing.T) {
			r, held := serveLeases(t, config(newTestStore(arbiterLatency), 1), tc.leases)
			if tc.renewed {
				timeRenewal(t, r, table.Renewed, held[0])
			}
			time.Sleep(tc.age)
			timeRenewal(t, r, table.Renewed, held[1])
			if took := timeRenewal(t, r, table.Renewed, held[0]); took > 2*arbiterLatency != tc.paced {
				t.Errorf("%s: took %v, want paced = %v", tc.name, took, tc.paced)
			}
		})
	}
}

// Otherwise a client could make every node write a shard back to back.
func TestOnlyRepeatedReclaimsArePaced(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, held := serveLeases(t, config(newTestStore(arbiterLatency), 1), busyLeases)
		op := acquireOf(held[0].Name, alice)
		op.Kind, op.Epoch, op.Token, op.TTL = table.KindReclaim, 2, held[0].Token, leases.DefaultTTL
		for i, paced := range []bool{false, true, true} {
			began := time.Now()
			if res, err := do(r, op); err != nil || res.Outcome != table.Renewed {
				t.Fatalf("got %v, %v", res.Outcome, err)
			}
			if took := time.Since(began); took > 3*arbiterLatency != paced {
				t.Errorf("reclaim %d took %v, want paced = %v", i, took, paced)
			}
		}
	})
}

func TestFloodOfRenewalsIsNotPaced(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, held := serveLeases(t, config(newTestStore(arbiterLatency), 1), busyLeases)
		timeRenewal(t, r, table.Renewed, held...)
		if took := timeRenewal(t, r, table.Renewed, slices.Repeat(held[:1], 4*maxBatch)...); took > 2*maxWriteInterval {
			t.Errorf("other leases would wait for %v", took)
		}
	})
}

func TestFloodOfRenewalsDoesNotDelayOtherLeases(t *testing.T) {
	const latency = 150 * time.Millisecond
	for name, target := range map[string]func(own leases.Ref, i int) leases.Ref{
		"one lease":     func(own leases.Ref, _ int) leases.Ref { return own },
		"unknown names": func(own leases.Ref, i int) leases.Ref { return leases.Ref{Name: fmt.Sprint(i), Token: own.Token} },
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				r, held := serveLeases(t, config(newTestStore(latency), 1), busyLeases)
				var flood []leases.Ref
				for i := range maxQueue + 1 {
					flood = append(flood, target(held[0], i))
				}
				for range 3 {
					r.Extend(t.Context(), renewals(flood), func(int, table.Result, error) {})
					if took := timeRenewal(t, r, table.Renewed, held[1:]...); took > maxWriteInterval+3*latency {
						t.Errorf("other leases waited for %v", took)
					}
				}
			})
		})
	}
}

func TestContendedShardIsReadBeforeWriting(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(arbiterLatency)
		a, _ := serveLeases(t, config(store, 1), busyLeases)
		b, _ := serveLeases(t, config(store, 1), 0)
		for i := range 20 {
			if _, err := do([]*Replicator{a, b}[i%2], acquireOf(fmt.Sprint("new", i), alice)); err != nil {
				t.Fatal(err)
			}
		}
		store.set(func() {
			if store.conflicts > 2 {
				t.Errorf("%d conflicts, want at most one per node", store.conflicts)
			}
		})
	})
}

func TestRenewalsDoNotWaitBehindGrants(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, held := serveLeases(t, config(newTestStore(arbiterLatency), leases.DefaultShards), 10)
		for i := range 1000 {
			if err := r.Propose(acquireOf(fmt.Sprint("new", i), alice), func(table.Result, error) {}); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(arbiterLatency / 2)
		if took := timeRenewal(t, r, table.Renewed, held...); took > 3*arbiterLatency {
			t.Errorf("took %v", took)
		}
	})
}

// onePeer implements Peers for a cluster with one other member that responds.
type onePeer struct {
	*Replicator
	store  *testStore // its link to the arbiter
	silent atomic.Bool

	faster bool // its link is much faster than this node's
	lost   bool // there is also a member that never responds
}

// serve starts the other member on the arbiter behind local, and returns the configuration of this node.
func (p *onePeer) serve(t *testing.T, local *testStore, shards uint32) Config {
	p.store = newTestStore(arbiterLatency)
	p.store.Memory = local.Memory
	p.Replicator, _ = serveLeases(t, config(p.store, shards), 0)
	cfg := config(local, shards)
	cfg.Peers = p
	return cfg
}

func (p *onePeer) Addresses() (self string, others []string) {
	if others = []string{"n2"}; p.lost {
		others = append(others, "lost")
	}
	if p.faster {
		return "", others
	}
	return "n1", others
}

func (p *onePeer) Extend(ctx context.Context, address string, ops []table.Op) ([]bool, time.Duration, error) {
	if address == "lost" || p.silent.Load() {
		<-ctx.Done()
		return nil, 0, ctx.Err()
	}
	extended, err := p.ExtendForPeer(ctx, ops)
	return extended, p.RoundTrip(), err
}

func TestLostMemberDoesNotDelayForwarding(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const shards = 8
		store, p := newTestStore(arbiterLatency), &onePeer{lost: true}
		_, held := serveLeases(t, config(store, shards), 4*shards)
		r, _ := serveLeases(t, p.serve(t, store, shards), 0)
		if _, err := r.ConfirmAll(t.Context()); err != nil { // takes one round trip
			t.Fatal(err)
		}
		timeRenewal(t, r, table.Renewed, held...)
		if _, swaps := p.store.counts(); swaps == 0 {
			t.Error("no renewal was forwarded")
		}
	})
}

// A short lease could not wait for a silent member and then for a slow write.
func TestSlowLinkForwardsOnlyLongLeases(t *testing.T) {
	for ttl, forwarded := range map[time.Duration]bool{minSlowLinkTTL - time.Second: false, minSlowLinkTTL: true} {
		bubble.Test(t, func(t *testing.T) {
			p := &onePeer{faster: true}
			r, _ := serveLeases(t, p.serve(t, newTestStore(arbiterLatency), 1), 0)
			op := acquireOf("job", alice)
			op.TTL = ttl
			res, err := do(r, op)
			if err != nil {
				t.Fatal(err)
			}
			timeRenewal(t, r, table.Renewed, res.Lease.Ref())
			if _, swaps := p.store.counts(); swaps > 0 != forwarded {
				t.Errorf("TTL %v: the other member wrote %d times", ttl, swaps)
			}
		})
	}
}

func TestRenewalsSurviveLossOfPreferredMember(t *testing.T) {
	for _, tc := range []struct {
		name  string
		fail  func(*onePeer)
		delay time.Duration
	}{
		{"stopped", func(p *onePeer) { p.Close() }, 0},
		{"silent", func(p *onePeer) { p.silent.Store(true) }, pingInterval + pingTimeout},
		{"arbiter refuses", func(p *onePeer) { p.store.set(func() { p.store.down = true }) }, 0},
		{"arbiter hangs", func(p *onePeer) { p.store.set(func() { p.store.hang = true }) }, time.Second},
	} {
		bubble.Test(t, func(t *testing.T) {
			const shards, slack = 8, 5 * arbiterLatency
			p := &onePeer{}
			r, held := serveLeases(t, p.serve(t, newTestStore(arbiterLatency), shards), 4*shards)
			time.Sleep(time.Second)
			timeRenewal(t, r, table.Renewed, held...)
			if _, swaps := p.store.counts(); swaps == 0 {
				t.Fatal("no renewal was forwarded")
			}
			for _, h := range held {
				timeRenewal(t, r, table.Absent, leases.Ref{Name: h.Name, Token: h.Token + 1})
			}

			tc.fail(p)
			if took := timeRenewal(t, r, table.Renewed, held...); took > tc.delay+pingInterval+slack {
				t.Errorf("%s: the first renewal took %v", tc.name, took)
			}
			time.Sleep(time.Second)
			if took := timeRenewal(t, r, table.Renewed, held...); took > slack {
				t.Errorf("%s: the second renewal took %v", tc.name, took)
			}
		})
	}
}

func TestLoadMonitorDetectsOnlyOverload(t *testing.T) {
	for _, tc := range []struct {
		name                string
		took                time.Duration
		inflight, failEvery int
		want                bool
	}{
		{"busy", arbiterLatency, 40, 0, false},
		{"slow but idle", time.Second, 1, 0, false},
		{"queued", time.Second, 40, 0, true},
		{"throttled", arbiterLatency, 40, 10, true},
		{"down", arbiterLatency, 40, 1, false},
	} {
		m := newLoadMonitor()
		now := never / 2
		m.recordRenewal(now)
		m.record(Load{}, now.Add(-arbiterLatency), now, 1, nil)
		for i := range 200 {
			var err error
			if tc.failEvery > 0 && i%tc.failEvery == 0 {
				err = errors.New("failed")
			}
			now = now.Add(10 * time.Millisecond)
			m.record(Swap{}, now.Add(-tc.took), now, tc.inflight, err)
		}
		if got := m.overloaded(now); got != tc.want {
			t.Errorf("%s: overloaded = %v, want %v", tc.name, got, tc.want)
		}
	}
}

// Each shard takes a read and a write. After the first 4, the 64 shards are installed 16 at a time.
// They are sealed 32 at a time.
func TestInstallAndSealRunConcurrently(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := config(newTestStore(arbiterLatency), leases.DefaultShards)
		began := time.Now()
		installErr := InstallAll(t.Context(), cfg, 2, 1, nil)
		_, sealErr := SealAll(t.Context(), cfg, 3, 1, nil)
		if took, err := time.Since(began), errors.Join(installErr, sealErr); err != nil ||
			took > (10+4)*arbiterLatency {
			t.Errorf("took %v: %v", took, err)
		}
	})
}

// loadRecorder reports each read as it starts.
type loadRecorder struct {
	arbiter.Store
	record func(key string)
}

func (r loadRecorder) Load(ctx context.Context, key string) (arbiter.Register, error) {
	r.record(key)
	return r.Store.Load(ctx, key)
}

func TestInstallYieldsASlowArbiterToHolders(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const latency = 500 * time.Millisecond
		cfg, held := config(newTestStore(latency), leases.DefaultShards), raftLease(alice, try1, 1)
		var mu sync.Mutex // guards starts
		starts, began := map[string]time.Duration{}, time.Now()
		cfg.Store = loadRecorder{cfg.Store, func(key string) {
			mu.Lock()
			defer mu.Unlock()
			starts[key] = time.Since(began)
		}}
		if err := InstallAll(t.Context(), cfg, 2, 1, []*leases.Lease{held}); err != nil {
			t.Fatal(err)
		}
		times := slices.Sorted(maps.Values(starts))
		if times[4] <= 2*latency {
			t.Errorf("the fifth shard started after %v, want a pause after the first four", times[4])
		}
		if got, last := starts[cfg.Key(cfg.Shards.Of(held.Name))], times[len(times)-1]; got != last {
			t.Errorf("the shard with a lease started after %v, want it last, after %v", got, last)
		}
		if took, limit := time.Since(began), yieldPeriod+8*latency; took > limit {
			t.Errorf("took %v, want at most %v", took, limit)
		}
	})
}

// At 150 ms, a shard takes four round trips if one store has missed its last write.
func TestInstallDoesNotPauseAtAToleratedDistance(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const shard = 4 * 150 * time.Millisecond
		began := time.Now()
		if err := InstallAll(t.Context(), config(newTestStore(shard/2), leases.DefaultShards), 2, 1, nil); err != nil {
			t.Fatal(err)
		}
		if took, limit := time.Since(began), shard*(1+leases.DefaultShards/maxConcurrentInstalls); took > limit {
			t.Errorf("took %v, want at most %v", took, limit)
		}
	})
}

// The pause after a burst must outlast the other node's failed write.
func TestBackToBackWriterStarvesNoNodeAtASlowArbiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const latency = 600 * time.Millisecond
		store := newTestStore(latency)
		busy, _ := serveLeases(t, config(store, 1), 0)
		r, held := serveLeases(t, config(store, 1), 1)
		ctx, stop := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		defer writer.Wait()
		defer stop()
		writer.Go(func() {
			for ctx.Err() == nil {
				if res, err := do(busy, acquireOf("short", alice)); err == nil && res.Lease != nil {
					_, _ = do(
						busy,
						table.Op{Kind: table.KindRelease, Name: "short", Session: alice, Token: res.Lease.Token},
					)
				}
			}
		})
		for i := range 50 {
			time.Sleep(2*time.Second + time.Duration(i)*latency/10)
			if took := timeRenewal(t, r, table.Renewed, held...); took > maxBurst+6*latency {
				t.Fatalf("a renewal took %v", took)
			}
		}
	})
}

func TestCongestionDelaysOnlyTheBusyFlow(t *testing.T) {
	now := never / 2
	var logged strings.Builder
	l := newFlowLimiter(leases.DefaultShards, newLoadMonitor(), 0, slog.New(slog.NewTextHandler(&logged, nil)))
	l.peers.Store(3)
	lastStart := func(f flow, n int) (wait time.Duration) {
		for range n {
			wait = l.reserve(f, now).Sub(now)
		}
		return wait
	}
	tenant := rule{id: "tenant"}
	busy := flow{tenant, flowChange}
	if wait := lastStart(busy, 1000); wait != 0 {
		t.Errorf("without congestion, a request waits for %v", wait)
	}
	l.load.record(Load{}, now.Add(-arbiterLatency), now, 1, nil)
	for range 100 {
		now = now.Add(decreaseInterval / 5)
		l.load.record(Load{}, now.Add(-time.Second), now, 1, nil)
	}
	if wait := lastStart(busy, 131); wait.Round(time.Second) != 10*time.Second {
		t.Errorf("130 requests take %v, want 10 saved up and then 12 per second", wait)
	}
	for _, f := range []flow{{rule{id: "other"}, flowChange}, {tenant, flowRead}, {kind: flowChange}} {
		if wait := lastStart(f, leases.DefaultShards); wait != 0 {
			t.Errorf("%v waits for %v", f, wait)
		}
	}
	for _, f := range []flow{{tenant, flowResume}, {tenant, flowRoutine}, {kind: flowRenew}} {
		if wait := lastStart(f, 1000); wait != 0 {
			t.Errorf("%v waits for %v", f, wait)
		}
	}
	for r, refused := range map[rule]bool{tenant: true, {id: "quiet"}: false} {
		if err := l.checkGrant(r, true, now); errors.Is(err, ErrOverloaded) != refused {
			t.Errorf("an acquire of %v got %v", r, err)
		}
	}
	for i, admitted := range []bool{true, true, false} {
		if (l.admitList(tenant, now) == now) != admitted {
			t.Errorf("list %d: want admitted = %v", i, admitted)
		}
	}
	if all := l.use(now.Add(reportPeriod - 1)); len(all) != 1 || all[0].Ratio() < 1 {
		t.Errorf("got %v, want the tenant above its limit", all)
	}
	now = now.Add(2 * reportPeriod)
	if all, err := l.use(now), l.checkGrant(rule{id: "quiet"}, true, now); all != nil || err == nil {
		t.Errorf("got %v and %v, want no rule as the cause, and so no grants under overload", all, err)
	}
	if wait := lastStart(busy, 1000); wait != 0 {
		t.Errorf("after the congestion, a request waits for %v", wait)
	}
	if lines := strings.Split(logged.String(), "\n"); len(lines) != 3 || !strings.Contains(lines[1], "no longer") {
		t.Errorf("want the start and the end of the overload in the log, got:\n%s", &logged)
	}
}

func TestOnlySevereCongestionDelaysRenewals(t *testing.T) {
	for _, tc := range []struct {
		name             string
		took             time.Duration
		failures         int // of 10
		changes, renewal bool
	}{
		{"a slower store", 400 * time.Millisecond, 0, false, false},
		{"a queue", 600 * time.Millisecond, 0, true, false},
		{"a long queue", 1200 * time.Millisecond, 0, true, true},
		{"few failures", arbiterLatency, 1, false, false},
		{"some failures", arbiterLatency, 3, true, false},
		{"many failures", arbiterLatency, 7, true, true},
		{"an outage", arbiterLatency, 10, false, false},
	} {
		now := never / 2
		l := newFlowLimiter(leases.DefaultShards, newLoadMonitor(), now, slog.New(slog.DiscardHandler))
		l.load.record(Load{}, now.Add(-arbiterLatency), now, 1, nil)
		for i := range 2500 {
			var err error
			if now = now.Add(10 * time.Millisecond); i%10 < tc.failures {
				err = errLost
			}
			l.load.record(Load{}, now.Add(-tc.took), now, 1, err)
		}
		limited := func(kind flowKind) bool { return l.spareOf(flow{rule{id: "r"}, kind}, now) <= firstSpare }
		if limited(flowChange) != tc.changes || limited(flowRenew) != tc.renewal {
			t.Errorf("%s: limits changes = %v, renewals = %v", tc.name, limited(flowChange), limited(flowRenew))
		}
	}
}

func TestCongestionLimitsTheRenewalWritesOfAShard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		store := newTestStore(arbiterLatency)
		r, held := serveLeases(t, config(store, 1), 1)
		time.Sleep(time.Second)
		for _, err := range []error{nil, errLost, nil} {
			for now, i := r.cfg.Clock.Now(), 0; i < congestedScore; i++ {
				r.load.record(Load{}, now.Add(-arbiterLatency), now, 1, err)
			}
		}
		timeRenewal(t, r, table.Renewed, held...)
		if took := timeRenewal(t, r, table.Renewed, held...); took > maxWriteInterval+arbiterLatency {
			t.Errorf("one of few renewals took %v", took)
		}
		for range leases.DefaultShards { // as if the other shards had renewals too
			r.flows.reserve(allRoutine, r.cfg.Clock.Now())
		}
		timeRenewal(t, r, table.Renewed, held...)
		if took := timeRenewal(
			t,
			r,
			table.Renewed,
			held...); took < routinePause ||
			took > routinePause+maxWriteInterval {
			t.Errorf("a renewal took %v", took)
		}
		if all := r.QuotaUse(); len(all) != 1 || all[0].Ratio() < 1 || all[0].Flag == "" {
			t.Errorf("got %v, want the pause as a limit of the cluster", all)
		}
		time.Sleep(latePeriod)
		timeRenewal(t, r, table.Renewed, held...)
		if took := timeRenewal(t, r, table.Renewed, held...); took > maxWriteInterval+arbiterLatency {
			t.Errorf("after the congestion, a renewal took %v", took)
		}
	})
}

func TestRenewalIsRetriedOnlyIfTheArbiterResponds(t *testing.T) {
	for _, tc := range []struct {
		name string
		fail func(*testStore)
		want error
	}{
		{"refused", func(s *testStore) { s.down = true }, leases.ErrUnavailable},
		{"lost", func(s *testStore) { s.lossRate = 1 }, leases.ErrUnknownOutcome},
	} {
		bubble.Test(t, func(t *testing.T) {
			store := newTestStore(arbiterLatency)
			r, held := serveLeases(t, config(store, 1), 1)
			store.set(func() { tc.fail(store) })
			time.AfterFunc(loadWindow/2, func() { store.set(func() { store.down, store.lossRate = false, 0 }) })
			timeRenewal(t, r, table.Renewed, held...)

			store.set(func() { tc.fail(store) })
			began := time.Now()
			_, err := do(r, renewals(held)[0])
			if took := time.Since(began); !errors.Is(err, tc.want) || took > loadWindow+2*maxWriteInterval {
				t.Errorf("%s: got %v after %v, want %v", tc.name, err, took, tc.want)
			}
		})
	}
}

func TestPingShowsTheStateOfTheArbiter(t *testing.T) {
	for latency, want := range map[time.Duration]error{arbiterLatency: nil, 2 * queueDelay: ErrOverloaded} {
		bubble.Test(t, func(t *testing.T) {
			store := newTestStore(latency)
			cfg := config(store, 1)
			cfg.Timeout = defaultTimeout
			r, held := serveLeases(t, cfg, 1)
			if err := r.Ping(); !errors.Is(err, want) {
				t.Errorf("with a round trip of %v, got %v", latency, err)
			}
			store.set(func() { store.hang = true })
			r.Extend(t.Context(), renewals(held), func(int, table.Result, error) {})
			time.Sleep(minStall + maxWriteInterval + 2*latency)
			for range 20 { // requests time out and start again meanwhile
				if err := r.Ping(); !errors.Is(err, leases.ErrUnavailable) {
					t.Fatalf("from a silent arbiter, got %v", err)
				}
				time.Sleep(pingInterval)
			}
		})
	}
}

func TestOutageEndsThePauseOfRenewals(t *testing.T) {
	for outage, want := range map[time.Duration]bool{loadWindow / 2: true, 2 * loadWindow: false} {
		m, now := newLoadMonitor(), never/2
		m.record(Load{}, now.Add(-arbiterLatency), now, 1, nil)
		for range 20 {
			now = now.Add(outage / 20)
			m.record(Load{}, now.Add(-arbiterLatency), now, 1, errLost)
		}
		if m.record(Load{}, now.Add(-arbiterLatency), now, 1, nil); m.congested(now) != want {
			t.Errorf("after failures for %v, want congested = %v", outage, want)
		}
	}
}

func TestNodeIsOutpacedOnlyByAMuchFasterMember(t *testing.T) {
	const fast, slow = 100 * time.Millisecond, 600 * time.Millisecond
	for name, tc := range map[string]struct {
		own           []time.Duration // negative for a failure
		waiting, peer time.Duration
		want          bool
	}{
		"slow":                  {[]time.Duration{fast, slow, slow, slow}, 0, fast, true},
		"a few slow responses":  {[]time.Duration{fast, slow, slow}, 0, fast, false},
		"both slow":             {[]time.Duration{slow, slow, slow}, 0, slow / 2, false},
		"earlier release":       {[]time.Duration{slow, slow, slow}, 0, 0, false},
		"silent":                {[]time.Duration{fast}, slow, fast, true},
		"failing":               {[]time.Duration{fast, -slow / 2, -slow / 2}, 0, fast, true},
		"responds after a loss": {[]time.Duration{fast, -slow, fast}, 0, fast, false},
	} {
		m, now := newLoadMonitor(), never/2
		for _, took := range tc.own {
			began, err := now, errLost
			if now = now.Add(took.Abs()); took > 0 {
				err = nil
			}
			m.record(Load{}, began, now, 1, err)
		}
		began, now := now, now.Add(tc.waiting)
		if m.recordPeer(tc.peer, began, now); m.outpaced(now) != tc.want {
			t.Errorf("%s: want outpaced = %v", name, tc.want)
		}
	}
}

func TestForwardedRenewalShowsAFasterMember(t *testing.T) {
	for forward, want := range map[time.Duration]bool{100 * time.Millisecond: true, 400 * time.Millisecond: false} {
		m, now := newLoadMonitor(), never/2
		for range m.latency.last {
			if m.recordForward(now.Add(-forward), now); m.outpaced(now) {
				t.Error("a few slow responses were enough")
			}
			m.record(Load{}, now.Add(-500*time.Millisecond), now, 1, nil)
		}
		if m.recordForward(now.Add(-forward), now); m.outpaced(now) != want {
			t.Errorf("after a forwarded renewal of %v, want outpaced = %v", forward, want)
		}
	}
}

// If all members' writes are slow, one that seemed fast would become a second writer of the others' shards.
func TestFastReadsDoNotMakeAMemberFast(t *testing.T) {
	m, now := newLoadMonitor(), never/2
	expect := func(when string, waiting, want time.Duration) {
		for range m.latency.last {
			m.record(Load{}, now.Add(-arbiterLatency), now, 1, nil)
		}
		if got := m.slowestRecent(now.Add(-waiting), now); got != want {
			t.Errorf("%s: got %v, want %v", when, got, want)
		}
	}
	expect("before any write", 0, 0)
	m.record(Swap{}, now.Add(-time.Second), now, 1, nil)
	expect("after a slow write", 0, time.Second)
	expect("with a slower request in flight", 2*time.Second, 2*time.Second)
}

func TestWaitingRenewalsMoveToAFasterMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const shards = 8
		store, p := newTestStore(arbiterLatency), &onePeer{}
		cfg := p.serve(t, store, shards)
		cfg.Timeout = defaultTimeout
		r, held := serveLeases(t, cfg, 4*shards)
		time.Sleep(time.Second)
		store.set(func() { store.hang = true })
		if took := timeRenewal(t, r, table.Renewed, held...); took > 1500*time.Millisecond {
			t.Errorf("the renewals took %v", took)
		}
	})
}

func TestOutpacedNodeGivesUpItsShards(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, _ := serveLeases(t, config(newTestStore(25*arbiterLatency), 1), 8)
		now := r.cfg.Clock.Now()
		r.load.recordPeer(arbiterLatency, now, now)
		if _, err := r.ExtendForPeer(t.Context(), nil); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("got %v, want a failed ping", err)
		}
		time.Sleep(2 * loadWindow)
		if _, err := r.ExtendForPeer(t.Context(), nil); err != nil {
			t.Error(err)
		}
	})
}

func TestReclaimIsForwardedOnlyWithItsQuota(t *testing.T) {
	ofName, other := &quotas.Quota{ID: "name", Percent: 90}, &quotas.Quota{ID: "other", Percent: 1}
	for quota, want := range map[*quotas.Quota]bool{ofName: true, other: false} {
		bubble.Test(t, func(t *testing.T) {
			cfg := config(newTestStore(2*queueDelay), 1)
			cfg.NameQuota = func(string) *quotas.Quota { return ofName }
			r := New(cfg)
			defer r.Close()
			r.Serve(EpochConfig{Epoch: 2, RaftEpoch: 1, GraceEnd: never, Ceiling: leases.DefaultTTL})
			r.drivers[0].preferred.Store(&peer{})
			time.Sleep(2 * pollWithLeases)
			op := table.Op{Kind: table.KindReclaim, Name: "a", TTL: leases.DefaultTTL, Quota: quota}
			if got := r.route(op) != nil; got != want {
				t.Errorf("with the quota %q, forwarded = %v", quota.ID, got)
			}
		})
	}
}

// Requests that resume a lease never wait, so a client must not be able to repeat them.
func TestEachLeaseResumesOnce(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := New(config(newTestStore(arbiterLatency), 1))
		defer r.Close()
		r.Serve(EpochConfig{Epoch: 2, RaftEpoch: 1, GraceEnd: never, Ceiling: leases.DefaultTTL})
		l := raftLease(alice, try1, 1)
		reclaim := table.Op{Kind: table.KindReclaim, Epoch: 2, Name: l.Name, Session: alice, Token: l.Token, TTL: l.TTL}
		renew, release, early, long := reclaim, reclaim, reclaim, reclaim
		renew.Kind, release.Kind, early.Epoch, long.TTL = table.KindRenew, table.KindRelease, 3, time.Hour
		for i, step := range []struct {
			op   table.Op
			want flowKind
		}{
			{renew, flowResume},
			{renew, flowUnknown},
			{long, flowUnknown},
			{reclaim, flowResume},
			{early, flowUnknown},
			{renew, flowResume},
			{renew, flowRenew},
			{reclaim, flowRenew},
			{release, flowChange},
			{reclaim, flowRenew},
		} {
			r.drivers[0].inspect(func() {
				if got := r.drivers[0].shard.kindOf(step.op, true); got != step.want {
					t.Errorf("step %d: got kind %d, want %d", i, got, step.want)
				}
			})
			_, _ = do(r, step.op)
		}
	})
}

func TestFloodOfOneRuleLeavesRoomInAShard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := config(newTestStore(arbiterLatency), 1)
		cfg.NameQuota = func(name string) *quotas.Quota { return &quotas.Quota{ID: name[:1], Percent: 25} }
		r, held := serveLeases(t, cfg, 2)
		for _, name := range []string{held[0].Name, "j-unknown"} {
			flood := slices.Repeat([]leases.Ref{{Name: name, Token: held[0].Token}}, maxQueue)
			r.Extend(t.Context(), renewals(flood), func(int, table.Result, error) {})
		}
		var calls sync.WaitGroup
		defer calls.Wait()
		calls.Go(func() { timeRenewal(t, r, table.Renewed, held[1]) })
		if res, err := do(r, acquireOf("other", alice)); err != nil || res.Outcome != table.Granted {
			t.Errorf("got %v, %v", res.Outcome, err)
		}
	})
}
