// Package domains runs the delegations of one node (section 9 of docs/design/protocol.md). It takes
// a domain when it is first needed, keeps it renewed and supplied with tokens, and releases it when
// it is idle. It hands the domain over when the node stops or another member suits it better.
package domains

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/singleflight"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/node/internal/lessor"
)

// Cluster is a Manager's view of the other members. It must be safe for concurrent use.
type Cluster interface {
	// Get reads a replicated lease. It is linearizable.
	Get(ctx context.Context, name string) (leases.State, error)
	// Cached returns this node's copy of a replicated lease, which may be stale, or nil.
	Cached(name string) *leases.Lease
	// Send passes a request to a serving node. After failures, it may try another one.
	Send(ctx context.Context, r *delegation.Request, failures int) delegation.Response
	// HandOver calls Accept on the member at address.
	HandOver(ctx context.Context, address string, h Handover) error
	// Members returns this node and the members that it reaches.
	Members() (self Member, others []Member)
	// Probe updates what this node and a member know of each other. It reports whether the member
	// responded in time and is not stopping.
	Probe(member Member, timeout time.Duration) bool
	// Silent returns the members that this node has not heard from recently.
	Silent() []Member
	// DomainTTL returns the TTL for a new delegation.
	DomainTTL() time.Duration
	// Epoch returns the newest epoch that this node knows of.
	Epoch() uint32
	// InGrace reports whether the cluster is in a grace period, as far as this node knows.
	InGrace() bool
	// HasInvalidCertificate reports whether new connections to this node fail for that reason.
	HasInvalidCertificate() bool
	// LessorConfig returns the settings for a domain's lessor.
	LessorConfig() lessor.Config
}

// Member is a possible delegate.
type Member struct {
	Name, Site, Address string
	Domains             int  // how many it holds
	Expiring            bool // its certificate ends soon, or has ended
	Stopping            bool
	RecentlyStarted     bool     // it has been up for less than MinUptime
	Requested, Used     []string // see Demand; sorted and read-only
}

// isStable reports whether a delegate that could keep a domain may move it to the member.
func (o Member) isStable() bool { return !o.Expiring && !o.RecentlyStarted }

// Staying removes the members that are stopping, in place.
func Staying(members []Member) []Member {
	return slices.DeleteFunc(members, func(o Member) bool { return o.Stopping })
}

// Config configures a Manager. All fields except Sites and Ephemeral are required.
type Config struct {
	Cluster     Cluster
	MaxDomains  int
	MaxAccepted int               // the higher limit for a handover
	MaxTTL      time.Duration     // of a delegated lease
	Sites       map[string]string // pinned domains and their sites
	Clock       clock.Clock
	Log         *slog.Logger
	Ended       *prometheus.CounterVec // counts delegations by how they ended

	Ephemeral       bool // members stop together, and never return
	ElectionTimeout time.Duration
}

// Manager holds a node's domains. It is safe for concurrent use.
type Manager struct {
	Demand *Demand

	cfg     Config
	ctx     context.Context // ends when the node stops
	running sync.WaitGroup
	closing chan struct{}
	leaveBy clock.Instant // when a stopping node gives up retrying; set before closing is closed

	probes    singleflight.Group // shares findResponsive between the domains
	spreading sync.Mutex         // held while a domain moves to a less loaded member; acquired before mu

	mu       sync.Mutex // guards the fields below and the closing of the channel above
	domains  map[string]*Domain
	referred map[string]clock.Instant // when this node began to refer a pinned domain to its site
	closed   bool
}

// New returns a Manager without domains. When ctx ends, it drops them without a handover.
func New(ctx context.Context, cfg Config) *Manager {
	return &Manager{
		cfg: cfg, ctx: ctx, closing: make(chan struct{}), domains: map[string]*Domain{},
		referred: map[string]clock.Instant{}, Demand: newDemand(cfg.MaxDomains),
	}
}

// Close hands over or releases all domains, and accepts no more. It waits for that until ctx ends.
// Call it again after the Manager's context has ended, to wait for the remaining goroutines.
func (m *Manager) Close(ctx context.Context) error {
	m.mu.Lock()
	if !m.closed {
		m.closed = true
		m.leaveBy = m.cfg.Clock.Now().Add(leaveElections * m.cfg.ElectionTimeout)
		close(m.closing)
	}
	m.mu.Unlock()
	return await.Group(ctx, &m.running, "delegations")
}

func (m *Manager) isClosing() bool { return isClosed(m.closing) }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Serves reports whether this node serves a domain. It does not block.
func (m *Manager) Serves(name string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	d := m.domains[name]
	return d != nil && d.isServed()
}

// Find returns the domain if this node serves it, and nil if the domain is free. The error is a
// *leases.NotLeaderError if another member holds it.
func (m *Manager) Find(ctx context.Context, name string) (*Domain, error) {
	m.mu.Lock()
	d := m.domains[name]
	m.mu.Unlock()
	if d != nil && d.await(ctx) == nil {
		return d, nil
	}
	return nil, m.locate(ctx, name)
}

// Take is like Find, but takes a free domain. It redirects to the site that the domain is pinned
// to, or to another member if this one is stopping or has too many domains. If all have, the error is
// leases.ErrExhausted. So it is if this member has all the domains that quota allows.
func (m *Manager) Take(ctx context.Context, name string, quota *quotas.Quota) (*Domain, error) {
	for {
		if d, err := m.Find(ctx, name); d != nil || err != nil {
			return d, err
		}
		if pinned := m.pinnedElsewhere(name); len(pinned) > 0 && m.awaitsPinnedSite(name) {
			return nil, m.redirect(name, pinned[0].Address)
		}
		d, _, err := m.start(Handover{Ref: leases.Ref{Name: name}}, m.cfg.MaxDomains, quota)
		if _, overQuota := errors.AsType[*quotas.Error](err); overQuota {
			return nil, err
		}
		if err == nil {
			err = d.await(ctx)
		} else if other, ok := m.withRoom(name); ok && (m.isClosing() || errors.Is(err, leases.ErrExhausted)) {
			return nil, m.redirect(name, other.Address)
		}
		switch {
		case err == nil:
			return d, nil
		case !errors.Is(err, leases.ErrHeld): // otherwise another member was faster
			return nil, err
		}
	}
}

// locate returns nil if a domain is free, and otherwise an error that says who holds it.
func (m *Manager) locate(ctx context.Context, name string) error {
	_, others := m.cfg.Cluster.Members()
	cached := m.cfg.Cluster.Cached(name)
	if cached != nil && slices.ContainsFunc(Staying(others), func(o Member) bool {
		return o.Address == string(cached.Attributes)
	}) {
		return m.redirect(name, string(cached.Attributes)) // it corrects the client if this is stale
	}

	s, err := m.cfg.Cluster.Get(ctx, name)
	switch self, _ := m.cfg.Cluster.Members(); {
	case err != nil:
		// The error must not redirect to the leader.
		return errs.Errorf(leases.ErrUnavailable, "cannot look up domain %s: %v", name, err)
	case !s.Held:
		return nil
	case s.Owner.Label != self.Name:
		return m.redirect(name, string(s.Attributes))
	}
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s has stopped serving domain %s, which is free within %v",
			s.Owner.Label, name, s.MaxRemaining.Round(time.Second)),
	}
}

func (m *Manager) redirect(domain, address string) error {
	self, _ := m.cfg.Cluster.Members()
	return &leases.NotLeaderError{Node: self.Name, Leader: address, Domain: domain}
}

// pinnedElsewhere returns the reachable members at the site that a domain is pinned to, unless this
// node is there too. While that site is unreachable, any member may hold the domain.
func (m *Manager) pinnedElsewhere(domain string) []Member {
	site, pinned := m.cfg.Sites[domain]
	if !pinned {
		return nil
	}
	self, others := m.cfg.Cluster.Members()
	if self.Site == site {
		return nil
	}
	others = slices.DeleteFunc(others, func(o Member) bool { return o.Site != site || o.Expiring })
	return m.successors(domain, self, Staying(others))
}

// awaitsPinnedSite reports whether to leave a free domain to its site. If the site does not take it
// within requestTimeout, its members may be configured to refer it back.
func (m *Manager) awaitsPinnedSite(domain string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.cfg.Clock.Now()
	if since, ok := m.referred[domain]; !ok || now.Sub(since) > IdleTimeout { // it was taken and released since
		m.referred[domain] = now
	}
	return now.Sub(m.referred[domain]) < requestTimeout
}

// withRoom returns another member that could take the domain, assuming that it has the same limit.
func (m *Manager) withRoom(domain string) (Member, bool) {
	self, others := m.cfg.Cluster.Members()
	site, pinned := m.cfg.Sites[domain]
	for _, o := range m.successors(domain, self, Staying(others)) {
		if o.Domains < m.cfg.MaxDomains && (!pinned || site != self.Site || o.Site == site) {
			return o, true
		}
	}
	return Member{}, false
}

// start begins a delegation. If the node already has one for the domain, it returns that and false.
func (m *Manager) start(from Handover, limit int, quota *quotas.Quota) (d *Domain, started bool, err error) {
	self, _ := m.cfg.Cluster.Members()
	ttl := max(m.cfg.Cluster.DomainTTL(), from.TTL)
	m.mu.Lock()
	defer m.mu.Unlock()
	switch d := m.domains[from.Name]; {
	case m.closed:
		return nil, false, &leases.UnavailableError{Reason: self.Name + " is stopping"}
	case d != nil:
		return d, false, nil
	case len(m.domains) >= limit:
		return nil, false, &leases.ExhaustedError{
			Resource: "domains on member " + self.Name, Limit: uint64(m.cfg.MaxDomains), Flag: "--max-domains",
		}
	}

	need := 1
	for name := range m.domains {
		if quota != nil && quota.Match(name) {
			need++
		}
	}
	if err := quota.Check(quotas.Domains, need, m.cfg.MaxDomains); err != nil {
		return nil, false, err
	}

	d = newDomain(m, self, from, ttl)
	m.domains[from.Name] = d
	m.running.Go(d.run)
	return d, true, nil
}

// remove makes room for another delegation of d's domain.
func (m *Manager) remove(d *Domain) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.domains[d.name] == d {
		delete(m.domains, d.name)
	}
}

// Status describes a domain that this node serves.
type Status struct {
	Name            string
	Leases, Waiters int
}

// Status returns the domains that this node serves, sorted by name.
func (m *Manager) Status() (all []Status) {
	for _, d := range m.served() {
		s := d.Lessor.Stats()
		all = append(all, Status{d.name, s.Leases, s.Waiters})
	}
	return all
}

// QuotaUse returns the use of leases in each domain that this node serves, in total and by quotas.
func (m *Manager) QuotaUse(ruleQuotas []*quotas.Quota) (all []quotas.Use) {
	for _, d := range m.served() {
		all = append(all, d.Lessor.QuotaUse(ruleQuotas)...)
	}
	return all
}

// served returns the domains that have a lessor, sorted by name.
func (m *Manager) served() (all []*Domain) {
	m.mu.Lock()
	held := slices.Collect(maps.Values(m.domains))
	m.mu.Unlock()
	for _, d := range held {
		if d.isServed() {
			all = append(all, d)
		}
	}
	slices.SortFunc(all, func(a, b *Domain) int { return strings.Compare(a.name, b.name) })
	return all
}
