package domains

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases/clock"
)

const (
	// moveDelay is how long a domain stays with a member before it moves to its pinned site or its only
	// user, or after a failed move. It keeps a site or user that comes and goes from moving it all the time.
	moveDelay = 30 * time.Second
	// UrgentMoveDelay replaces moveDelay at a member whose certificate is invalid. It spaces out failed handovers.
	UrgentMoveDelay = 3 * time.Second
	// spreadDelay replaces moveDelay for spreading. It leaves time for the members to report their requests.
	spreadDelay = 3 * time.Second

	// MinUptime is how long a member must have been up before a delegate that could keep a domain moves it there.
	// Otherwise a member that keeps crashing would get a domain after every start, and block it with every crash.
	MinUptime = 30 * time.Second
)

// Run takes the requested domains whenever they are free. It returns when the Manager's context ends.
func (m *Manager) Run() {
	for m.ctx.Err() == nil {
		m.takeRequested()

		due := make(chan struct{})
		timer := clock.AfterFunc(m.cfg.Clock, m.cfg.Clock.Now().Add(timing.DomainRenewInterval), func() { close(due) })
		select {
		case <-due:
		case <-m.Demand.added:
		case <-m.ctx.Done():
		}
		timer.Stop()
	}
}

func (m *Manager) takeRequested() {
	var takes sync.WaitGroup
	defer takes.Wait()

	for _, name := range m.Demand.Requested() {
		if m.Serves(name) || len(m.pinnedElsewhere(name)) > 0 {
			continue
		}

		takes.Go(func() {
			ctx, cancel := context.WithTimeout(m.ctx, requestTimeout)
			defer cancel()

			_, _ = m.Take(ctx, name, nil) // if another member holds the domain, that one moves it
		})
	}
}

// successors sorts members by how well they suit a domain: those at its pinned site, then those that request it,
// then those at this site, because its clients are probably here, and then those with the fewest domains.
//
// A member that started recently comes after the others of its site, even if it requests the domain. It does not
// come after other sites, because a domain that nobody requests would never return from there.
func (m *Manager) successors(domain string, self Member, others []Member) []Member {
	pin, pinned := m.cfg.Sites[domain]
	requestCounts := func(o Member) bool { return !o.RecentlyStarted && contains(o.Requested, domain) }

	slices.SortFunc(others, func(a, b Member) int {
		return cmp.Or(
			trueFirst(!a.Stopping, !b.Stopping),
			trueFirst(pinned && a.Site == pin, pinned && b.Site == pin),
			trueFirst(requestCounts(a), requestCounts(b)),
			trueFirst(a.Site == self.Site, b.Site == self.Site),
			trueFirst(!a.RecentlyStarted, !b.RecentlyStarted),
			trueFirst(contains(a.Requested, domain), contains(b.Requested, domain)),
			cmp.Compare(a.Domains, b.Domains),
			cmp.Compare(a.Name, b.Name),
		)
	})
	return others
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

func contains(sorted []string, name string) bool {
	_, found := slices.BinarySearch(sorted, name)
	return found
}

// move hands the domain over if another member suits it better, and reports whether it did. Only the
// delegate decides that, so members with different views cannot compete.
func (d *Domain) move() bool {
	m := d.manager
	if m.cfg.Cluster.InGrace() { // a grace period rejects the replacement (D5)
		return false
	}

	if successors := d.requiredMove(); len(successors) > 0 {
		d.handOver(successors, false)
		return true
	}

	to, ok := d.preferredMove()
	if !ok {
		return false
	}

	if !contains(to.Requested, d.name) {
		if !m.spreading.TryLock() { // another domain is about to change the counts
			return false
		}
		defer m.spreading.Unlock()
	}

	// A handover pauses the domain, so it must not rest on an old report.
	if !m.probe(to) {
		return false
	}
	if again, ok := d.preferredMove(); !ok || again.Name != to.Name {
		return false
	}

	d.handOver([]Member{to}, true)
	return true
}

func (d *Domain) age() time.Duration { return d.manager.cfg.Clock.Now().Sub(d.servedAt) }

// requiredMove returns the successors if the domain is pinned to another site, or if no new client can
// connect to this member.
func (d *Domain) requiredMove() []Member {
	m := d.manager

	if d.age() >= UrgentMoveDelay && m.cfg.Cluster.HasInvalidCertificate() {
		self, others := m.cfg.Cluster.Members()
		others = slices.DeleteFunc(Staying(others), func(o Member) bool { return o.Expiring })
		return m.successors(d.name, self, others)
	}

	if d.age() >= moveDelay {
		return slices.DeleteFunc(m.pinnedElsewhere(d.name), func(o Member) bool { return !o.isStable() })
	}
	return nil
}

// preferredMove returns a member that requests the domain, or else one that suits its use.
func (d *Domain) preferredMove() (Member, bool) {
	m := d.manager

	recentlyFailed := d.from.failed && d.age() < moveDelay
	awaitsPin := len(m.pinnedElsewhere(d.name)) > 0
	if recentlyFailed || awaitsPin || m.Demand.requests(d.name) {
		return Member{}, false
	}

	self, others := m.cfg.Cluster.Members()
	others = m.successors(d.name, self, Staying(others))
	pin, pinned := m.cfg.Sites[d.name]

	for _, o := range others {
		leavesPin := pinned && self.Site == pin && o.Site != pin
		if contains(o.Requested, d.name) && !leavesPin && o.isStable() && o.Domains < m.cfg.MaxAccepted {
			return o, true
		}
	}
	return d.moveWithinSite(self.Site, others)
}

// moveWithinSite chooses among sorted successors for a domain that nobody requests.
func (d *Domain) moveWithinSite(site string, successors []Member) (Member, bool) {
	m := d.manager

	users := 0
	if m.Demand.uses(d.name) {
		users++
	}

	for _, o := range successors {
		if contains(o.Used, d.name) {
			users++
		}
	}

	m.mu.Lock()
	held := len(m.domains)
	m.mu.Unlock()

	shared := users > 1 && d.age() >= spreadDelay
	// Otherwise one acquire by another member could permanently take a domain from its main user.
	displaced := users == 1 && d.from.Token != 0 && d.age() >= moveDelay

	for _, o := range successors {
		if o.Site != site || !o.isStable() || o.Domains >= m.cfg.MaxDomains {
			continue
		}
		if shared && o.Domains+1 < held || displaced && contains(o.Used, d.name) {
			return o, true
		}
	}
	return Member{}, false
}
