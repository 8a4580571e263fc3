package node

import (
	"context"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/domains"
	"github.com/coordd/coordd/node/internal/faults"
	"github.com/coordd/coordd/node/internal/statesync"
)

// parts holds the parts of a node. Each has its own state and locks, and refers only to the parts that
// it uses. The references do not change after newParts.
type parts struct {
	dir        *directory.Directory
	driver     *authorityDriver // nil without an arbiter
	removed    *removedSet
	authorizer *server.Authorizer // nil without TLS
	syncer     *statesync.Syncer
	domains    *domains.Manager
	runs       *runstore.Store

	local        *localMember
	lessors      *lessorManager
	quorum       *quorumChecker
	backend      *localBackend
	router       *router
	watches      *watchMonitor
	prober       *prober
	links        *linkChecker
	joiner       *joiner
	joinReports  *joinReports
	members      *membership
	reconciler   *reconciler
	leaver       *leaver
	levels       *levelNegotiator
	reporter     *reporter
	health       *healthChecker
	certificates *certificateWatcher
	timeOfDay    *clusterClock
	listeners    *listeners
	authority    *authorityAdmin
	admin        *adminServer
	peers        *peerServer
	cluster      *domainCluster
	syncMembers  *syncMembership
	tokens       *tokenVerifier
	journal      *journal
	floors       *floorKeeper
	failing      *failureDetector
}

// newParts allocates the parts before it fills them in, because some of them refer to each other.
func newParts(e *env) parts {
	p := parts{
		removed: new(removedSet), local: new(localMember), lessors: new(lessorManager), quorum: new(quorumChecker),
		backend: new(localBackend), router: new(router), watches: new(watchMonitor), prober: new(prober),
		joiner: new(joiner), members: new(membership), reporter: new(reporter), health: new(healthChecker),
		listeners: new(listeners), authority: new(authorityAdmin), admin: new(adminServer), peers: new(peerServer),
		cluster: new(domainCluster), syncMembers: new(syncMembership), tokens: new(tokenVerifier),
		journal: new(journal), levels: new(levelNegotiator), floors: new(floorKeeper), links: new(linkChecker),
	}

	connections := maxConnections()
	e.gate = admission.NewGate(min(admission.MaxUnauthenticated, connections), e.cfg.checkPeerCertificate, e.log)
	e.gate.Total = connections
	e.gate.LimitMemory(e.cfg.MemoryLimit)
	e.clientCalls = arbiterqueue.New(e.ctx, ruleOf)
	e.faults = faults.NewMonitor(e.cfg.Name, e.clock)
	e.cpus = admission.NewCPUMonitor(e.cfg.CPUs, e.log)
	if e.cfg.CPUs > 0 {
		e.gate.LimitCPU(e.cpus.Available, admission.CPUUsed)
	}

	e.gate.Secret = func() []byte {
		if self := p.local.identity(); !self.Cluster.IsZero() {
			return self.ProofKey[:]
		}
		return nil
	}
	if e.cfg.TLS != nil {
		p.authorizer = server.NewAuthorizer(e.cfg.policy(), e.log)
		e.cfg.Network = gatedNetwork{e.cfg.Network, e.gate}
		e.gate.Certified = p.authorizer.Certified
		e.gate.OnCertified = e.clientCerts.observe
	}
	if e.cfg.Arbiter != nil {
		p.driver = new(authorityDriver)
	}

	e.fsm, e.metrics = fsm.New(e.cfg.hooks.Rules, p.local.fail), newMetrics(e.clock, e.log, p.reporter.sharedStatus)
	p.dir = directory.New(directory.Config{
		ProbeInterval: e.cfg.ElectionTimeout, TLS: e.cfg.TLS, Network: e.cfg.Network, Clock: e.clock, Log: e.log,
	})

	e.gate.Clients.Capacity = func(here int) admission.Capacity {
		var loads []admission.PeerLoad
		for _, peer := range p.dir.Reachable() {
			loads = append(loads, admission.PeerLoad{
				Clients: peer.Clients, RuleClients: peer.RuleClients,
				ClientCapacity: peer.ClientCapacity, ShortOfCPU: peer.ShortOfCPU,
			})
		}
		return admission.ClusterCapacity(e.cfg.size(), e.cpus.Available(), here, loads)
	}

	e.gate.Clients.OnRefusal = func() { e.metrics.lessor.CountAcquire(leases.ErrExhausted) }
	p.timeOfDay = &clusterClock{env: e, dir: p.dir, driver: p.driver}
	p.syncMembers.local = p.local // statesync.New reads the identity
	p.syncer, p.domains, p.runs = p.newSyncer(e), p.newDomains(e), p.newRunStore(e)
	e.metrics.all = append(e.metrics.all, p.runs.Collector())
	p.connect(e)
	return p
}

// connect gives each part its references to the others.
func (p *parts) connect(e *env) {
	*p.local = localMember{
		env: e, dir: p.dir, raftEnded: make(chan struct{}),
		groupLoops: []func(*group){p.lessors.leadershipLoop, p.watches.monitorLeader},
	}

	*p.lessors = lessorManager{env: e, local: p.local, driver: p.driver, quorum: p.quorum, journal: p.journal}
	*p.quorum = quorumChecker{env: e, dir: p.dir, local: p.local}
	*p.backend = localBackend{
		env: e, local: p.local, driver: p.driver, lessors: p.lessors, watches: p.watches, domains: p.domains,
		renewals: &renewalAdvisor{env: e, driver: p.driver},
	}

	*p.router = router{env: e, dir: p.dir, lessors: p.lessors, backend: p.backend}
	*p.watches = watchMonitor{env: e, dir: p.dir, local: p.local, lessors: p.lessors}
	*p.prober = prober{
		env: e, dir: p.dir, local: p.local, driver: p.driver, syncer: p.syncer, links: p.links, processID: newNonce(),
	}

	*p.links = linkChecker{env: e, dir: p.dir, local: p.local, driver: p.driver}
	*p.joiner = joiner{
		env: e, dir: p.dir, local: p.local, driver: p.driver, prober: p.prober, lessors: p.lessors, syncer: p.syncer,
	}

	p.joinReports = &joinReports{env: e, local: p.local, driver: p.driver, received: map[string]joinReport{}}
	*p.levels = levelNegotiator{env: e, dir: p.dir, local: p.local, driver: p.driver}
	*p.members = membership{
		env: e, dir: p.dir, local: p.local, driver: p.driver, removed: p.removed, prober: p.prober, quorum: p.quorum,
		reporter: p.reporter, levels: p.levels, timeOfDay: p.timeOfDay,
		changing: make(chan struct{}, 1),
	}

	p.reconciler = &reconciler{
		env:     e,
		dir:     p.dir,
		local:   p.local,
		driver:  p.driver,
		prober:  p.prober,
		members: p.members,
	}

	p.leaver = &leaver{
		env: e, dir: p.dir, local: p.local, driver: p.driver, prober: p.prober, reconciler: p.reconciler,
		authority: p.authority,
	}

	p.failing = &failureDetector{env: e, dir: p.dir, local: p.local, driver: p.driver, journal: p.journal}
	*p.reporter = reporter{
		env: e, dir: p.dir, local: p.local, driver: p.driver, removed: p.removed, lessors: p.lessors,
		backend: p.backend, runs: p.runs, prober: p.prober, timeOfDay: p.timeOfDay, joins: p.joinReports,
		router: p.router, syncer: p.syncer, domains: p.domains, health: p.health, authorizer: p.authorizer,
		failing: p.failing,
	}

	*p.health = healthChecker{
		env: e, dir: p.dir, local: p.local, driver: p.driver, prober: p.prober, lessors: p.lessors, syncer: p.syncer,
	}

	p.certificates = &certificateWatcher{
		env: e, dir: p.dir, local: p.local, driver: p.driver, domains: p.domains, timeOfDay: p.timeOfDay,
	}

	*p.listeners = listeners{
		env: e, local: p.local, links: p.links, backend: p.backend, router: p.router, syncer: p.syncer, runs: p.runs,
		health: p.health, reporter: p.reporter, admin: p.admin, peers: p.peers, authorizer: p.authorizer,
		journal: p.journal,
	}

	*p.authority = authorityAdmin{
		env: e, dir: p.dir, local: p.local, driver: p.driver, prober: p.prober, lessors: p.lessors,
		reporter: p.reporter,
		raising:  make(chan struct{}, 1),
	}

	*p.admin = adminServer{
		env: e, dir: p.dir, local: p.local, driver: p.driver, members: p.members,
		lessors: p.lessors, backend: p.backend, authority: p.authority,
	}

	*p.peers = peerServer{
		env: e, dir: p.dir, local: p.local, driver: p.driver, prober: p.prober, members: p.members,
		lessors: p.lessors, syncer: p.syncer, domains: p.domains, admin: p.admin, floors: p.floors, links: p.links,
		timeOfDay: p.timeOfDay,
	}

	*p.cluster = domainCluster{
		env: e, dir: p.dir, local: p.local, driver: p.driver, lessors: p.lessors, router: p.router, tokens: p.tokens,
		prober: p.prober,
	}

	*p.syncMembers = syncMembership{env: e, dir: p.dir, local: p.local, driver: p.driver, syncer: p.syncer}
	*p.tokens = tokenVerifier{
		env: e, driver: p.driver, lessors: p.lessors, router: p.router, syncer: p.syncer,
	}

	*p.journal = journal{
		env: e, driver: p.driver, syncer: p.syncer, lastStale: map[string]clock.Instant{},
	}

	*p.floors = floorKeeper{env: e, dir: p.dir, local: p.local, driver: p.driver, caughtUp: make(chan struct{})}
	if p.driver != nil {
		*p.driver = authorityDriver{
			env: e, dir: p.dir, local: p.local, removed: p.removed, joiner: p.joiner, levels: p.levels,
			otherLoops: []func(){
				p.joiner.joinRootGroup, p.joinReports.run, p.floors.copyLoop, p.floors.saveLoop,
				p.floors.afterCatchUp(p.lessors.serveFallback),
			},
		}
		p.driver.init()
	}
}

func (p *parts) newDomains(e *env) *domains.Manager {
	return domains.New(e.ctx, domains.Config{
		Cluster: p.cluster, MaxDomains: e.cfg.MaxDomains, MaxTTL: e.cfg.MaxDelegatedTTL, Sites: e.cfg.DomainSites,
		MaxAccepted: 2 * max(e.cfg.MaxDomains, DefaultMaxDomains), // other members may have more memory
		Clock:       e.clock, Log: e.log, Ended: e.metrics.delegationsEnded,
		Ephemeral: e.cfg.Ephemeral, ElectionTimeout: e.cfg.ElectionTimeout,
	})
}

// ruleOf identifies the policy rule of a request's caller. It is empty for members, and without TLS.
func ruleOf(ctx context.Context) string {
	if q := server.QuotaOf(ctx); q != nil {
		return q.ID
	}
	return ""
}

// leaseQuota returns the quota of a request's caller for the runs and checkpoints of a lease. It is
// nil for members, for clients in this process, and without TLS.
func leaseQuota(ctx context.Context, lease string) *quotas.Quota {
	return server.CallerOf(ctx).Quota(lease)
}

// topicQuota is like leaseQuota for the messages of a topic.
func topicQuota(ctx context.Context, topic string) *quotas.Quota {
	return server.CallerOf(ctx).QuotaFor(auth.Publish, topic)
}

func (p *parts) newRunStore(e *env) *runstore.Store {
	registers := func() (arbiter.Store, error) {
		if p.driver == nil {
			return nil, p.local.missingArbiterError()
		} else if err := p.timeOfDay.check(); err != nil {
			return nil, err
		}
		return p.driver.runArbiter()
	}

	recovery := func(ctx context.Context) (runstore.Recovery, error) {
		if err := p.floors.await(ctx); err != nil { // the root's floor reveals a restored store
			return runstore.Recovery{}, err
		}
		return p.driver.lastRecovery(ctx)
	}
	return runstore.New(e.ctx, runstore.Config{
		Arbiter: registers, Leases: runLeases{p.router, p.lessors},
		Break: func(ctx context.Context, ref leases.Ref) error {
			_, err := p.admin.Break(ctx, &adminv1.BreakRequest{Name: ref.Name, Token: uint64(ref.Token)})
			return err
		},
		Retention: e.cfg.RunRetention, Now: p.timeOfDay.now, Recovery: recovery, Rule: ruleOf,
		Sites: p.syncMembers.sites,
		Quota: leaseQuota,
	})
}

func (p *parts) newSyncer(e *env) *statesync.Syncer {
	c := &e.cfg
	cfg := statesync.Config{
		Name: c.Name, Site: c.Site, ElectionTimeout: c.ElectionTimeout, TLS: c.TLS, Network: c.Network,
		CheckpointLimits: c.Checkpoints, TopicLimits: c.Topics, JournalLimits: journalLimits(c.Journal),
		MaxTopics: c.MaxTopics, MaxTopicBytes: c.MaxTopicBytes, Ephemeral: c.Ephemeral,
		CheckpointQuota: leaseQuota, TopicQuota: topicQuota,
		Membership: p.syncMembers, Tokens: p.tokens, Journal: p.journal,
		Fail: p.local.fail, Clock: e.clock, Log: e.log,
	}
	if c.Gossip != "" {
		cfg.Gossip = c.gossip
	}
	return statesync.New(e.ctx, cfg)
}
