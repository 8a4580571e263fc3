package runstore

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// site is a place that has scheduled a job.
type site struct {
	Name     string `json:"name"`
	CalledAt int64  `json:"called,omitempty"` // Unix milliseconds; 0 if its last caller sends heartbeats
}

// addSite records the site of a request.
func (j *jobState) addSite(req runs.ScheduleRequest, now time.Time) {
	added := site{Name: truncate(req.Site, maxOwner)}
	if !req.Continuous {
		added.CalledAt = toMillis(now)
	}
	if i := slices.IndexFunc(j.Sites, func(s site) bool { return s.Name == added.Name }); i < 0 {
		j.Sites = head(slices.Insert(j.Sites, 0, added), maxSites)
		j.OneSite = j.OneSite && j.namedSites() <= 1
	} else if toTime(added.CalledAt).Sub(toTime(j.Sites[i].CalledAt)).Abs() >= callPrecision {
		j.Sites[i] = added
	}
}

// removeSite stops expecting a scheduler at a site, and reports whether one was expected.
//
// Removing a members' site declares that the job has one site, if at most one is left. Removing another name, such
// as a misspelled one, says nothing about the members' sites.
func (j *jobState) removeSite(name string, memberSites []string) bool {
	before := len(j.Sites)
	j.Sites = slices.DeleteFunc(j.Sites, func(s site) bool { return s.Name == name })
	wasListed := len(j.Sites) < before

	hasMembers := slices.ContainsFunc(memberSites, func(s string) bool { return strings.EqualFold(s, name) })
	isStillUsed := slices.ContainsFunc(j.Sites, func(s site) bool { return strings.EqualFold(s.Name, name) })
	mayDeclare := j.expr() != "" && !j.OneSite && j.namedSites() <= 1
	if mayDeclare && hasMembers && !isStillUsed {
		j.OneSite = true
		return true
	}

	return wasListed
}

func (j *jobState) namedSites() (n int) {
	for _, s := range j.Sites {
		if s.Name != "" {
			n++
		}
	}
	return n
}

// hasCallers reports whether a site runs the job without heartbeats, so that its definition is unknown.
func (j *jobState) hasCallers() bool {
	return slices.ContainsFunc(j.Sites, func(s site) bool { return s.CalledAt != 0 })
}

// sites returns the job's sites, given its schedulers.
func (j *jobState) sites(schedulers []scheduler, now time.Time) []runs.Site {
	s := parse(j.expr())
	byName := map[string]runs.Site{}
	for _, site := range j.Sites {
		called := toTime(site.CalledAt)
		live := s != nil && !called.IsZero() && j.latestLate(s, now).Sub(called) <= runs.MaxSkew
		if live || site.Name != "" || len(j.Sites) == 1 { // or its schedulers have since been given a site
			byName[site.Name] = runs.Site{Name: site.Name, LastCall: called, Live: live}
		}
	}

	staying := map[string]bool{} // the sites with a scheduler that was not asked to stop
	for _, p := range schedulers {
		name := p.owner.Site
		site, listed := byName[name]
		if !listed && p.Phase.Ending() { // an operator has removed the site
			continue
		}

		staying[name] = staying[name] || !p.Phase.Ending()
		site.Name = name
		site.Live = site.Live || p.Phase.Live()
		site.Draining = !staying[name]
		site.ReloadFailed = site.ReloadFailed || p.reloadFailed && !p.Phase.Ending()
		site.Schedulers = head(append(site.Schedulers, p.owner), maxSites)
		byName[name] = site
	}
	return slices.SortedFunc(maps.Values(byName), func(a, b runs.Site) int { return cmp.Compare(a.Name, b.Name) })
}

// missingSites returns runs.Job.MissingSites, given the job's sites.
func (j *jobState) missingSites(sites []runs.Site, memberSites []string) []string {
	if j.OneSite || len(memberSites) < 2 || len(sites) != 1 || !sites[0].Live {
		return nil
	}

	// Without a name, several schedulers, or callers that nobody counts, may well be at different sites.
	only := sites[0]
	if only.Name == "" && (len(only.Schedulers) != 1 || !only.LastCall.IsZero()) {
		return nil
	}

	return slices.DeleteFunc(slices.Clone(memberSites), func(s string) bool { return strings.EqualFold(s, only.Name) })
}

// differ reports whether the schedulers that would run a job's next time have different definitions.
func differ(schedulers []scheduler) bool {
	definitions := map[uint32]bool{}
	for _, p := range schedulers {
		if p.Phase == runs.PhaseActive && p.Definition != 0 {
			definitions[p.Definition] = true
		}
	}
	return len(definitions) > 1
}

// memberSites returns the members' sites in order. Names that differ only in case are one site.
func (s *Store) memberSites() []string {
	if s.cfg.Sites == nil {
		return nil
	}

	sites := slices.DeleteFunc(slices.Clone(s.cfg.Sites()), func(name string) bool { return name == "" })
	slices.SortFunc(sites, func(a, b string) int { return cmp.Compare(strings.ToLower(a), strings.ToLower(b)) })
	return slices.CompactFunc(sites, strings.EqualFold)
}
