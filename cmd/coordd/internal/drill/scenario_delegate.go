package drill

import (
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
)

// domain contains all leases of a delegation drill.
const domain = "@drill"

// delegation returns a drill that applies a fault to the delegate of all its leases.
func delegation(about Scenario, limit func(timings) *Limit, run func(s *script, delegate *member)) scenario {
	return scenario{
		Scenario: about, limit: limit, delegated: true,
		ttl:  3 * time.Second, // shortens the domain's TTL, and is less than a takeover may need
		skip: localOnly("delegation drills need a local cluster, whose delegated TTL they set"),
		run: func(s *script) {
			if name := s.awaitDelegate(""); s.err == nil {
				run(s, s.member(name))
				s.awaitHealthy()
			}
		},
	}
}

var delegatedLeasesEnd = map[Invariant]string{Continuity: "delegated leases end with their delegate"}

var delegateKilled = delegation(Scenario{
	Name:        "delegate-killed",
	Description: "The delegate of a domain is killed and later restarted.",
	Expected: "The domain's leases end. Another node takes the domain when its TTL has passed, " +
		"and grants higher tokens.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(s *script, d *member) {
	s.replaceDelegate(d, s.times.delegateLoss(), "killed", func() { s.kill(d.name) }, func() { s.restart(d.name) })
})

var delegatePaused = delegation(Scenario{
	Name:          "delegate-paused",
	Description:   "The delegate of a domain is paused. It resumes after another node has taken the domain.",
	Expected:      "The domain's leases end. The old delegate grants nothing after it resumes.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(s *script, d *member) {
	clock := d.machine.(*localNode).clock
	defer clock.Resume()
	s.replaceDelegate(d, s.times.delegateLoss(), "paused",
		func() { clock.Pause(); s.isolate(d.name) },
		func() { clock.Resume(); s.reconnect() })
})

var delegatePartitioned = delegation(Scenario{
	Name:        "delegate-partitioned",
	Description: "The delegate of a domain and half of the workers are cut off from the other nodes and the arbiter.",
	Expected: "The delegate grants and renews only leases that end before its domain does. " +
		"Another node then takes the domain.",
	NotGuaranteed: delegatedLeasesEnd,
}, timings.delegateLoss, func(s *script, d *member) {
	s.replaceDelegate(d, s.times.delegateLoss(), "cut off", func() {
		s.cutOff(d.name)
		s.setArbiterFault(subject.Cut, d.name)
	}, s.reconnect)
})

var delegateRestarted = delegation(Scenario{
	Name:        "delegate-restarted",
	Description: "The delegate of a domain is stopped as by SIGTERM, and restarted.",
	Expected:    "It hands the domain over to another node. Holders keep their leases and tokens.",
	Limit:       noInterruptionText,
}, nil, func(s *script, d *member) {
	stop := func() error { return d.machine.(*localNode).Stop(s.ctx) }
	s.replaceDelegate(d, noInterruption, "stopped", func() { s.do(stop) }, func() {
		s.wait(s.times.ttl) // only leases that the successor renews outlast this
		s.restart(d.name)
	})
})

var delegateTakeover = delegation(Scenario{
	Name:        "delegate-takeover",
	Description: "The site without the delegate is cut off, so Raft loses its quorum. The site returns later.",
	Expected:    "The delegate keeps granting and renewing through the takeover and the failback.",
	Limit:       noInterruptionText,
}, nil, func(s *script, d *member) {
	other := s.sites[0]
	if other == d.site {
		other = s.sites[1]
	}
	s.loseSite(other, noInterruption)
})

// replaceDelegate injects a fault, waits until another node grants the domain's names, and repairs
// the fault.
func (s *script) replaceDelegate(d *member, limit *Limit, fault string, inject, repair func()) {
	s.phase(limit, "delegate "+fault)
	healed := s.fault("%s %s", d.name, fault)
	inject()
	s.awaitDelegate(d.name)
	s.awaitGrant()
	s.wait(settleTime)

	s.phase(noInterruption, "old delegate back")
	repair()
	healed("%s is back", d.name)
}

// awaitDelegate waits until a node other than old serves the domain, and returns its name.
func (s *script) awaitDelegate(old string) (name string) {
	s.await("a new delegate of "+domain, func(v view) bool {
		for _, n := range v {
			for _, d := range n.Domains {
				if d.Reported && d.Delegate == n.node && n.node != old {
					name = n.node
				}
			}
		}
		return name != ""
	})
	if s.err == nil {
		s.events.record(AuthorityEvent, "%s is the delegate of %s", name, domain)
	}
	return name
}
