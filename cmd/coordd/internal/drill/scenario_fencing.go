package drill

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/node"
)

// ledger is the name of the contested lease in the fencing drills.
const ledger = "ledger"

var zombieWorker = scenario{
	Scenario: Scenario{
		Name:        "zombie-worker",
		Description: "A worker is paused between checking its lease and writing. It resumes and writes after another worker has acquired the lease.",
		Expected:    "A lease alone cannot prevent the write. The store rejects it because it has seen a higher fencing token.",
		Limit:       noInterruptionText,
	},
	run: func(ctx context.Context, r *runner) error {
		zombie, err := r.newClient("zombie")
		if err != nil {
			return err
		}
		successor, err := r.newClient("successor")
		if err != nil {
			return err
		}
		held, err := zombie.acquireLedger(ctx)
		if err != nil {
			return err
		}
		held.write()
		r.events.phase(noInterruption, "worker paused")
		if err := held.Err(); err != nil { // the worker checks its lease, which is still valid
			return err
		}
		healed := r.events.fault("zombie paused just before a write")
		zombie.pause()
		next, err := successor.acquireLedger(ctx)
		if err != nil {
			return err
		}
		next.write()
		r.sleep(ctx, time.Second)
		r.events.phase(noInterruption, "worker resumed")
		accepted := held.write() // the worker is unaware of the pause
		zombie.resume()
		healed("zombie resumed and wrote with token %v: %s", held.Token(), writeResult(accepted))
		if accepted {
			return errors.New("the store accepted a stale write")
		}
		err = r.waitForLoss(ctx, held)
		next.write()
		next.finish()
		return err
	},
}

func writeResult(accepted bool) string {
	if accepted {
		return "accepted"
	}
	return "rejected"
}

func (c *drillClient) acquireLedger(ctx context.Context) (*hold, error) {
	r := c.runner
	ctx, cancel := context.WithTimeout(ctx, r.times.recoveryTimeout())
	defer cancel()
	h, err := c.acquire(ctx, r.leaseName(ledger), client.WithTTL(r.times.ttl))
	if err == nil {
		r.events.record(LeaseEvent, "%s acquired %s with token %v", c.name, ledger, h.Token())
	}
	return h, err
}

// waitForLoss waits until the holder notices that its lease has ended.
func (r *runner) waitForLoss(ctx context.Context, h *hold) error {
	return r.waitFor(ctx, r.times.recoveryTimeout(), h.owner.name+" to notice the loss of its lease", func(view) bool { return h.Err() != nil })
}

// driftRate is the rate of the faulty clock in the clock-drift drill.
const driftRate = 3

var clockDrift = scenario{
	Scenario: Scenario{
		Name:        "clock-drift",
		Description: "One node's clock runs at three times the normal rate. That node is cut off from the others, and only it reaches the arbiter.",
		Expected:    "The node takes over too early and grants a lease that is still held. Fencing does not depend on clocks, so the store rejects the earlier holder's writes.",
		Limit:       "none",
		NotGuaranteed: map[Invariant]string{
			Authority:  "clock drift exceeds the allowed 1%",
			Exclusion:  "clock drift exceeds the allowed 1%",
			Continuity: "clock drift exceeds the allowed 1%",
		},
	},
	ttl: 3 * time.Second, // a short grace period makes the overlap visible
	skip: func(env Environment) string {
		if env.staging {
			return "it needs a simulated clock and would violate the guarantees for all clients"
		}
		return ""
	},
	run: func(ctx context.Context, r *runner) error {
		leader, err := r.waitForLeader(ctx)
		if err != nil {
			return err
		}
		fast := r.randomFollower(leader)
		earlier, err := r.newClient("earlier")
		if err != nil {
			return err
		}
		later, err := r.newClient("later")
		if err != nil {
			return err
		}
		held, err := earlier.acquireLedger(ctx)
		if err != nil {
			return err
		}
		writing, stop := context.WithCancel(ctx)
		defer stop()
		r.running.Go(func() { held.keepWriting(writing) })
		r.events.phase(nil, "only a node with a fast clock reaches the arbiter")
		healed := r.events.fault("clock of %s runs %d times too fast; the other nodes lose the arbiter", fast, driftRate)
		r.setRate(fast, driftRate)
		err = steps(
			func() error { return r.partitionMinority(ctx, fast) },
			func() error { return r.partition(ctx, []string{earlier.name}, []string{fast}) },
			func() error { return r.partition(ctx, []string{later.name}, r.names(fast)) },
		)
		if err != nil {
			return err
		}
		next, err := later.acquireLedger(ctx)
		if err != nil {
			return err
		}
		next.write()
		err = steps(func() error { return r.waitForLoss(ctx, held) }, func() error { return r.waitForMode(ctx, node.ModeFallback) })
		if err != nil {
			return err
		}
		next.finish()
		r.events.phase(handoverLimit, "clock and partition healed")
		r.setRate(fast, 1)
		if err := r.heal(ctx); err != nil {
			return err
		}
		healed("clock of %s reset to the normal rate; connectivity restored", fast)
		return steps(func() error { return r.waitForMode(ctx, node.ModeRaft) }, func() error { return r.waitForHealthy(ctx) })
	},
}

// keepWriting writes periodically while the holder considers its lease valid.
func (h *hold) keepWriting(ctx context.Context) {
	for ctx.Err() == nil && h.Err() == nil {
		h.write()
		h.owner.runner.sleep(ctx, writeInterval)
	}
}
