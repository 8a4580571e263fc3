package domains

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// moveDelay is how long a domain stays with a member before it moves to its pinned site. It
	// keeps a site that comes and goes from moving the domain all the time.
	moveDelay = 30 * time.Second
	// UrgentMoveDelay replaces moveDelay at a member whose certificate is invalid. It spaces out failed handovers.
	UrgentMoveDelay = 3 * time.Second
	// maxSuccessors is how many members a delegate asks in turn.
	maxSuccessors = 3
)

// Handover is the final state of a delegation whose delegate has stopped (D5).
type Handover struct {
	leases.Ref
	TTL    time.Duration
	At     leases.Position // after the last change, so that watches continue
	Leases []*leases.Lease
}

// Accept replaces a delegation and serves its leases. If ctx ends first, it keeps trying in the
// background. It fails with leases.ErrNotHeld if the delegation has ended or was already replaced.
func (m *Manager) Accept(ctx context.Context, h Handover) error {
	// A member at its limit must still be able to take the domains of another one.
	d, started, err := m.start(h, m.cfg.MaxAccepted, nil)
	switch {
	case err != nil:
		return err
	case !started:
		return &leases.UnavailableError{Reason: "the member is already requesting domain " + h.Name}
	}
	return d.await(ctx)
}

// successors sorts members by how well they suit a domain: those at its site first, because its
// clients are probably there, and then those with the fewest domains.
func (m *Manager) successors(domain string, self Member, others []Member) []Member {
	site := cmp.Or(m.cfg.Sites[domain], self.Site)
	distance := func(o Member) int {
		if o.Site == site {
			return 0
		}
		return 1
	}
	slices.SortFunc(others, func(a, b Member) int {
		return cmp.Or(distance(a)-distance(b), a.Domains-b.Domains, cmp.Compare(a.Name, b.Name))
	})
	return others
}

// leave gives up the domain because the node is stopping.
func (d *Domain) leave() {
	self, others := d.manager.cfg.Cluster.Members()
	if d.Lessor == nil {
		d.end(&leases.UnavailableError{Reason: self.Name + " is stopping"})
		return
	}
	successors := d.manager.successors(d.name, self, others)
	if d.Lessor.Stats().Leases > 0 { // a silent member may have just restarted
		successors = append(successors, d.manager.successors(d.name, self, d.manager.cfg.Cluster.Silent())...)
	}
	d.handOver(successors)
}

// move hands the domain over to the site that it is pinned to, or away from a member that no new client can
// connect to. It reports whether it did.
func (d *Domain) move() bool {
	m := d.manager
	var better []Member
	switch age := m.cfg.Clock.Now().Sub(d.servedAt); {
	case age < UrgentMoveDelay:
	case m.cfg.Cluster.HasInvalidCertificate():
		self, others := m.cfg.Cluster.Members()
		better = slices.DeleteFunc(m.successors(d.name, self, others), func(o Member) bool { return o.Expiring })
	case age >= moveDelay:
		better = m.pinnedElsewhere(d.name)
	}
	if len(better) == 0 || m.cfg.Cluster.InGrace() { // a grace period rejects the replacement (D5)
		return false
	}
	d.handOver(better)
	return true
}

// handOver stops serving and passes the leases to the first successor that takes them. Several may
// try, but only one can replace the delegation. An unused domain is released instead. If that fails,
// it is passed on too, because a successor keeps trying until the cluster serves again.
func (d *Domain) handOver(successors []Member) {
	m := d.manager
	h := Handover{TTL: d.ttl}
	h.Leases, _ = d.Lessor.Freeze(false)
	h.At = d.Lessor.Changes().Position()
	watched := d.watchers.Load() > 0
	d.update(func(machine *delegation.Machine, _ clock.Instant) {
		machine.Stop()
		h.Ref = machine.Ref()
	})
	d.end(nil)
	if len(h.Leases) == 0 && !watched && d.release() {
		return
	}
	err := errors.New("no other member is reachable")
	for _, to := range successors[:min(len(successors), maxSuccessors)] {
		ctx, cancel := context.WithTimeout(m.ctx, requestTimeout)
		err = m.cfg.Cluster.HandOver(ctx, to.Address, h)
		cancel()
		if err == nil {
			d.log.Info("handed over the domain", "to", to.Name, "leases", len(h.Leases))
			m.cfg.Ended.WithLabelValues("handed_over").Inc()
			return
		}
	}
	switch {
	case len(h.Leases) > 0:
		d.log.Warn("no member confirmed the handover; the domain's leases may end", "leases", len(h.Leases), "err", err)
		m.cfg.Ended.WithLabelValues("lost").Inc()
	case watched && d.release():
		return
	}
	_, _, _ = m.start(h, m.cfg.MaxAccepted, nil) // unless this node is stopping, it can be its own successor
}
