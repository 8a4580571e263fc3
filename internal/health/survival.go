package health

import (
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases/runs"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// DescribeSurvival returns one line, such as "survives: any one member; does not survive: loss of aws".
func DescribeSurvival(s *coorddv1.Survival) string {
	var parts []string
	add := func(label string, failures []string) {
		if len(failures) > 0 {
			parts = append(parts, label+": "+strings.Join(failures, ", "))
		}
	}

	add("survives", s.Survives)
	add("needs coordd arbiter remove", s.NeedsRemove)
	add("does not survive", s.DoesNotSurvive)
	add("unknown", s.Unknown)
	if s.Hint != "" {
		return strings.Join(parts, "; ") + " (" + s.Hint + ")"
	}
	return strings.Join(parts, "; ")
}

// PlannedSurvival returns what a cluster with an arbiter will survive once these members and stores are running.
func PlannedSurvival(members []*coorddv1.Member, stores []*coorddv1.ArbiterHealth) *coorddv1.Survival {
	a := &coorddv1.Authority{Arbiter: &coorddv1.ArbiterHealth{Reachable: true}}
	v := view{ClusterStatus: &coorddv1.ClusterStatus{Authority: a}, stores: stores}
	for _, m := range members {
		v.members, a.TakeoverCandidates = append(v.members, member{Member: m}), append(a.TakeoverCandidates, m.Name)
	}
	return v.survival()
}

// ExceptJobs qualifies the survived loss of each site that has all live schedulers of a job.
func ExceptJobs(s *coorddv1.Survival, jobs []runs.Job) {
	for i, loss := range s.Survives {
		site := strings.TrimPrefix(loss, "loss of ")
		elsewhere := func(at runs.Site) bool { return at.Live && !includes(site, at.Name) }
		var names []string
		for _, j := range jobs {
			if site != loss && j.Schedule != "" && !j.NoScheduler() && !slices.ContainsFunc(j.Sites, elsewhere) {
				names = append(names, j.Lease)
			}
		}
		if len(names) == 1 {
			s.Survives[i] += fmt.Sprintf(" (except job %q, which is scheduled only there)", names[0])
		} else if len(names) > 1 {
			s.Survives[i] += fmt.Sprintf(" (except %d jobs that are scheduled only there)", len(names))
		}
	}
}

// outcome is the effect of a failure, from best to worst.
type outcome int

const (
	survived outcome = iota
	needsRemove
	outage
)

// failure lists the members and stores that are lost together.
type failure struct {
	members []string
	stores  []*coorddv1.ArbiterHealth
}

// survival sorts the next possible failures by their effect. A cluster survives one if leases and run
// records keep working without an operator.
func (v view) survival() *coorddv1.Survival {
	s := &coorddv1.Survival{}
	lists := [...]*[]string{survived: &s.Survives, needsRemove: &s.NeedsRemove, outage: &s.DoesNotSurvive}
	add := func(o outcome, name string) { *lists[o] = append(*lists[o], name) }

	critical := v.names(func(m member) bool {
		return m.Reachable && v.after(failure{members: []string{m.Name}}) != survived
	})

	switch critical {
	case "":
		add(survived, "any one member")
	case v.names(func(m member) bool { return m.Reachable }):
		add(outage, "loss of a member")
	default:
		add(outage, "loss of "+strings.ReplaceAll(critical, ", ", " or "))
	}

	if len(v.stores) > 1 {
		worst := survived
		for i := range v.stores {
			worst = max(worst, v.after(failure{stores: v.stores[i : i+1]}))
		}
		if worst == survived {
			add(worst, "any one store")
		} else {
			add(worst, "loss of a store")
		}
	}

	var unplaced []string // stores that make an outcome unknown
	for _, site := range v.sites() {
		certain, possible := v.lossOf(site)
		best := v.after(certain)
		worst := v.after(possible)
		if best == worst || best != survived {
			add(worst, "loss of "+site)
			continue
		}
		s.Unknown = append(s.Unknown, "loss of "+site)
		for _, store := range possible.stores {
			if !slices.Contains(certain.stores, store) && !slices.Contains(unplaced, store.Store) {
				unplaced = append(unplaced, store.Store)
			}
		}
	}
	if len(v.members) > 1 && !slices.ContainsFunc(v.members, func(m member) bool { return m.Site != "" }) {
		s.Unknown = append(s.Unknown, "loss of a site")
	}

	s.Hint = v.survivalHint(s, unplaced)
	return s
}

// survivalHint says how to resolve the unknown outcomes in s, and what s does not cover.
func (v view) survivalHint(s *coorddv1.Survival, unplaced []string) string {
	var hints []string
	if names := v.names(func(m member) bool { return m.Reachable && m.Site == "" }); names != "" && len(s.Unknown) > 0 {
		hints = append(hints, "set --site on "+names)
	}
	if len(unplaced) > 0 {
		hints = append(hints, "add site= to the --arbiter URL of "+strings.Join(unplaced, " and "))
	}
	if names, groups := v.missingFromReads(); groups == 1 && len(s.Survives) > 0 {
		hints = append(hints, "jobs with checkpoints may not survive another failure without "+names)
	}
	return strings.Join(hints, "; ")
}

// missingFromReads names the unreachable members, and counts their sites, or themselves if the cluster has only one.
// A complete read of a checkpoint tolerates a count of 1. It reports nothing if the cluster has no checkpoints.
func (v view) missingFromReads() (names string, count int) {
	if v.JobState.GetCheckpoints() == 0 {
		return "", 0
	}

	oneSite := !slices.ContainsFunc(v.members, func(m member) bool { return m.Site != v.members[0].Site })
	groups := map[string]bool{}
	for _, m := range v.members {
		if !m.Reachable && oneSite {
			groups[m.Name] = true
		} else if !m.Reachable {
			groups[m.Site] = true
		}
	}
	return v.names(func(m member) bool { return !m.Reachable }), len(groups)
}

// after returns the effect of a failure.
func (v view) after(f failure) outcome {
	left := slices.DeleteFunc(slices.Clone(v.members), func(m member) bool {
		return !m.Reachable || slices.Contains(f.members, m.Name)
	})
	if v.Authority == nil {
		if 2*countVoters(left) > countVoters(v.members) {
			return survived
		}
		return outage
	}

	// With an arbiter, Raft's quorum is neither needed nor enough. One member must be able to take over.
	best := outage
	for _, m := range left {
		if m.NoArbiter || v.arbiterFailing() || v.mode() == authority.Raft &&
			!slices.Contains(v.Authority.TakeoverCandidates, m.Name) {
			continue
		}
		switch n := v.storesLeft(m, f); {
		case 2*n > len(v.stores):
			return survived
		case n == 1 && len(v.stores) == 2:
			best = needsRemove
		}
	}
	return best
}

// storesLeft returns a lower bound on the stores that m can use after a failure.
func (v view) storesLeft(m member, f failure) int {
	// A member may know a store by another name, so every name that it reports costs one store.
	n := len(v.stores) - len(m.FailedStores)
	for _, s := range v.stores {
		if (!s.Reachable || slices.Contains(f.stores, s)) && !slices.Contains(m.FailedStores, s.Store) {
			n--
		}
	}
	return n
}

// sites returns the sorted names of the sites where a member or a labeled store is still up. Names
// that differ only in case are one site.
func (v view) sites() (sites []string) {
	add := func(site string, up bool) {
		if up && site != "" && !slices.ContainsFunc(sites, func(s string) bool { return strings.EqualFold(s, site) }) {
			sites = append(sites, site)
		}
	}

	for _, m := range v.members {
		add(m.Site, m.Reachable)
	}

	for _, s := range v.stores {
		add(s.Site, s.Reachable)
	}

	slices.Sort(sites)
	return sites
}

// includes reports whether what has the label is lost with a site. aws includes aws-eu.
func includes(site, label string) bool {
	site, label = strings.ToLower(site), strings.ToLower(label)
	return label == site || (site == arbiter.AWS || site == arbiter.Azure) && strings.Contains(label, site)
}

// Cloud returns the widest site that includes a site, in lower case. That of aws-eu is aws.
func Cloud(site string) string {
	for _, cloud := range []string{arbiter.AWS, arbiter.Azure} {
		if includes(cloud, site) {
			return cloud
		}
	}
	return strings.ToLower(site)
}

// lossOf returns what is certainly at a site, and everything that may be there.
func (v view) lossOf(site string) (certain, possible failure) {
	within := func(label string) bool { return includes(site, label) }
	for _, m := range v.members {
		if within(m.Site) {
			certain.members = append(certain.members, m.Name)
		}
		if within(m.Site) || m.Site == "" {
			possible.members = append(possible.members, m.Name)
		}
	}

	for _, s := range v.stores {
		// The provider counts even with a label: two tables labeled by region are both lost with aws.
		at := within(s.Site) || within(s.Provider)
		if at {
			certain.stores = append(certain.stores, s)
		}
		if at || s.Site == "" && !v.rulesOut(s.Provider, site) {
			possible.stores = append(possible.stores, s)
		}
	}
	return certain, possible
}

// rulesOut reports whether the names of the sites show that a provider's store is not at one of them.
func (v view) rulesOut(provider, site string) bool {
	mentions := func(provider string) bool { return strings.Contains(strings.ToLower(site), provider) }
	if provider == "" || mentions(provider) {
		return false
	}
	return mentions(arbiter.AWS) || mentions(arbiter.Azure) ||
		slices.ContainsFunc(v.members, func(m member) bool { return strings.EqualFold(m.Site, provider) })
}

func countVoters(members []member) (n int) {
	for _, m := range members {
		if m.Voter {
			n++
		}
	}
	return n
}
