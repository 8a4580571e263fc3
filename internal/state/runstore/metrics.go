package runstore

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/leases/runs"
)

// These limit how often scrapes read the list of jobs, and the one register of the schedulers.
const collectInterval, schedulerInterval = 30 * time.Second, 5 * time.Second

func jobDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc("coordd_job_"+name, help, []string{"lease"}, nil)
}

var (
	lastSuccess = jobDesc("last_success_timestamp_seconds", "When a key of the job was last completed, or 0.")
	lastMissed  = jobDesc("last_missed_timestamp_seconds", "The latest missed time among the job's recent runs, or 0.")
	overdue     = jobDesc("overdue", "1 if the job's latest scheduled time is late, and neither completed nor running.")
	failing     = jobDesc("failing", "1 if the job's latest attempt that has ended failed or was interrupted.")
	paused      = jobDesc("paused", "1 if a fault has paused the job until an operator resumes it.")
	running     = jobDesc("running_seconds", "How long the job's current attempt has run, or 0.")
	gaveUp      = jobDesc("gave_up", "1 if the job is failing, and has used all attempts for that key.")
	incomplete  = jobDesc("incomplete", "1 if a scheduled time was missed or given up in the last 24 hours.")
	noScheduler = jobDesc("no_scheduler", "1 if the job has a schedule, but no site schedules it.")
	lostSites   = jobDesc("lost_sites", "How many sites have stopped scheduling the job while another continues.")
	siteUp      = prometheus.NewDesc("coordd_job_site_up",
		"1 if the site still schedules the job.", []string{"lease", "job_site"}, nil)
	currentState = prometheus.NewDesc("coordd_job_state",
		"1 for the state that coordd job list shows.", []string{"lease", "state"}, nil)
	unscheduled = prometheus.NewDesc("coordd_jobs_unscheduled",
		"How many jobs the schedulers cannot schedule, counted once for each scheduler.", nil, nil)
	listed = prometheus.NewDesc("coordd_jobs_current",
		"0 if the job metrics are stale, because the list of jobs cannot be read.", nil, nil)
)

// Collector reports the jobs to Prometheus. It reads the arbiter, so it needs no live scheduler.
type Collector struct {
	store *Store

	mu      sync.Mutex // guards the fields below; held during a read
	jobs    map[string]*summary
	readAt  time.Time
	current bool
	live    schedulerList
	liveAt  time.Time
}

// Collector returns a new Collector.
func (s *Store) Collector() *Collector { return &Collector{store: s} }

// Describe implements prometheus.Collector.
func (c *Collector) Describe(to chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		lastSuccess, lastMissed, overdue, failing, paused, running, gaveUp, noScheduler, lostSites, siteUp, listed,
		incomplete, currentState, unscheduled,
	} {
		to <- d
	}
}

// refresh rereads what is too old, and keeps the last values after an error. The caller holds mu.
func (c *Collector) refresh() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second) // well within a scrape's timeout
	defer cancel()
	now := c.store.cfg.Now()
	all := now.Sub(c.readAt).Abs() >= collectInterval
	if !all && (!c.current || now.Sub(c.liveAt).Abs() < schedulerInterval) {
		return
	}

	jobs := c.jobs
	live, err := c.store.loadSchedulers(ctx)
	if all {
		c.readAt = now
		if err == nil {
			jobs, _, err = c.store.loadJobs(ctx, "")
		}
	}

	c.liveAt = now
	c.current = err == nil
	if c.current {
		c.jobs = jobs
		c.live = live
	}
}

// Collect implements prometheus.Collector. While the arbiter is unreachable, the last known jobs become overdue.
func (c *Collector) Collect(to chan<- prometheus.Metric) {
	if _, err := c.store.cfg.Arbiter(); err != nil {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.refresh()
	gauge := func(d *prometheus.Desc, value float64, labels ...string) {
		if m, err := prometheus.NewConstMetric(d, prometheus.GaugeValue, value, labels...); err == nil {
			to <- m
		}
	}

	is := map[bool]float64{true: 1}
	gauge(listed, is[c.current])

	total := 0
	for _, u := range c.live.unscheduled() {
		total += u.Count
	}

	gauge(unscheduled, float64(total))

	for _, j := range c.store.viewJobs(c.jobs, c.live, c.readAt) {
		gauge(currentState, 1, j.Lease, string(j.State()))
		gauge(lastSuccess, float64(max(j.LastSuccess.Unix(), 0)), j.Lease)
		gauge(overdue, is[j.Overdue], j.Lease)
		gauge(failing, is[j.Failing()], j.Lease)
		gauge(paused, is[j.Pause.Reason != "" && !j.Pause.Manual], j.Lease)
		gauge(gaveUp, is[j.Failure().GaveUp()], j.Lease)
		gauge(incomplete, is[!j.Incomplete.IsZero()], j.Lease)
		gauge(noScheduler, is[j.NoScheduler()], j.Lease)
		gauge(lostSites, float64(len(j.LostSites())), j.Lease)
		for _, site := range j.Sites {
			gauge(siteUp, is[site.Live], j.Lease, site.Name)
		}
		gauge(lastMissed, float64(max(latestStart(j, runs.Missed).Unix(), 0)), j.Lease)
		gauge(running, max(c.readAt.Sub(cmp.Or(latestStart(j, runs.Started), c.readAt)).Seconds(), 0), j.Lease)
	}
}

// latestStart returns when the job's latest run with an outcome started, or the zero time. It ignores dropped
// times, so that an edit raises no alert.
func latestStart(j runs.Job, outcome runs.Outcome) time.Time {
	if i := slices.IndexFunc(j.Recent, func(r runs.Run) bool { return r.Outcome == outcome && !r.Dropped }); i >= 0 {
		return j.Recent[i].StartedAt
	}
	return time.Time{}
}
