package drill

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Staging locates a cluster whose nodes run with --enable-drills.
type Staging struct {
	Addrs []string       // addresses of one or more members; the rest are discovered
	TLS   *transport.TLS // nil for plaintext
}

// Environment holds the properties of a cluster that determine which drills can run on it.
type Environment struct {
	staging     bool
	inMemory    bool // no node has a data directory
	canLoseSite bool // losing one site leaves at least two nodes but no quorum

	storeClouds, memberClouds []string // see subject.Cloud; empty for one without a site
}

// SkipReason returns the reason why the named drill cannot run, or "" if it can.
func (e Environment) SkipReason(name string) string {
	sc, ok := find(name)
	if !ok || sc.skip == nil {
		return ""
	}
	return sc.skip(e)
}

// restartData describes the state that a node has after a restart.
func (e Environment) restartData() string {
	if e.inMemory {
		return "no data"
	}
	return "its data directory"
}

func localEnvironment() Environment { return Environment{inMemory: true, canLoseSite: true} }

// Inspect returns the environment of a cluster. A staging cluster must have an arbiter and at least
// three members, all of them reachable voters with drills enabled.
func Inspect(ctx context.Context, cfg Config) (_ Environment, err error) {
	cfg.setDefaults()
	r := newRunner(cfg, timings{}, nil)
	defer r.close()
	if cfg.Staging != nil {
		err = r.connect(ctx)
	}
	return r.env, err
}

// connect discovers the members of a staging cluster and verifies that drills can run on it.
func (r *runner) connect(ctx context.Context) error {
	cluster := r.cfg.Staging
	c, err := clusterStatus(ctx, cluster)
	if err != nil {
		return err
	}
	if c.GetAuthority().GetMode() == "" {
		return errs.Errorf(leases.ErrInvalid, "the cluster has no reachable arbiter; see coordd status")
	}

	addrs := map[string]string{}
	for _, m := range c.GetMembers() {
		addrs[m.GetName()] = m.GetAddress()
		if !m.GetVoter() {
			return errs.Errorf(leases.ErrUnavailable, "%s is not a voter (%s); wait until all members are voters",
				m.GetName(), m.GetNote())
		}
	}
	if len(addrs) < 3 {
		return errs.Errorf(leases.ErrInvalid, "a drill needs at least 3 members, but the cluster has %d", len(addrs))
	}

	rebootstrap, err := r.addMembers(ctx, c.GetMembers(), addrs)
	if err != nil {
		return err
	}

	a := c.GetAuthority()
	for _, s := range a.GetArbiter().GetStores() {
		if !s.GetUnused() {
			r.env.storeClouds = append(r.env.storeClouds, subject.Cloud(s.GetSite(), s.GetProvider()))
		}
	}

	r.times = newTimings(millis(c.GetElectionTimeoutMs()), millis(a.GetLeaseMs()), rebootstrap,
		millis(a.GetTtlCeilingMs()))
	r.times.unevenSites = 2*max(len(r.namesAt(r.sites[0])), len(r.namesAt(r.sites[1]))) > len(r.members)
	r.env.canLoseSite = len(r.losableSites()) > 0
	return nil
}

func millis(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }

func clusterStatus(ctx context.Context, cluster *Staging) (*coorddv1.ClusterStatus, error) {
	conn, err := transport.Dial(transport.DialConfig{Addrs: cluster.Addrs, TLS: cluster.TLS})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := conn.Status(ctx, "")
	return resp.GetCluster(), err
}

// addMembers connects to each member, in site order. It returns their longest rebootstrap delay.
func (r *runner) addMembers(
	ctx context.Context, members []*coorddv1.Member, addrs map[string]string,
) (rebootstrap time.Duration, err error) {
	slices.SortFunc(members, func(a, b *coorddv1.Member) int {
		return cmp.Or(strings.Compare(a.GetSite(), b.GetSite()), strings.Compare(a.GetName(), b.GetName()))
	})

	r.env = Environment{staging: true, inMemory: true}
	var errs []error
	for _, m := range members {
		machine, err := newRemoteNode(m.GetName(), addrs, r.cfg.Staging.TLS, r.clock)
		if err != nil {
			return 0, err
		}
		cloud := subject.Cloud(m.GetSite())
		r.env.memberClouds = append(r.env.memberClouds, cloud)
		r.members = append(r.members, &member{name: m.GetName(), site: m.GetSite(), cloud: cloud, machine: machine})
		r.links.Register(m.GetName(), m.GetAddress())
		d, err := machine.describe(ctx)
		errs = append(errs, err)
		r.env.inMemory = r.env.inMemory && d.GetInMemory()
		rebootstrap = max(rebootstrap, millis(d.GetRebootstrapAfterMs()))
	}

	r.sites = assignSites(r.members)
	return rebootstrap, errors.Join(errs...)
}

// assignSites returns the members' sites if there are exactly two. Otherwise it splits the members
// into sites A and B.
func assignSites(members []*member) (sites [2]string) {
	sites = [2]string{members[0].site, members[len(members)-1].site}
	two := !slices.ContainsFunc(members, func(m *member) bool {
		return m.site == "" || m.site != sites[0] && m.site != sites[1]
	})
	if two && sites[0] != sites[1] {
		return sites
	}
	sites = [2]string{"A", "B"}
	for i, m := range members {
		m.site = sites[(2*i)/len(members)]
	}
	return sites
}

// losableSites returns the sites whose loss leaves at least two nodes but no quorum.
func (r *runner) losableSites() (sites []string) {
	for _, site := range r.sites {
		left := len(r.members) - len(r.namesAt(site))
		if left >= 2 && 2*left <= len(r.members) {
			sites = append(sites, site)
		}
	}
	return sites
}
