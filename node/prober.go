package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/node/internal/statesync"
)

// prober exchanges Hello messages with other members, and records the results in the directory.
type prober struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver
	syncer *statesync.Syncer
	links  *linkChecker

	processID uint64   // tells this process from another one with a copy of its data
	tlsErrors sync.Map // by address: the error text, if the latest probe failed in the TLS handshake
}

// isReachable reports whether a member responded recently or responds now. The extra probe keeps an
// admin request from depending on a delayed periodic probe.
func (pr *prober) isReachable(id string) (directory.Peer, bool) {
	e, alive := pr.dir.Alive(id)
	if alive || e.Address == "" {
		return e, alive
	}
	if _, err := pr.hello(e.Address); err != nil {
		return e, false
	}
	return pr.dir.Alive(id) // another node may have responded at that address
}

// probeStaying reports whether a member responds now, and is not stopping.
func (pr *prober) probeStaying(peer directory.Peer) (*peerv1.HelloResponse, bool) {
	resp, err := pr.helloWithin(peer.Address, pr.cfg.ElectionTimeout/2)
	if err != nil {
		return nil, false
	}

	return resp, resp.GetSelf().GetServerId() == peer.ID && !resp.GetSelf().GetStopping()
}

// awaitSilence lets the last contact with a member grow old if the member no longer responds.
func (pr *prober) awaitSilence(ctx context.Context, name string) {
	for _, e := range pr.dir.Reachable() {
		if e.Name != name {
			continue
		}
		if _, err := pr.hello(e.Address); err != nil {
			e, _ = pr.dir.Get(e.ID) // a last message may have been under way
			_ = clock.Wait(ctx, pr.clock, e.LastContact.Add(2*pr.cfg.ElectionTimeout+time.Millisecond))
		}
	}
}

// recheck briefly probes the members that last reported a problem. One that was starting may be ready now.
func (pr *prober) recheck() {
	var probes sync.WaitGroup
	for _, e := range pr.dir.Reachable() {
		if e.Unsynced || e.NoArbiter && pr.driver.inUse() || len(e.FailedStores) > 0 {
			probes.Go(func() { _, _ = pr.helloWithin(e.Address, min(pr.cfg.ElectionTimeout, time.Second)/4) })
		}
	}
	probes.Wait()
}

// probeMembers sends Hello to every known member, and returns the addresses that it tried.
func (pr *prober) probeMembers(g *group) map[string]bool {
	addresses := map[string]bool{}
	_, leader := g.Raft.LeaderWithID()
	if leader == "" { // all addresses may have changed
		for _, a := range pr.seeds() {
			addresses[a] = true
		}
	}

	root, _ := pr.driver.root()
	for _, m := range root.Members { // include other Raft groups, and other processes with this name
		if m.Address != pr.cfg.Advertise {
			addresses[m.Address] = true
		}
	}

	for _, s := range g.Servers() {
		if e, ok := pr.dir.Get(string(s.ID)); ok {
			addresses[e.Address] = true
		}
	}

	var probes sync.WaitGroup
	for a := range addresses {
		probes.Go(func() {
			resp, err := pr.hello(a)
			pr.dir.RecordProbe(a, resp.GetSelf().GetName())
			if !errors.Is(err, mux.ErrTLS) {
				pr.tlsErrors.Delete(a)
			} else if _, known := pr.tlsErrors.Swap(a, strings.ToValidUTF8(err.Error(), "?")); !known {
				pr.log.Warn("cannot connect to a member", "address", a, "err", err)
			}
			if err == nil {
				pr.recordPeers(resp)
			} else {
				pr.log.Debug("no response", "from", a, "err", err)
			}
		})
	}

	probes.Wait()

	// A restarted container has a new name at the same address.
	pr.dir.RecordProbe(pr.cfg.Advertise, pr.cfg.Name)

	for a := range pr.tlsErrors.Range {
		if !addresses[a.(string)] {
			pr.tlsErrors.Delete(a)
		}
	}

	return addresses
}

// hello exchanges node information with the node at an address.
func (pr *prober) hello(address string) (*peerv1.HelloResponse, error) {
	return pr.helloWithin(address, pr.cfg.ElectionTimeout)
}

func (pr *prober) helloWithin(address string, timeout time.Duration) (*peerv1.HelloResponse, error) {
	client, err := pr.dir.Dial(address)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(pr.ctx, timeout)
	defer cancel()
	self := pr.local.identity()
	joined := pr.local.joined() // read first, because the node may join while the response is in flight
	sent := pr.clock.Now()
	resp, err := client.Hello(ctx, &peerv1.HelloRequest{
		Self: pr.nodeInfo(), Cluster: idBytes(self.Cluster), Bootstrap: pr.local.mayBootstrap(self),
	})
	if err != nil {
		if err = wire.FromGRPC(err); errors.Is(err, leases.ErrInvalid) {
			pr.links.recordRejection(address)
		}
		return nil, err
	}
	if err := validateNode(resp.GetSelf()); err != nil {
		return nil, err
	}
	if err := pr.checkLevel(resp); err != nil {
		pr.local.fail(err)
		return nil, err
	}
	if pr.inOwnCluster(resp) {
		pr.recordRoundTrip(resp, pr.clock.Now().Sub(sent))
	}
	// An ephemeral member learns of its removal from the root register.
	if joined && !pr.cfg.Ephemeral &&
		self.ServerID() == pr.local.identity().ServerID() { // the node may have switched groups
		pr.failIfRemoved(resp)
	}
	return resp, nil
}

func (pr *prober) inOwnCluster(resp *peerv1.HelloResponse) bool {
	cluster, err := parseID(resp.GetCluster())
	return err == nil && !cluster.IsZero() && cluster == pr.local.identity().Cluster
}

// checkLevel returns an error if this release lacks the feature level of its cluster, or of the one
// that it is about to join.
func (pr *prober) checkLevel(resp *peerv1.HelloResponse) error {
	self := pr.local.identity()
	peer := resp.GetSelf()
	if cluster, _ := parseID(resp.GetCluster()); !self.Cluster.IsZero() && cluster != self.Cluster {
		return nil
	}
	return pr.build.Check("member "+peer.GetName(), max(peer.GetLevel(), self.Level))
}

// failIfRemoved stops the node if a leader of its current or a later term reports it as removed.
func (pr *prober) failIfRemoved(resp *peerv1.HelloResponse) {
	cluster, err := parseID(resp.GetCluster())
	group, err2 := parseID(resp.GetGroup())
	self, g := pr.local.identityAndGroup()
	if err != nil || err2 != nil || cluster != self.Cluster || !group.IsZero() && group != self.Group ||
		!resp.GetNotMember() {
		return
	}
	if g == nil || resp.GetTerm() < g.Raft.CurrentTerm() {
		return
	}
	pr.local.fail(fmt.Errorf("%w by %s: to rejoin, empty the data directory first",
		ErrRemoved, resp.GetSelf().GetName()))
}

// slowProbeThreshold is how many consecutive slow probes indicate latency rather than brief load.
const slowProbeThreshold = 5

// recordRoundTrip records a probe and warns if latency is too high for the election timeout.
func (pr *prober) recordRoundTrip(resp *peerv1.HelloResponse, roundTrip time.Duration) {
	pr.dir.ObserveProcesses(pr.nodeInfo(), resp.GetSelf())
	pr.links.recordResponse(resp.GetSelf().GetServerId())
	slow := 0
	pr.dir.RecordContact(resp.GetSelf(), func(e *directory.Peer) {
		e.RoundTrip, e.Applied, e.Unsynced = roundTrip, resp.GetApplied(), resp.GetUnsynced()
		e.NoArbiter, e.Duplicates, e.GrantingAt = !resp.GetReachesArbiter(), resp.GetDuplicates(), 0
		e.Domains, e.FailedStores, e.StoreErrors = resp.GetDomains(), resp.GetFailedStores(), resp.GetStoreErrors()
		e.DomainQuotas = resp.GetDomainQuotas()
		e.RequestedDomains = resp.GetRequestedDomains()
		e.UsedDomains = resp.GetUsedDomains()
		e.Security, e.Clients, e.RuleClients = resp.GetSecurity(), int(resp.GetClients()), resp.GetRuleClients()
		e.ClientCapacity, e.ShortOfCPU = int(resp.GetClientCapacity()), resp.GetShortOfCpu()
		e.ArbiterRoundTrip = time.Duration(resp.GetArbiterRoundTripUs()) * time.Microsecond
		e.ClockBase, e.AgreedClockBase = pr.baseOf(resp.GetNowUnixMs()), pr.baseOf(resp.GetAgreedUnixMs())
		e.Settings, e.DataDirError = resp.GetSettings(), resp.GetDataDirError()
		e.DiskDelay = time.Duration(resp.GetDiskDelayMs()) * time.Millisecond
		e.UnstableStores = resp.GetUnstableStores()
		e.QuorumLosses = quorumLossesOf(resp, e.LastContact.Add(-roundTrip))
		if resp.GetAcceptingEpoch() != 0 && resp.GetLeaderId() == e.ID {
			e.GrantingAt = e.LastContact
		}
		if roundTrip <= pr.cfg.ElectionTimeout/10 {
			e.SlowProbes = 0
			return
		}
		e.SlowProbes++
		slow = e.SlowProbes
	})
	if slow == slowProbeThreshold {
		pr.log.Warn("high latency to member; raise --election-timeout on all nodes to ten round trips",
			"member", resp.GetSelf().GetName(), "round_trip", roundTrip, "election_timeout", pr.cfg.ElectionTimeout)
	}
}

// recordPeers updates the directory from a Hello response.
func (pr *prober) recordPeers(resp *peerv1.HelloResponse) {
	if !pr.inOwnCluster(resp) {
		return
	}

	group, err := parseID(resp.GetGroup())
	pr.dir.RecordContact(resp.GetSelf(), func(e *directory.Peer) {
		e.Applied = resp.GetApplied()
		e.Group, e.HasLeader = group, err == nil && resp.GetLeaderId() != ""
		if e.HasLeader {
			e.HasLeaderAt = e.LastContact
		}
	})

	for _, p := range resp.GetPeers() {
		p.Name = identity.NameOf(p.GetServerId())
		if validateNode(p) == nil {
			pr.dir.Hint(memberOf(p))
		}
	}
}

func memberOf(n *peerv1.Node) identity.Member {
	return identity.Member{
		ServerID: n.GetServerId(), Address: n.GetAddress(), StartCount: n.GetStartCount(), Site: n.GetSite(),
		SiteKnown: n.GetSiteKnown(),
	}
}

// persistMembers forgets inactive former members and saves the addresses if they changed.
func (pr *prober) persistMembers(g *group) {
	pr.forgetFormerMembers(g.Servers())

	members := pr.dir.Members()
	if slices.Equal(members, pr.local.identity().Members) {
		return
	}
	if err := pr.local.updateIdentity(func(self *identity.Identity) { self.Members = members }); err != nil {
		pr.log.Warn("failed to save member addresses", "err", err)
	}
}

// forgetFormerMembers deletes the directory's entries for silent servers that are no longer members.
func (pr *prober) forgetFormerMembers(servers []raft.Server) {
	root, _ := pr.driver.root()
	if len(servers) == 0 && !root.Ephemeral {
		return // this node has yet to learn the members
	}

	silence := 60 * pr.cfg.ElectionTimeout
	if root.Ephemeral { // they never return, so this only leaves time to end the calls to them
		silence = 4 * pr.cfg.ElectionTimeout
	}

	pr.dir.Forget(func(e directory.Peer) bool {
		_, member := raftgroup.Find(servers, e.ID)
		if listed, _ := root.Member(e.Name); root.Ephemeral && listed.ServerID == e.ID {
			member = true
		}

		return !member && pr.clock.Now().Sub(e.LastContact) > silence
	})
}

// probeSeeds sends Hello to all seeds. It returns the responses and describes the failures.
func (pr *prober) probeSeeds() (others []*peerv1.HelloResponse, failed []string) {
	type reply struct {
		address string
		resp    *peerv1.HelloResponse
		err     error
	}

	seeds := pr.seeds()
	replies := make(chan reply, len(seeds))
	for _, a := range seeds {
		pr.loops.Go(func() {
			resp, err := pr.hello(a)
			replies <- reply{a, resp, err}
		})
	}

	known := map[string]bool{}
	for range seeds {
		switch r := <-replies; {
		case r.err != nil:
			failed = append(failed, fmt.Sprintf("%s (%v)", r.address, r.err))
		case r.resp.GetSelf().GetServerId() == pr.local.identity().ServerID(): // this node, under another address
		case !known[r.resp.GetSelf().GetServerId()]:
			known[r.resp.GetSelf().GetServerId()] = true
			others = append(others, r.resp)
		}
	}

	slices.Sort(failed)
	return others, failed
}

// seeds returns the configured and previously known addresses of other members.
func (pr *prober) seeds() []string {
	var seeds []string
	var known []string
	if pr.driver.inUse() {
		known = pr.driver.peerAddresses()
	}
	for _, a := range slices.Concat(pr.cfg.Join, pr.local.savedPeers, known) {
		if a != pr.cfg.Advertise && a != pr.cfg.Listen && !slices.Contains(seeds, a) {
			seeds = append(seeds, a)
		}
	}
	return seeds
}

func (pr *prober) nodeInfo() *peerv1.Node {
	self := pr.local.identity()
	return &peerv1.Node{
		Name: self.Name, ServerId: self.ServerID(), Address: pr.cfg.Advertise, Site: pr.cfg.Site,
		StartCount: self.StartCount,
		Gossip:     pr.syncer.GossipAddress(), ProcessId: pr.processID,
		Release: pr.build.Release, MaxLevel: pr.build.MaxLevel, AcceptedLevel: self.AcceptedLevel, Level: self.Level,
		Stopping: pr.stopping.Load(), Leaving: pr.leaving.Load(),
		RecentlyStarted: pr.clock.Now().Sub(pr.started) < domains.MinUptime,
	}
}
