package drill

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// Staging says where a cluster is whose nodes take part in drills.
type Staging struct {
	Addrs []string       // of any of its nodes; the others are found by them
	TLS   *transport.TLS // nil: plaintext
}

// Environment is what there is to drill.
type Environment struct {
	staged   bool
	forget   bool // all nodes keep everything in memory
	divisive bool // one of two sites can be lost with the majority, and leaves two nodes
}

// SkipReason says why a drill of that name cannot be run there; empty: it can.
func (s Environment) SkipReason(name string) string {
	sc, ok := find(name)
	if !ok || sc.unfit == nil {
		return ""
	}
	return sc.unfit(s)
}

// memory is what a node begins its next life with.
func (s Environment) memory() string {
	if s.forget {
		return "an empty memory"
	}
	return "what its folder holds"
}

// ownSetting is that of a cluster of the drill's own.
func ownSetting() Environment { return Environment{forget: true, divisive: true} }

// Inspect looks at a staging cluster: it can be drilled if there is an arbiter, and every
// member answers and takes part in drills. The error says what is not so.
func Inspect(ctx context.Context, at Staging) (Environment, error) {
	cfg := Config{Staging: &at}
	cfg.setDefaults()
	s := newStage(cfg, 0, nil)
	defer s.close()
	err := s.join(ctx)
	return s.setting, err
}

// join finds the members of a staging cluster, and makes sure that they can be drilled.
func (s *stage) join(ctx context.Context) error {
	at := s.cfg.Staging
	c, err := askCluster(ctx, at)
	if err != nil {
		return err
	}
	if c.GetAuthority().GetMode() == "" {
		return &leases.InvalidError{Field: "cluster", Value: strings.Join(at.Addrs, ","), Want: "one with an arbiter that its nodes reach: a drill is about what an arbiter is for"}
	}
	addrs := map[string]string{}
	for _, m := range c.GetMembers() {
		addrs[m.GetName()] = m.GetAddress()
		if !m.GetVoter() {
			return &leases.UnavailableError{Reason: fmt.Sprintf("%s does not vote (%s): a drill begins when all members do", m.GetName(), m.GetNote())}
		}
	}
	if len(addrs) < 3 {
		return &leases.InvalidError{Field: "cluster", Value: fmt.Sprintf("%d members", len(addrs)), Want: "at least 3: coordd status tells which there are"}
	}
	reform, err := s.enrol(ctx, c.GetMembers(), addrs)
	if err != nil {
		return err
	}
	a := c.GetAuthority()
	s.times = timesOf(ofMillis(c.GetElectionTimeoutMs()), ofMillis(a.GetLeaseMs()), reform, ofMillis(a.GetTtlCeilingMs()))
	s.setting.divisive = len(s.doomed()) > 0
	return nil
}

func ofMillis(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }

// askCluster is what a cluster tells of itself.
func askCluster(ctx context.Context, at *Staging) (*coorddv1.ClusterStatus, error) {
	conn, err := transport.Dial(transport.DialConfig{Addrs: at.Addrs, TLS: at.TLS})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, askTime)
	defer cancel()
	r, err := conn.Status(ctx, "")
	return r.GetCluster(), err
}

// enrol makes the cluster's members those of the stage, in the order of their sites, and
// asks each of them. It returns the longest time after which they form another group.
func (s *stage) enrol(ctx context.Context, members []*coorddv1.Member, addrs map[string]string) (reform time.Duration, err error) {
	slices.SortFunc(members, func(a, b *coorddv1.Member) int {
		return cmp.Or(strings.Compare(a.GetSite(), b.GetSite()), strings.Compare(a.GetName(), b.GetName()))
	})
	s.setting = Environment{staged: true, forget: true}
	var errs []error
	for _, m := range members {
		machine, err := newStaged(m.GetName(), addrs, s.cfg.Staging.TLS, s.clock)
		if err != nil {
			return 0, err
		}
		s.members = append(s.members, &member{name: m.GetName(), site: m.GetSite(), machine: machine})
		s.links.Register(m.GetName(), m.GetAddress())
		d, err := machine.describe(ctx)
		errs = append(errs, err)
		s.setting.forget = s.setting.forget && d.GetInMemory()
		reform = max(reform, ofMillis(d.GetRebootstrapAfterMs()))
	}
	s.sites = halve(s.members)
	return reform, errors.Join(errs...)
}

// halve makes two sites of the members' own, or where they have not two, of halves.
func halve(members []*member) (sites [2]string) {
	sites = [2]string{members[0].site, members[len(members)-1].site}
	two := !slices.ContainsFunc(members, func(m *member) bool { return m.site == "" || m.site != sites[0] && m.site != sites[1] })
	if two && sites[0] != sites[1] {
		return sites
	}
	sites = [2]string{"A", "B"}
	for i, m := range members {
		m.site = sites[(2*i)/len(members)]
	}
	return sites
}

// doomed are the sites that can be lost with the majority, so that two nodes are left.
func (s *stage) doomed() (sites []string) {
	for _, site := range s.sites {
		left := len(s.members) - len(s.at(site))
		if left >= 2 && 2*left <= len(s.members) {
			sites = append(sites, site)
		}
	}
	return sites
}
