package node

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/singleflight"

	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/lessor"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/node/internal/statesync"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// reporter builds the node's status.
type reporter struct {
	*env
	dir        *directory.Directory
	local      *localMember
	driver     *authorityDriver
	removed    *removedSet
	timeOfDay  *clusterClock
	prober     *prober
	joins      *joinReports
	lessors    *lessorManager
	backend    *localBackend
	router     *router
	syncer     *statesync.Syncer
	runs       *runstore.Store
	domains    *domains.Manager
	health     *healthChecker
	failing    *failureDetector
	authorizer *server.Authorizer
	building   singleflight.Group
}

// memberAddresses returns the addresses of this node and the other members, for clients. standbys
// are the reachable members at other sites or, if there are none, at this site.
func (rp *reporter) memberAddresses() (all, standbys []string) {
	addrs := []string{rp.cfg.Advertise}
	if g := rp.local.raftGroup(); g != nil {
		for _, s := range g.Servers() {
			addrs = append(addrs, rp.local.addressOf(string(s.ID)))
		}
	}

	var sameSite []string
	for _, e := range rp.dir.Reachable() { // some may be outside the group
		addrs = append(addrs, e.Address)
		if e.Site == rp.cfg.Site {
			sameSite = append(sameSite, e.Address)
		} else {
			standbys = append(standbys, e.Address)
		}
	}
	if standbys == nil {
		standbys = sameSite
	}

	for _, m := range rp.withExcluded(nil) { // a lost site may return while the session lasts
		addrs = append(addrs, m.Address)
	}

	slices.Sort(addrs)
	return slices.DeleteFunc(slices.Compact(addrs), func(a string) bool { return a == "" }), standbys
}

// leaderStatusTimeout limits how long a verdict waits for another member's status.
const leaderStatusTimeout = 2 * time.Second

// sharedStatus builds one status for concurrent callers, because that visits every lease. It is read-only.
func (rp *reporter) sharedStatus() Status {
	s, _, _ := rp.building.Do("", func() (any, error) { return rp.status(), nil })
	return s.(Status)
}

// status returns this node's view.
func (rp *reporter) status() Status {
	self := rp.local.identity()
	g := rp.local.raftGroup()
	le := rp.lessors.active()
	s := Status{
		Cluster: self.Cluster, Node: self.Name, State: rp.currentState(), Serving: le != nil,
		ElectionTimeout: rp.cfg.ElectionTimeout, Drills: rp.cfg.hooks.Drills != nil, FeatureLevel: rp.local.level(),
	}

	rp.fsm.View(func(table *table.Table) {
		s.Epoch, s.Revision, s.Leases = table.Epoch(), table.Revision(), table.Len()
	})

	var stats lessor.Stats
	if le != nil {
		stats = le.Stats()
	}

	s.JobState, s.Waiters, s.Domains = rp.syncer.Status(), stats.Waiters, rp.domainStatus()
	s.FullestQuota, s.OtherFullQuotas = rankQuotas(rp.quotaUse(le, s.Domains))
	if g != nil {
		s.Term = g.Raft.CurrentTerm()
	}
	if rp.driver.inUse() {
		s.Authority = rp.driver.status(s.Term, stats.ShardUsage)
		if s.Authority.Mode == ModeFallback { // the Raft table is out of date
			s.Epoch = s.Authority.Epoch
			s.Revision = 0
			s.Leases = stats.Leases
		}
	}

	cert := rp.cfg.TLS.Status()
	s.CertificateExpiry, s.Expiring = cert.NotAfter, expiringCertificates(cert, rp.clientCerts.uses())
	s.GrantErr = rp.health.checkGrants(false)
	s.RenewErr = ignoreGrace(s.GrantErr)
	s.PolicyHealthy, s.RejectedRequests = rp.cfg.policy().Healthy(), rp.authorizer.Rejected()
	s.PendingConns, s.EvictedConns = rp.gate.Stats()
	s.ShortOfCPU, s.DataDirError = rp.cpus.Short(), rp.dataDirError()
	if g == nil {
		s.Members = rp.withExcluded(nil)
		return s
	}

	_, leader := g.Raft.LeaderWithID()
	s.LeaderAddress = rp.local.addressOf(string(leader))
	servers := g.Servers()
	for _, server := range rp.withoutRemoved(servers) {
		m := rp.memberStatus(server, raftgroup.Voters(servers))
		m.Leader = server.ID == leader
		if m.Leader {
			s.Leader = m.Name
		}
		s.Members = append(s.Members, m)
	}

	s.State = s.role()
	s.Members = rp.withExcluded(s.Members)
	rp.markDuplicates(s.Members)
	s.FailingParts = rp.failing.parts()
	s.Unjoined = rp.joins.unjoined(s.Members)
	return s
}

// quotaUse lists the use of shared resources. le may be nil.
func (rp *reporter) quotaUse(le *lessor.Lessor, held []Domain) []quotas.Use {
	ruleQuotas := rp.cfg.policy().Quotas(auth.Acquire)
	all := rp.syncer.QuotaUse(ruleQuotas, rp.cfg.policy().Quotas(auth.Publish))
	all = append(all, rp.gate.Clients.Use(ruleQuotas)...)
	if le != nil {
		all = append(all, le.QuotaUse(ruleQuotas)...)
	}

	all = append(all, rp.domains.QuotaUse(ruleQuotas)...)
	for _, e := range rp.dir.Reachable() {
		for _, u := range e.DomainQuotas {
			all = append(all, quotas.Use{
				Rule: u.Rule, Resource: u.Resource, Used: int(u.Used), Limit: int(u.Limit), Flag: u.Flag,
			})
		}
	}

	for _, q := range rp.cfg.policy().Quotas(auth.Read) {
		all = append(all, q.Counts()...)
	}

	for _, q := range ruleQuotas {
		all = append(all, rp.runs.QuotaUse(q)...)
		byMember := map[string]int{}
		for _, d := range held {
			if q.Match(d.Name) {
				byMember[d.Delegate]++
				all = append(all, q.Use(quotas.Domains, byMember[d.Delegate], rp.cfg.MaxDomains))
			}
		}
	}
	return all
}

// maxOtherFullQuotas limits the warnings in a status.
const maxOtherFullQuotas = 15

// rankQuotas returns the use that is closest to its limit, and the others that are almost full.
func rankQuotas(all []quotas.Use) (fullest QuotaUse, others []QuotaUse) {
	almostFull := func(u quotas.Use) bool { return health.AlmostFull(uint64(u.Used), uint64(u.Limit)) }
	rank := func(u quotas.Use) float64 {
		if u.Flag != "" && almostFull(u) {
			return math.MaxInt32 + u.Ratio() // it concerns every client
		}
		return u.Ratio()
	}

	slices.SortStableFunc(all, func(a, b quotas.Use) int { return cmp.Compare(rank(b), rank(a)) })
	seen := map[[3]string]bool{} // a rule has one use per shard, domain or member
	for i, u := range all {
		key := [3]string{u.Rule, u.Resource, u.Flag}
		if i == 0 && u.Used > 0 {
			fullest = QuotaUse(u)
		} else if almostFull(u) && !seen[key] && len(others) < maxOtherFullQuotas {
			others = append(others, QuotaUse(u))
		}
		seen[key] = true
	}
	return fullest, others
}

// withoutRemoved omits the other ephemeral members that have been removed in fallback mode (E4). A Raft
// group without a quorum keeps them in its configuration.
func (rp *reporter) withoutRemoved(servers []raft.Server) []raft.Server {
	root, _ := rp.driver.root()
	if !root.Ephemeral || root.Mode != authority.Fallback {
		return servers
	}

	self := rp.local.identity().ServerID()
	return slices.DeleteFunc(slices.Clone(servers), func(s raft.Server) bool {
		return string(s.ID) != self && slices.Contains(root.Removed, string(s.ID))
	})
}

// withExcluded appends the members that only the root register lists. It keeps those of earlier
// Raft groups until an operator removes them.
func (rp *reporter) withExcluded(members []Member) []Member {
	root, _ := rp.driver.root()
	for _, m := range root.Members {
		if rp.removed.has(m.ServerID) || slices.ContainsFunc(members, func(o Member) bool { return o.Name == m.Name }) {
			continue
		}
		live, _ := rp.dir.LiveNames(rp.cfg.Name, root.Group)
		e, _ := rp.dir.Get(m.ServerID)
		members = append(members, Member{
			Name: m.Name, ServerID: m.ServerID, Address: m.Address, Site: m.Site,
			Reachable: slices.Contains(live, m.Name), Excluded: true, Note: "not in the Raft group",
			Release: e.Release, MaxFeatureLevel: e.MaxLevel,
		})
	}
	return members
}

// markDuplicates sets Member.Duplicates. It includes what peers have seen, because a copy of this
// node may never contact it.
func (rp *reporter) markDuplicates(members []Member) {
	found := rp.dir.Duplicates()
	for _, m := range members {
		if e, alive := rp.dir.Alive(m.ServerID); alive {
			found = append(found, e.Duplicates...)
		}
	}

	addresses := map[string][]string{}
	for _, p := range found {
		addresses[p.GetName()] = append(addresses[p.GetName()], p.GetAddress())
	}

	for i, m := range members {
		slices.Sort(addresses[m.Name])
		members[i].Duplicates = slices.Compact(addresses[m.Name])
	}
}

func (rp *reporter) memberStatus(server raft.Server, voters int) Member {
	m := Member{
		Name: identity.NameOf(string(server.ID)), ServerID: string(server.ID), Voter: server.Suffrage == raft.Voter,
	}
	if clocks := rp.timeOfDay.sample(); m.ServerID == rp.local.identity().ServerID() {
		m.Address, m.Site, m.Reachable, m.Unsynced = rp.cfg.Advertise, rp.cfg.Site, true, !rp.syncer.Synced()
		m.FailedStores, m.StoreErrors = failedStores(rp.cfg.Arbiter)
		m.ClockOffset, m.settings = clocks.offset(clocks.own), rp.cfg.sharedSettings()
		m.Release, m.MaxFeatureLevel, m.DataDirError = rp.build.Release, rp.build.MaxLevel, rp.dataDirError()
		m.security, m.ShortOfCPU, m.ArbiterRoundTrip = rp.security(), rp.cpus.Short(), rp.clientCalls.FastestRoundTrip()
	} else {
		e, alive := rp.dir.Alive(m.ServerID)
		m.Address = e.Address
		m.Site = e.Site
		m.Reachable = alive
		m.RoundTrip = e.RoundTrip
		m.Unsynced = e.Unsynced
		m.NoArbiter = e.NoArbiter && rp.driver.inUse()
		m.settings = e.Settings
		m.DataDirError = e.DataDirError
		m.ShortOfCPU, m.ArbiterRoundTrip, m.ClockOffset = e.ShortOfCPU, e.ArbiterRoundTrip, clocks.offset(e.ClockBase)
		m.FailedStores, m.StoreErrors = slices.Clone(e.FailedStores), slices.Clone(e.StoreErrors)
		m.Release = e.Release
		m.MaxFeatureLevel = e.MaxLevel
		m.security = e.Security
		if cause, failed := rp.prober.tlsErrors.Load(e.Address); failed && !alive {
			m.TLSError = cause.(string)
		} else if alive && e.CertificateEndsBefore(time.Now()) { // it answers probes only on connections that are open
			m.Reachable, m.TLSError = false, "its certificate or CA expired on "+
				time.UnixMilli(e.Security.GetCertificateExpiresUnixMs()).UTC().Format(time.RFC3339)
		}
	}

	switch {
	case m.Voter:
	case rp.cfg.Ephemeral:
		m.Note = "non-voter"
	case voters >= MaxVoters:
		m.Note = fmt.Sprintf("non-voter: the cluster already has %d voters", MaxVoters)
	case !m.Reachable:
		m.Note = "non-voter: disconnected"
	default:
		m.Note = "catching up"
		m.CatchingUp = true
	}
	return m
}

// serveStatus serves the Status RPC. It returns the leader's view to a caller that cannot reach the
// leader itself.
func (rp *reporter) serveStatus(ctx context.Context, req *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	if !server.FollowsRedirects(ctx) {
		return rp.statusAnywhere(ctx, req)
	}

	_, err := rp.lessors.require()
	redirect, ok := err.(*leases.NotLeaderError)
	if !ok || redirect.Leader == "" || !server.WantsForwarding(ctx) {
		return rp.handleStatus(ctx, req)
	}

	conn, err := rp.dir.Forward(redirect.Leader)
	if err != nil {
		return nil, err
	}

	resp, err := conn.Status(ctx, req.GetName())
	if err == nil && req.GetName() != "" && resp.GetLease() == nil {
		return nil, redirect // that node is not serving either
	}
	return resp, err
}

// handleStatus returns this node's view. Only a serving node can report on a lease (N5).
func (rp *reporter) handleStatus(ctx context.Context, req *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	if req.GetName() == "" {
		_, _, _ = rp.building.Do("recheck", func() (any, error) { rp.prober.recheck(); return nil, nil })
	}

	resp := &coorddv1.StatusResponse{Cluster: rp.sharedStatus().proto()}
	if req.GetVerdict() {
		if own := resp.Cluster; !own.Serving && own.Leader != own.Node {
			view, _, _ := rp.building.Do("serving", func() (any, error) { return rp.servingView(own), nil })
			resp.Cluster = view.(*coorddv1.ClusterStatus)
		}
		resp.Verdict = health.Assess(resp.Cluster)
	}
	if req.GetName() == "" {
		return resp, nil
	}

	get := rp.backend.Get
	if leases.DomainOf(req.GetName()) != "" { // clients look for the serving node, not the delegate
		get = rp.router.Get
	}

	lease, err := get(ctx, req.GetName())
	if err != nil {
		return nil, err
	}

	resp.Lease = server.ToLeaseStatus(lease)
	return resp, nil
}

// servingView returns the status of this node's leader. A node without one asks every member, because the others
// may serve without it. If that fails, it returns this node's status.
func (rp *reporter) servingView(own *coorddv1.ClusterStatus) *coorddv1.ClusterStatus {
	ctx, cancel := context.WithTimeout(rp.ctx, leaderStatusTimeout)
	defer cancel()
	asked := slices.DeleteFunc(slices.Clone(own.Members), func(m *coorddv1.Member) bool {
		return m.Name == own.Node || own.Leader != "" && !m.Leader
	})

	views := make(chan *coorddv1.ClusterStatus, len(asked))
	for _, m := range asked {
		go func() {
			var resp *coorddv1.StatusResponse
			if conn, err := rp.dir.Forward(m.Address); err == nil {
				resp, _ = conn.Status(ctx, "")
			}
			views <- resp.GetCluster()
		}()
	}

	for range asked {
		view := <-views
		self := slices.IndexFunc(view.GetMembers(), func(m *coorddv1.Member) bool { return m.Name == own.Node })
		switch {
		case view == nil || view.Cluster != own.Cluster:
		case own.Leader != "":
			return view
		case view.Serving && self >= 0:
			view.Members[self].CatchingUp = true // the cluster is not healthy, even if the leader has not noticed yet
			return view
		}
	}

	current := rp.sharedStatus().proto() // a failover may have ended meanwhile
	for _, m := range current.Members {
		m.Reachable = m.Reachable && m.Name != own.Leader
	}
	return current
}

// domainStatus lists the domains that the members report, and any others in the lease table or
// the cached shards.
func (rp *reporter) domainStatus() (all []Domain) {
	add := func(member string, held []*peerv1.Domain) {
		for _, d := range held {
			all = append(all,
				Domain{
					Name: d.GetName(), Delegate: member, Reported: true, Leases: int(d.GetLeases()),
					Waiters: int(d.GetWaiters()),
				})
		}
	}

	recent := 2 * rp.cfg.ElectionTimeout
	unreported := func(l *leases.Lease) {
		all = append(all, Domain{
			Name: l.Name, Delegate: l.Owner.Label, Blocked: l.Broken || time.Since(l.AcquiredAt) > recent,
		})
	}

	add(rp.cfg.Name, ownDomains(rp.domains))
	for _, e := range rp.dir.Reachable() {
		add(e.Name, e.Domains)
	}
	if root, _ := rp.driver.root(); root.Mode != authority.Fallback {
		rp.fsm.View(func(t *table.Table) {
			for l := range t.From("@", "") {
				unreported(l)
			}
		})
	} else if shards := rp.driver.shards.Load(); shards != nil {
		for _, l := range shards.FindPrefix("@") {
			unreported(l)
		}
	}

	slices.SortStableFunc(all, func(a, b Domain) int { return strings.Compare(a.Name, b.Name) })
	return slices.CompactFunc(all, func(a, b Domain) bool { return a.Name == b.Name })
}

// statusAnywhere is like handleStatus, but forwards lease queries to the leader.
func (rp *reporter) statusAnywhere(ctx context.Context, r *coorddv1.StatusRequest) (*coorddv1.StatusResponse, error) {
	resp, err := rp.handleStatus(ctx, r)
	notLeader, ok := err.(*leases.NotLeaderError)
	if !ok || notLeader.Leader == "" {
		return resp, err
	}

	conn, err := rp.dir.Forward(notLeader.Leader)
	if err != nil {
		return nil, err
	}
	if resp, err = conn.Status(ctx, r.GetName()); err == nil && resp.GetLease() == nil {
		err = notLeader // that node is not serving either
	}
	return resp, err
}
