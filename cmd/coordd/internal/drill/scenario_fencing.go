package drill

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/node"
)

// ledger is the name of the contested lease in the fencing drills.
const ledger = "ledger"

var zombieWorker = scenario{
	Scenario: Scenario{
		Name: "zombie-worker",
		Description: "A worker is paused between checking its lease and writing. " +
			"It resumes and writes after another worker has acquired the lease.",
		Expected: "A lease alone cannot prevent the write. " +
			"The store rejects it because it has seen a higher fencing token.",
		Limit: noInterruptionText,
	},
	run: func(s *script) {
		zombie, successor := s.addClient("zombie"), s.addClient("successor")
		held := s.acquireLedger(zombie)
		s.phase(noInterruption, "worker paused")
		s.do(func() error { return held.Err() }) // the worker checks its lease, which is still valid
		if s.err != nil {
			return
		}
		healed := s.fault("zombie paused just before a write")
		zombie.pause()
		next := s.acquireLedger(successor)
		s.wait(settleTime)
		if s.err != nil {
			return
		}

		s.phase(noInterruption, "worker resumed")
		accepted := held.write() // the worker is unaware of the pause
		zombie.resume()
		if accepted {
			s.err = fmt.Errorf("the store accepted a write with stale token %v", held.Token())
			return
		}
		healed("zombie resumed and wrote with token %v: rejected", held.Token())
		s.awaitLoss(held)
		next.write()
		next.finish()
	},
}

// addClient is newClient as a step.
func (s *script) addClient(name string) (c *drillClient) {
	s.do(func() (err error) {
		c, err = s.newClient(name)
		return err
	})
	return c
}

// acquireLedger acquires the contested lease and writes once.
func (s *script) acquireLedger(c *drillClient) (h *hold) {
	ctx, cancel := context.WithTimeout(s.ctx, s.times.recoveryTimeout())
	defer cancel()
	s.do(func() (err error) {
		h, err = c.acquire(ctx, s.leaseName(ledger), client.WithTTL(s.times.ttl))
		return err
	})
	if s.err == nil {
		s.events.record(LeaseEvent, "%s acquired %s with token %v", c.name, ledger, h.Token())
		h.write()
	}
	return h
}

// awaitLoss waits until the holder notices that its lease has ended.
func (s *script) awaitLoss(h *hold) {
	s.await(h.owner.name+" to notice the loss of its lease", func(view) bool { return h.Err() != nil })
}

// driftRate is the rate of the faulty clock in the clock-drift drill.
const driftRate = 3

var clockDrift = scenario{
	Scenario: Scenario{
		Name: "clock-drift",
		Description: "One node's clock runs at three times the normal rate. " +
			"That node is cut off from the others, and only it reaches the arbiter.",
		Expected: "The node takes over too early and grants a lease that is still held. " +
			"Fencing does not depend on clocks, so the store rejects the earlier holder's writes.",
		Limit: "none",
		NotGuaranteed: map[Invariant]string{
			Authority:  "clock drift exceeds the allowed 1%",
			Exclusion:  "clock drift exceeds the allowed 1%",
			Continuity: "clock drift exceeds the allowed 1%",
		},
	},
	ttl:  3 * time.Second, // a short grace period makes the overlap visible
	skip: localOnly("it needs a simulated clock and would violate the guarantees for all clients"),
	run: func(s *script) {
		fast := s.randomFollower(s.awaitLeader())
		earlier, later := s.addClient("earlier"), s.addClient("later")
		held := s.acquireLedger(earlier)
		if s.err != nil {
			return
		}
		writing, stop := context.WithCancel(s.ctx)
		defer stop()
		s.running.Go(func() { held.keepWriting(writing) })

		s.phase(nil, "only a node with a fast clock reaches the arbiter")
		healed := s.fault("clock of %s runs %d times too fast; the other nodes lose the arbiter", fast, driftRate)
		s.setRate(fast, driftRate)
		s.cutOff(fast)
		s.setArbiterFault(subject.Cut, s.names(fast)...)
		s.partition([]string{earlier.name}, []string{fast})
		s.partition([]string{later.name}, s.names(fast))
		next := s.acquireLedger(later)
		s.awaitLoss(held)
		s.awaitMode(node.ModeFallback)
		if s.err != nil {
			return
		}
		next.finish()

		s.phase(handoverLimit, "clock and partition healed")
		s.setRate(fast, 1)
		s.reconnect()
		healed("clock of %s reset to the normal rate; connectivity restored", fast)
		s.requestFailback()
		s.awaitHealthy()
	},
}

// keepWriting writes periodically while the holder considers its lease valid.
func (h *hold) keepWriting(ctx context.Context) {
	for ctx.Err() == nil && h.Err() == nil {
		h.write()
		h.owner.runner.sleep(ctx, writeInterval)
	}
}
