package drill

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/node"
)

// Once the cluster has settled, the drill starts a timed acquire at each interval.
const (
	timedAcquireInterval = 200 * time.Millisecond
	timedAcquireLimit    = time.Second
)

var linkFlapping = scenario{
	Scenario: Scenario{
		Name: "link-flapping",
		Description: "The link between the two sites is down for a third of the time, in cuts too short for a " +
			"takeover. A holder dies as this begins.",
		Expected: "Unless one site has a quorum, the nodes take over once, and fail back only after the link heals. " +
			"Nine of ten acquires succeed, and the dead holder's name is free within two TTLs and 15 seconds.",
	},
	limit: timings.unstableQuorum,
	run: func(s *script) {
		dead := s.addClient("dead")
		successor := s.addClient("successor")
		timed := s.addClient("timed")
		s.acquireLedger(dead)
		if s.err != nil {
			return
		}

		s.phase(s.times.unstableQuorum(), "link flapping")
		down, up := s.times.flap()
		healed := s.fault("link between sites %s and %s down for %v in every %v; a holder of %s killed",
			s.sites[0], s.sites[1], down, down+up, ledger)
		s.links.Kill(dead.name)
		inherited := s.background(successor.inheritLedger)
		check := s.flapUntilSettled()

		s.phase(noInterruption, "link still flapping")
		measured := s.background(timed.checkAvailability)
		for s.err == nil && (measured.pending() || inherited.pending()) {
			s.flapOnce()
			s.do(check)
		}

		s.do(inherited.wait)
		s.do(measured.wait)

		s.phase(handoverLimit, "link healed")
		healed("the link stays up")
		s.awaitFailback(s.times.stabilityPeriod())
		s.awaitHealthy()
	},
}

// flapOnce cuts the link between the sites, restores it, and waits until the next cut is due.
func (s *script) flapOnce() {
	down, up := s.times.flap()

	s.partitionSites()
	s.wait(down)

	s.reconnect()
	s.wait(up)
}

// flapUntilSettled flaps the link until the cluster no longer depends on it. The returned step fails if the
// cluster has changed its authority again since.
func (s *script) flapUntilSettled() (check func() error) {
	// A site with a quorum needs the link only while the leader is at the other one. The cluster takes over
	// only if that happens twice.
	if s.times.unevenSites {
		end := s.clock.Now().Add(s.times.members().StabilityMargin)
		for s.err == nil && s.clock.Now().Before(end) {
			s.flapOnce()
		}

		return s.checkNoFailback(s.currentView().newest())
	}

	timeout := s.times.recoveryTimeout()
	deadline := s.clock.Now().Add(timeout)
	for s.err == nil && !s.currentView().grantsIn(node.ModeFallback) {
		if deadline.Before(s.clock.Now()) {
			s.err = fmt.Errorf("no grants in fallback mode after the link has flapped for %v (%v)",
				timeout, s.currentView())
		}

		s.flapOnce()
	}

	return s.checkNoFailback(s.currentView().newest())
}

// checkNoFailback returns a step that fails if the cluster has left a fallback epoch that settled or an earlier
// call has shown.
func (s *script) checkNoFailback(settled node.AuthorityStatus) func() error {
	return func() error {
		root := s.currentView().newest()
		if settled.Mode != node.ModeFallback {
			settled = root
			return nil
		}

		if root.Epoch > settled.Epoch {
			return fmt.Errorf("the cluster left fallback epoch %d while the link was flapping (%v)",
				settled.Epoch, s.currentView())
		}

		return nil
	}
}

// inheritLedger fails unless the contested lease, whose holder has just died, is granted within its bound.
func (c *drillClient) inheritLedger(ctx context.Context) error {
	r := c.runner
	began := r.clock.Now()
	bound := r.times.deadHolderBound()

	ctx, cancel := context.WithTimeout(ctx, bound)
	defer cancel()

	h, err := c.acquire(ctx, r.leaseName(ledger), client.WithTTL(r.times.ttl))
	if err != nil {
		return fmt.Errorf("the dead holder's name was not free within %v: %w", bound, err)
	}

	r.events.record(LeaseEvent, "%s acquired %s with token %v, %.1fs after its holder died",
		c.name, ledger, h.Token(), r.clock.Now().Sub(began).Seconds())
	h.write()

	return nil
}

// checkAvailability fails unless nine of ten timed acquires succeed. It takes a stability period, after which a
// cluster that overlooked the later cuts would fail back.
func (c *drillClient) checkAvailability(ctx context.Context) error {
	r := c.runner
	total := int64(r.times.stabilityPeriod() / timedAcquireInterval)

	// The requests overlap, because an outage would otherwise count as a single failure.
	var succeeded atomic.Int64
	var requests sync.WaitGroup
	for n := int64(0); n < total && ctx.Err() == nil; n++ {
		requests.Go(func() {
			if c.acquireInTime(ctx, fmt.Sprintf("timed-%d", n)) {
				succeeded.Add(1)
			}
		})
		r.sleep(ctx, timedAcquireInterval)
	}

	requests.Wait()

	text := fmt.Sprintf("%d of %d acquires succeeded within %v", succeeded.Load(), total, timedAcquireLimit)
	if 10*succeeded.Load() < 9*total {
		return fmt.Errorf("only %s", text)
	}

	r.events.record(GrantsEvent, "%s", text)

	return nil
}

// acquireInTime reports whether a free name is granted within timedAcquireLimit, and releases it.
func (c *drillClient) acquireInTime(ctx context.Context, name string) bool {
	ctx, cancel := context.WithTimeout(ctx, timedAcquireLimit)
	defer cancel()

	h, err := c.tryAcquire(ctx, c.runner.leaseName(name), client.WithTTL(c.runner.times.ttl))
	if err != nil {
		return false
	}

	h.finish()

	return true
}
