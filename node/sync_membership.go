package node

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/vclock/peers"
)

// syncMembership implements statesync.Membership.
type syncMembership struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver
	syncer *statesync.Syncer
}

func (sm *syncMembership) Identity() identity.Identity { return sm.local.identity() }

func (sm *syncMembership) AddressOf(id string) string { return sm.local.addressOf(id) }

func (sm *syncMembership) Hint(m identity.Member) { sm.dir.Hint(m) }

func (sm *syncMembership) GossipSeeds() []string { return sm.dir.GossipAddresses() }

// Arbiter returns the raw store, because registers.Store presents a damaged register as empty.
func (sm *syncMembership) Arbiter() arbiter.Store {
	if !sm.driver.inUse() && (sm.cfg.Arbiter == nil || !sm.local.identity().HasArbiter) {
		return nil
	}
	return sm.clientCalls.Limit(sm.cfg.Arbiter)
}

// Paused implements statesync.Membership.
func (sm *syncMembership) Paused(ctx context.Context) (bool, error) {
	if !sm.driver.inUse() {
		return false, nil
	}
	recovery, err := sm.driver.lastRecovery(ctx)
	return err == nil && recovery.Epoch != sm.driver.resumed.Load(), err
}

// Members returns the committed Raft configuration plus any other members in the root register.
// Those are from a previous group and may still hold data. In fallback mode the root register's
// entry for a name is the newer one.
func (sm *syncMembership) Members() []peers.Member {
	if sm.cfg.Ephemeral {
		return sm.ephemeralMembers()
	}

	by := map[string]peers.Member{}
	if g := sm.local.raftGroup(); g != nil {
		servers := g.Committed()
		if g.Raft.CommitIndex() == 0 { // no leader since the restart: the last change may be committed
			servers = slices.Concat(servers, g.Servers())
		}
		for _, s := range servers {
			m := sm.asPeer(string(s.ID), "")
			by[m.Name] = m
		}
	}
	if root, known := sm.driver.root(); known {
		for _, m := range root.Members {
			if _, in := by[m.Name]; !in || root.Mode == authority.Fallback {
				by[m.Name] = sm.asPeer(m.ServerID, m.Site)
			}
		}
	} else if sm.local.identity().HasArbiter { // omitting the root's members would look like their removal
		for _, m := range sm.syncer.RestoredMembers() {
			if _, in := by[m.Name]; !in {
				by[m.Name] = sm.asPeer(m.ID, m.Site)
			}
		}
	}
	return slices.SortedFunc(maps.Values(by), func(a, b peers.Member) int { return strings.Compare(a.Name, b.Name) })
}

// sites returns the site of each member for which that is known.
func (sm *syncMembership) sites() (all []string) {
	for _, m := range sm.Members() {
		if !strings.HasPrefix(m.Site, statesync.UnknownSite) {
			all = append(all, m.Site)
		}
	}
	return all
}

// asPeer describes a member for the replicas. An unknown site counts as a site of its own.
func (sm *syncMembership) asPeer(id, site string) peers.Member {
	m := peers.Member{ID: id, Name: identity.NameOf(id), Site: site}
	switch e, known := sm.dir.Get(id); {
	case id == sm.local.identity().ServerID():
		m.Site = sm.cfg.Site
	case known && e.SiteKnown:
		m.Site = e.Site
	case site == "":
		m.Site = statesync.UnknownSite + m.Name
	}
	return m
}

// ephemeralMembers returns the members in the root register (E3), and makes sure that the directory has their addresses.
func (sm *syncMembership) ephemeralMembers() (all []peers.Member) {
	root, _ := sm.driver.root()

	for _, m := range root.Members {
		if m.Name != sm.cfg.Name {
			sm.dir.Hint(identity.Member{ServerID: m.ServerID, Address: m.Address, Site: m.Site, SiteKnown: true})
		}

		all = append(all, peers.Member{ID: m.ServerID, Name: m.Name, Site: m.Site})
	}

	return all
}

// followRoot passes each change of the ephemeral members to the replicas at once, until the node stops.
func (sm *syncMembership) followRoot() {
	var members []authority.Member
	changed := func(m *authority.Machine, _ clock.Instant) bool {
		root, _, _ := m.Root()
		if slices.Equal(root.Members, members) {
			return false
		}

		members = root.Members
		return true
	}

	for sm.driver.waitUntil(sm.ctx, changed) == nil {
		sm.syncer.Refresh()
	}
}
