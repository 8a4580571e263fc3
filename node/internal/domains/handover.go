package domains

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// leaveElections is the number of election timeouts for which a stopping ephemeral member retries.
	leaveElections = 5
	// leaveRetryDelay separates those tries.
	leaveRetryDelay = 50 * time.Millisecond
)

var errNoSuccessor = errors.New("no other member is reachable")

// Handover is the final state of a delegation whose delegate has stopped (D5).
type Handover struct {
	leases.Ref
	TTL    time.Duration
	At     leases.Position // after the last change, so that watches continue
	Leases []*leases.Lease

	failed bool // no successor took it, so the delegate resumes
}

// Accept replaces a delegation and serves its leases. If ctx ends first, it keeps trying in the
// background. It fails with leases.ErrNotHeld if the delegation has ended or was already replaced.
func (m *Manager) Accept(ctx context.Context, h Handover) error {
	// A member at its limit must still be able to take the domains of another one.
	d, started, err := m.start(h, m.cfg.MaxAccepted, nil)
	switch {
	case err != nil:
		return err
	case !started && d.from.Token != h.Token: // otherwise the delegate is retrying
		return &leases.UnavailableError{Reason: "the member is already requesting domain " + h.Name}
	}
	return d.await(ctx)
}

// mayDelayStop reports whether a closing node may still retry. Fixed members do not: if several stop together,
// the rest may have no majority.
func (m *Manager) mayDelayStop() bool {
	return m.cfg.Ephemeral && m.cfg.Clock.Now().Before(m.leaveBy)
}

// probe reports whether a member can take a domain now.
func (m *Manager) probe(member Member) bool {
	return m.cfg.Cluster.Probe(member, m.cfg.ElectionTimeout/4)
}

// findResponsive returns the names of the members that pass a probe. More of them may stop while one
// probe times out, so it repeats until all that are left pass.
func (m *Manager) findResponsive() map[string]bool {
	_, members := m.cfg.Cluster.Members()
	members = Staying(members)

	for {
		var mu sync.Mutex // guards passed
		passed := map[string]bool{}

		var probes sync.WaitGroup
		for _, member := range members {
			probes.Go(func() {
				if m.probe(member) {
					mu.Lock()
					defer mu.Unlock()
					passed[member.Name] = true
				}
			})
		}
		probes.Wait()

		probed := len(members)
		members = slices.DeleteFunc(members, func(o Member) bool { return !passed[o.Name] })
		if len(members) == probed {
			return passed
		}
	}
}

// successorsAtStop returns every member that might take the domain from this stopping node, best first.
func (d *Domain) successorsAtStop() []Member {
	m := d.manager

	var responsive map[string]bool
	if m.cfg.Ephemeral {
		shared, _, _ := m.probes.Do("", func() (any, error) { return m.findResponsive(), nil })
		responsive = shared.(map[string]bool)
	}

	self, others := m.cfg.Cluster.Members()
	successors := m.successors(d.name, self, others)
	slices.SortStableFunc(
		successors,
		func(a, b Member) int { return trueFirst(responsive[a.Name], responsive[b.Name]) },
	)

	if d.Lessor.Stats().Leases > 0 { // a silent member may have just restarted
		successors = append(successors, m.successors(d.name, self, m.cfg.Cluster.Silent())...)
	}
	if m.cfg.Ephemeral {
		return Staying(successors)
	}
	return successors
}

// leave gives up the domain because the node is stopping.
func (d *Domain) leave() {
	m := d.manager
	if d.Lessor == nil {
		self, _ := m.cfg.Cluster.Members()
		d.end(&leases.UnavailableError{Reason: self.Name + " is stopping"})
		return
	}

	successors := d.successorsAtStop() // first, so that requests do not wait for the probes
	h, watched := d.freeze()

	for {
		err := d.giveUp(h, successors, watched)
		if err == nil {
			return
		}

		final := errors.Is(err, errNoSuccessor) || errors.Is(err, leases.ErrNotHeld)
		retryAt := m.cfg.Clock.Now().Add(leaveRetryDelay)
		if final || !m.mayDelayStop() || clock.Wait(m.ctx, m.cfg.Clock, retryAt) != nil {
			d.reportFailure(h, err)
			return
		}
		successors = d.successorsAtStop()
	}
}

// handOver stops serving and calls giveUp. If that fails, this node becomes its own successor.
func (d *Domain) handOver(successors []Member, needed bool) {
	m := d.manager
	h, watched := d.freeze()

	err := d.giveUp(h, successors, needed || watched)
	if err == nil {
		return
	}

	h.failed = true
	if _, _, startErr := m.start(h, m.cfg.MaxAccepted, nil); startErr != nil && m.isClosing() {
		d.leave() // the node began to stop meanwhile
		return
	}

	d.reportFailure(h, err)
}

// freeze stops serving and renewing permanently (D5). It is idempotent.
func (d *Domain) freeze() (h Handover, watched bool) {
	h.TTL = d.ttl
	h.Leases, _ = d.Lessor.Freeze(false)
	h.At = d.Lessor.Changes().Position()
	watched = d.watchers.Load() > 0

	d.update(func(machine *delegation.Machine, _ clock.Instant) {
		machine.Stop()
		h.Ref = machine.Ref()
	})
	d.end(nil)
	return h, watched
}

// giveUp passes a frozen domain to a successor or, if it has no leases, releases it. It prefers the release
// unless the domain is needed. A successor helps after a failed release, because it keeps trying until the
// cluster serves again.
func (d *Domain) giveUp(h Handover, successors []Member, needed bool) error {
	if len(h.Leases) > 0 {
		return d.offer(h, successors)
	}

	if needed && d.offer(h, successors) == nil {
		return nil
	}

	err := d.release()
	if err != nil && !needed && d.offer(h, successors) == nil {
		return nil
	}
	return err
}

// offer asks the successors in turn. Several may try, but only one can replace the delegation.
func (d *Domain) offer(h Handover, successors []Member) error {
	m := d.manager

	err := errNoSuccessor
	for _, to := range successors {
		ctx, cancel := context.WithTimeout(m.ctx, requestTimeout)
		err = m.cfg.Cluster.HandOver(ctx, to.Address, h)
		cancel()

		if err == nil {
			d.log.Info("handed over the domain", "to", to.Name, "leases", len(h.Leases))
			m.cfg.Ended.WithLabelValues("handed_over").Inc()
			return nil
		}
		if errors.Is(err, leases.ErrNotHeld) {
			return err
		}
	}
	return err
}

func (d *Domain) reportFailure(h Handover, err error) {
	if len(h.Leases) == 0 {
		d.log.Warn("failed to release the domain", "err", err)
		return
	}

	d.log.Warn("no member confirmed the handover; the domain's leases may end", "leases", len(h.Leases), "err", err)
	d.manager.cfg.Ended.WithLabelValues("lost").Inc()
}
