package runstore

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases/runs"
)

// This file tracks the sites, such as data centers, that schedule a job. A job survives the loss of a
// site only if another one schedules it too, so listings show a site that has stopped or is missing.
//
// A site schedules a job in one of two ways. A scheduler, such as coordd cron, keeps running and
// sends heartbeats. A caller, such as coordd run --schedule in a crontab, appears only when a time is
// due. The job's register remembers each site, so that one that falls silent can be noticed.

const (
	// maxSites limits the sites that a job remembers, and the schedulers that are shown for each.
	maxSites = 8

	// callPrecision limits how often the calls of one site write a job's register.
	callPrecision = runs.MaxSkew / 2
)

// site is a place that has scheduled a job.
type site struct {
	// Name is empty for the processes that were given no site.
	Name string `json:"name"`
	// CalledAt is when a caller last came, in Unix milliseconds. It is 0 if the site's last request
	// was from a scheduler, whose heartbeats show whether it is alive.
	CalledAt int64 `json:"called,omitempty"`
}

func (s site) hasCaller() bool { return s.CalledAt != 0 }

// addSite records the site of a request.
func (j *jobState) addSite(req runs.ScheduleRequest, now time.Time) {
	added := site{Name: truncate(req.Site, maxOwner)}
	if !req.Continuous {
		added.CalledAt = toMillis(now)
	}

	i := slices.IndexFunc(j.Sites, func(s site) bool { return s.Name == added.Name })
	if i < 0 {
		j.Sites = head(slices.Insert(j.Sites, 0, added), maxSites)
		if j.namedSites() > 1 {
			j.OneSite = false
		}
		return
	}

	// Keep the stored entry if it is nearly the same, which saves a write. A change between a caller and
	// a scheduler always exceeds the precision, because one of the two times is zero.
	sinceStored := toTime(added.CalledAt).Sub(toTime(j.Sites[i].CalledAt)).Abs()
	if sinceStored >= callPrecision {
		j.Sites[i] = added
	}
}

// removeSite stops expecting a scheduler at a site, and reports whether one was expected.
//
// A job is also expected at each site where the cluster has members. Removing one of those declares
// that the job has one site, if at most one is left. That sets OneSite, and so ends the report of
// missing sites. Removing another name, such as a misspelled one, says nothing about the members' sites.
func (j *jobState) removeSite(name string, memberSites []string) bool {
	before := len(j.Sites)
	j.Sites = slices.DeleteFunc(j.Sites, func(s site) bool { return s.Name == name })
	wasListed := len(j.Sites) < before

	hasMembers := slices.ContainsFunc(memberSites, func(s string) bool { return strings.EqualFold(s, name) })
	isStillUsed := slices.ContainsFunc(j.Sites, func(s site) bool { return strings.EqualFold(s.Name, name) })
	mayDeclare := j.hasSchedule() && !j.OneSite && j.namedSites() <= 1
	if mayDeclare && hasMembers && !isStillUsed {
		j.OneSite = true
		return true
	}

	return wasListed
}

func (j *jobState) namedSites() int {
	count := 0
	for _, s := range j.Sites {
		if s.Name != "" {
			count++
		}
	}
	return count
}

// hasCallers reports whether a site runs the job without heartbeats, so that its definition is unknown.
func (j *jobState) hasCallers() bool { return slices.ContainsFunc(j.Sites, site.hasCaller) }

// sites returns the state of the job's sites, given its schedulers. The result is sorted by name.
func (j *jobState) sites(schedulers []scheduler, now time.Time) []runs.Site {
	byName := j.rememberedSites(now)

	staying := map[string]bool{} // the sites with a scheduler that was not asked to stop
	for _, process := range schedulers {
		name := process.owner.Site
		ending := process.Phase.Ending() // it was asked to stop

		view, remembered := byName[name]
		if !remembered && ending { // an operator has removed the site
			continue
		}

		if !ending {
			staying[name] = true
			view.ReloadFailed = view.ReloadFailed || process.reloadFailed
		}

		view.Name = name
		view.Live = view.Live || process.Phase.Live()
		view.Draining = !staying[name]
		view.Schedulers = head(append(view.Schedulers, process.owner), maxSites)
		byName[name] = view
	}

	return slices.SortedFunc(maps.Values(byName), func(a, b runs.Site) int { return cmp.Compare(a.Name, b.Name) })
}

// rememberedSites returns the sites in the job's register by name, as they are without heartbeats.
func (j *jobState) rememberedSites(now time.Time) map[string]runs.Site {
	schedule := parse(j.expr())

	byName := map[string]runs.Site{}
	for _, s := range j.Sites {
		// A caller is live if it came for the latest time that should have started. Its clock may be
		// ahead, so it may have come up to runs.MaxSkew early.
		lastCall := toTime(s.CalledAt)
		live := schedule != nil && s.hasCaller() && j.latestLate(schedule, now).Sub(lastCall) <= runs.MaxSkew

		// An unnamed site beside others is not lost: its processes may since have been given a site.
		mayBeRenamed := s.Name == "" && len(j.Sites) > 1
		if live || !mayBeRenamed {
			byName[s.Name] = runs.Site{Name: s.Name, LastCall: lastCall, Live: live}
		}
	}
	return byName
}

// missingSites returns the members' other sites, if the job runs at only one although the cluster has
// several. See runs.Job.MissingSites.
func (j *jobState) missingSites(sites []runs.Site, memberSites []string) []string {
	expectsSeveral := !j.OneSite && len(memberSites) >= 2
	runsAtOne := len(sites) == 1 && sites[0].Live
	if !expectsSeveral || !runsAtOne {
		return nil
	}

	// An unnamed site may really be several, unless it is one process. Callers cannot be counted.
	only := sites[0]
	isOneProcess := len(only.Schedulers) == 1 && only.LastCall.IsZero()
	if only.Name == "" && !isOneProcess {
		return nil
	}

	return slices.DeleteFunc(slices.Clone(memberSites), func(s string) bool { return strings.EqualFold(s, only.Name) })
}

// definitionsDiffer reports whether the schedulers that would run a job's next time have different
// digests of its settings. A digest of 0 is unknown.
func definitionsDiffer(schedulers []scheduler) bool {
	definitions := map[uint32]bool{}
	for _, process := range schedulers {
		if process.Phase == runs.PhaseActive && process.Definition != 0 {
			definitions[process.Definition] = true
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
