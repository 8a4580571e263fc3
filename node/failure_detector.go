package node

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/faults"
)

// failureDetector names the links, disks and stores that keep failing or are slow, for the status,
// the metrics and the journal. No decision depends on it. It is safe for concurrent use.
type failureDetector struct {
	*env
	dir     *directory.Directory
	local   *localMember
	driver  *authorityDriver
	journal *journal
}

// failure is a failing part, and the member that has observed it.
type failure struct {
	FailingPart
	observer string
}

// run samples the stores, and records each part that begins to fail, until the node stops.
func (d *failureDetector) run() {
	badCalls := map[string]uint64{}

	var known []FailingPart
	for d.ctx.Err() == nil {
		d.pause(d.cfg.ElectionTimeout)
		d.sampleStores(badCalls)

		// Only the observer records a failure, so that the journal has it once.
		var current []FailingPart
		for _, f := range d.failures() {
			current = append(current, f.FailingPart)

			if f.observer == d.cfg.Name && !slices.Contains(known, f.FailingPart) {
				d.log.Warn(f.Cause)
				d.journal.recordFailing(f.FailingPart)
			}
		}

		known = current
	}
}

// sampleStores reports each store that works, but has failed or been slow since it was last seen
// working. One that stays down is a problem of its own. badCalls holds each store's count from then.
func (d *failureDetector) sampleStores(badCalls map[string]uint64) {
	for _, store := range d.stores() {
		count := store.Errors + store.SlowCalls
		if store.Reachable && count > badCalls[store.Store] {
			d.faults.StoreRecovered(strings.ToValidUTF8(store.Store, "?"))
			badCalls[store.Store] = count
		}
	}
}

// stores returns the stores of the arbiter, if the node uses one.
func (d *failureDetector) stores() []arbiter.Health {
	h, ok := d.cfg.Arbiter.(interface{ Health() arbiter.Health })
	if !ok || !d.driver.inUse() {
		return nil
	}

	return slices.DeleteFunc(h.Health().Stores, func(store arbiter.Health) bool { return store.Unused })
}

// parts returns the failing parts that this node knows of. Each kind and name appears once.
func (d *failureDetector) parts() (parts []FailingPart) {
	for _, f := range d.failures() {
		if !slices.Contains(parts, f.FailingPart) { // a restarted member may be known twice
			parts = append(parts, f.FailingPart)
		}
	}

	return parts
}

func (d *failureDetector) failures() []failure {
	return slices.Concat(d.failingLinks(), d.slowDisks(), d.failingStores())
}

// failingLinks returns the link that makes the quorum unstable, or else the one on which this node's
// heartbeats as the leader keep stalling.
func (d *failureDetector) failingLinks() []failure {
	sites := d.memberSites()

	var loss authority.QuorumLoss
	var unstable bool
	if d.driver.inUse() {
		d.driver.view(func(m *authority.Machine, now clock.Instant) { loss, unstable = m.Instability(now) })
	}

	if unstable {
		return []failure{{failingLink(loss.Leader, loss.Silent, sites), loss.Leader}}
	}

	var stalling []string
	for name := range sites {
		if d.faults.LinkUnstable(name) {
			stalling = append(stalling, name)
		}
	}
	if len(stalling) == 0 {
		return nil
	}

	slices.Sort(stalling)

	return []failure{{failingLink(d.cfg.Name, stalling, sites), d.cfg.Name}}
}

// memberSites returns the site of each voter, and of any other member of the Raft group whose link
// is unstable, by name.
func (d *failureDetector) memberSites() map[string]string {
	sites := map[string]string{d.cfg.Name: d.cfg.Site}

	g := d.local.raftGroup()
	if g == nil {
		return sites
	}

	for _, server := range g.Configuration().Servers {
		name := identity.NameOf(string(server.ID))
		peer, known := d.dir.Get(string(server.ID))
		if known && (server.Suffrage == raft.Voter || d.faults.LinkUnstable(name)) {
			sites[name] = peer.Site
		}
	}

	return sites
}

// failingLink names the link whose failure explains why leader does not hear from the silent members.
// Successive leaders should give it the same name. sites holds the members' sites by name.
func failingLink(leader string, silent []string, sites map[string]string) FailingPart {
	var silentSites, respondingSites []string
	for name, site := range sites {
		if slices.Contains(silent, name) {
			silentSites = append(silentSites, site)
		} else {
			respondingSites = append(respondingSites, site)
		}
	}

	stillResponds := func(site string) bool { return slices.Contains(respondingSites, site) }
	wholeSites := len(silentSites) > 0 && !slices.ContainsFunc(silentSites, stillResponds)
	onlyLeaderResponds := len(respondingSites) == 1 && len(silent) > 1

	name := "to " + strings.Join(silent, ", ")
	switch {
	case wholeSites:
		ends := append(silentSites, sites[leader])
		slices.Sort(ends)
		name = "between " + strings.Join(slices.Compact(ends), " and ")
	case onlyLeaderResponds:
		name = "to " + leader
	}

	return FailingPart{Kind: health.PartLink, Name: name, Cause: "the link " + name + " keeps failing"}
}

func (d *failureDetector) slowDisks() (slow []failure) {
	self := directory.Peer{Name: d.cfg.Name, DiskDelay: d.faults.DiskDelay()}

	for _, member := range append(d.dir.Reachable(), self) {
		if member.DiskDelay < faults.SlowDisk {
			continue
		}

		part := FailingPart{Kind: health.PartDisk, Name: member.Name, Cause: "the disk of " + member.Name + " is slow"}
		slow = append(slow, failure{part, member.Name})
	}

	return slow
}

// failingStores says for which members each store fails, which tells a failing store from a failing link to it.
func (d *failureDetector) failingStores() (failing []failure) {
	self := directory.Peer{Name: d.cfg.Name, UnstableStores: d.faults.UnstableStores()}

	affected := map[string][]string{}
	for _, member := range append(d.dir.Reachable(), self) {
		for _, store := range member.UnstableStores {
			affected[store] = append(affected[store], member.Name)
		}
	}

	for _, store := range slices.Sorted(maps.Keys(affected)) {
		members := affected[store]
		slices.Sort(members)

		cause := fmt.Sprintf("a store of the arbiter (%s) keeps failing or is slow for %s",
			store, strings.Join(members, ", "))
		failing = append(failing, failure{FailingPart{Kind: health.PartStore, Name: store, Cause: cause}, members[0]})
	}

	return failing
}

// quorumLossesProto encodes a member's losses by their ages, because clocks cannot be compared.
func quorumLossesProto(losses []authority.QuorumLoss, now clock.Instant) (encoded []*peerv1.QuorumLoss) {
	for _, loss := range losses {
		age := now.Sub(loss.At)
		encoded = append(encoded, &peerv1.QuorumLoss{AgeMs: uint64(age.Milliseconds()), Silent: loss.Silent})
	}

	return encoded
}

// quorumLossesOf decodes the losses in the response to a Hello that was sent at the given time.
func quorumLossesOf(resp *peerv1.HelloResponse, sent clock.Instant) (losses []authority.QuorumLoss) {
	for _, loss := range resp.GetQuorumLosses() {
		age := time.Duration(loss.GetAgeMs()) * time.Millisecond
		losses = append(losses,
			authority.QuorumLoss{At: sent.Add(-age), Leader: resp.GetSelf().GetName(), Silent: loss.GetSilent()})
	}

	return losses
}
