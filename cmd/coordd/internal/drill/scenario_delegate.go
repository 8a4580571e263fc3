package drill

import (
	"context"
	"time"
)

// domain contains all leases of a delegation drill.
const domain = "@drill"

// delegation returns a drill that applies a fault to the delegate of all its leases.
func delegation(s Scenario, limit func(timings) *Limit, run func(ctx context.Context, r *runner, delegate *member) error) scenario {
	return scenario{
		Scenario: s, limit: limit, delegated: true,
		ttl: 3 * time.Second, // shortens the domain's TTL, and is less than a takeover may need
		skip: func(env Environment) string {
			if env.staging {
				return "delegation drills need a local cluster, whose delegated TTL they set"
			}
			return ""
		},
		run: func(ctx context.Context, r *runner) error {
			name, err := r.waitForDelegate(ctx, "")
			if err != nil {
				return err
			}
			return steps(func() error { return run(ctx, r, r.member(name)) }, func() error { return r.waitForHealthy(ctx) })
		},
	}
}

var delegatedLeasesEnd = map[Invariant]string{Continuity: "delegated leases end with their delegate"}

var delegateKilled = delegation(Scenario{
	Name:          "delegate-killed",
	Description:   "The delegate of a domain is killed and later restarted.",
	Expected:      "The domain's leases end. Another node takes the domain when its TTL has passed, and grants higher tokens.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(ctx context.Context, r *runner, d *member) error {
	return r.replaceDelegate(ctx, d, r.times.delegateLoss(), "killed",
		func() error { return r.kill(ctx, d.name) },
		func() error { return r.restart(ctx, d.name) })
})

var delegatePaused = delegation(Scenario{
	Name:          "delegate-paused",
	Description:   "The delegate of a domain is paused. It resumes after another node has taken the domain.",
	Expected:      "The domain's leases end. The old delegate grants nothing after it resumes.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(ctx context.Context, r *runner, d *member) error {
	clock := d.machine.(*localNode).clock
	defer clock.Resume()
	return r.replaceDelegate(ctx, d, r.times.delegateLoss(), "paused",
		func() error { clock.Pause(); return r.isolate(ctx, d.name) },
		func() error { clock.Resume(); return r.heal(ctx) })
})

var delegatePartitioned = delegation(Scenario{
	Name:          "delegate-partitioned",
	Description:   "The delegate of a domain and half of the workers are cut off from the other nodes and the arbiter.",
	Expected:      "The delegate grants and renews only leases that end before its domain does. Another node then takes the domain.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(ctx context.Context, r *runner, d *member) error {
	minority, majority := r.splitWorkers()
	return r.replaceDelegate(ctx, d, r.times.delegateLoss(), "cut off",
		func() error {
			return steps(
				func() error { return r.partition(ctx, append(minority, d.name), append(majority, r.names(d.name)...)) },
				func() error { return r.cutArbiter(ctx, d.name) })
		},
		func() error { return r.heal(ctx) })
})

var delegateRestarted = delegation(Scenario{
	Name:        "delegate-restarted",
	Description: "The delegate of a domain is stopped as by SIGTERM, and restarted.",
	Expected:    "It hands the domain over to another node. Holders keep their leases and tokens.",
	Limit:       noInterruptionText,
}, nil, func(ctx context.Context, r *runner, d *member) error {
	return r.replaceDelegate(ctx, d, noInterruption, "stopped",
		func() error { return d.machine.(*localNode).Stop(ctx) },
		func() error {
			r.sleep(ctx, r.times.ttl) // only leases that the successor renews outlast this
			return r.restart(ctx, d.name)
		})
})

var delegateTakeover = delegation(Scenario{
	Name:        "delegate-takeover",
	Description: "The site without the delegate is cut off, so Raft loses its quorum. The site returns later.",
	Expected:    "The delegate keeps granting and renewing through the takeover and the failback.",
	Limit:       noInterruptionText,
}, nil, func(ctx context.Context, r *runner, d *member) error {
	other := r.sites[0]
	if other == d.site {
		other = r.sites[1]
	}
	return r.loseSite(ctx, other, noInterruption)
})

// replaceDelegate injects a fault, waits until another node grants the domain's names, and repairs
// the fault.
func (r *runner) replaceDelegate(ctx context.Context, d *member, limit *Limit, fault string, inject, repair func() error) error {
	r.events.phase(limit, "delegate "+fault)
	healed := r.events.fault("%s %s", d.name, fault)
	err := steps(
		inject,
		func() error { _, err := r.waitForDelegate(ctx, d.name); return err },
		func() error { return r.waitForGrant(ctx, r.times.recoveryTimeout()) },
		func() error { return r.settle(ctx) },
	)
	if err != nil {
		return err
	}
	r.events.phase(noInterruption, "old delegate back")
	if err := repair(); err != nil {
		return err
	}
	healed("%s is back", d.name)
	return nil
}

// waitForDelegate waits until a node other than old serves the domain, and returns its name.
func (r *runner) waitForDelegate(ctx context.Context, old string) (name string, err error) {
	err = r.waitFor(ctx, r.times.recoveryTimeout(), "a new delegate of "+domain, func(v view) bool {
		for _, s := range v {
			for _, d := range s.Domains {
				if d.Reported && d.Delegate == s.node && s.node != old {
					name = s.node
				}
			}
		}
		return name != ""
	})
	if err == nil {
		r.events.record(AuthorityEvent, "%s is the delegate of %s", name, domain)
	}
	return name, err
}
