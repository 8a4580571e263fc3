package runstore

import (
	"context"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/coordd/coordd/leases/runs"
)

const (
	// jobsInterval limits how often scrapes read the list of jobs, which takes many registers.
	jobsInterval = 30 * time.Second

	// schedulersInterval limits how often they read the live schedulers, which take one.
	schedulersInterval = 5 * time.Second

	// refreshTimeout is well within the timeout of a scrape.
	refreshTimeout = 2 * time.Second
)

// jobDesc describes a metric that has one value for each job.
func jobDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc("coordd_job_"+name, help, []string{"lease"}, nil)
}

var (
	lastSuccessDesc = jobDesc("last_success_timestamp_seconds", "When a key of the job was last completed, or 0.")
	lastMissedDesc  = jobDesc("last_missed_timestamp_seconds",
		"The latest missed time among the job's recent runs, or 0.")
	overdueDesc = jobDesc("overdue",
		"1 if the job's latest scheduled time is late, and neither completed nor running.")
	failingDesc     = jobDesc("failing", "1 if the job's latest attempt that has ended failed or was interrupted.")
	pausedDesc      = jobDesc("paused", "1 if a fault has paused the job until an operator resumes it.")
	runningDesc     = jobDesc("running_seconds", "How long the job's current attempt has run, or 0.")
	gaveUpDesc      = jobDesc("gave_up", "1 if the job is failing, and has used all attempts for that key.")
	incompleteDesc  = jobDesc("incomplete", "1 if a scheduled time was missed or given up in the last 24 hours.")
	noSchedulerDesc = jobDesc("no_scheduler", "1 if the job has a schedule, but no site schedules it.")
	lostSitesDesc   = jobDesc("lost_sites", "How many sites have stopped scheduling the job while another continues.")

	siteUpDesc = prometheus.NewDesc("coordd_job_site_up",
		"1 if the site still schedules the job.", []string{"lease", "job_site"}, nil)
	stateDesc = prometheus.NewDesc("coordd_job_state",
		"1 for the state that coordd job list shows.", []string{"lease", "state"}, nil)
	unscheduledDesc = prometheus.NewDesc("coordd_jobs_unscheduled",
		"How many jobs the schedulers cannot schedule, counted once for each scheduler.", nil, nil)
	currentDesc = prometheus.NewDesc("coordd_jobs_current",
		"0 if the job metrics are stale, because the list of jobs cannot be read.", nil, nil)
)

// Collector reports the health of all jobs to Prometheus. It is safe for concurrent use.
//
// A scheduler that has died cannot report that its job did not run. So the members export these
// metrics, from what is stored in the arbiter. They cache that between scrapes, and keep the last
// values while the arbiter is unreachable.
type Collector struct {
	store *Store

	mu           sync.Mutex          // guards the fields below; held during a read
	jobs         map[string]*summary // by name, from the last successful read
	jobsAt       time.Time           // when the last read of the jobs began, even if it failed
	schedulers   schedulerList       // from the last successful read
	schedulersAt time.Time           // when the last read of the schedulers began, even if it failed
	current      bool                // the last read succeeded
}

// Collector returns a new Collector.
func (s *Store) Collector() *Collector { return &Collector{store: s} }

// Describe implements prometheus.Collector.
func (c *Collector) Describe(to chan<- *prometheus.Desc) {
	all := []*prometheus.Desc{
		lastSuccessDesc, lastMissedDesc, overdueDesc, failingDesc, pausedDesc, runningDesc, gaveUpDesc,
		noSchedulerDesc, lostSitesDesc, siteUpDesc, currentDesc, incompleteDesc, stateDesc, unscheduledDesc,
	}
	for _, desc := range all {
		to <- desc
	}
}

// refresh rereads what is too old, and keeps the last values after an error. The caller holds mu.
func (c *Collector) refresh() {
	ctx, cancel := context.WithTimeout(context.Background(), refreshTimeout)
	defer cancel()

	// After an error, nothing is read until the jobs are due. Abs keeps a clock that was set back from
	// delaying the reads.
	now := c.store.cfg.Now()
	jobsDue := now.Sub(c.jobsAt).Abs() >= jobsInterval
	schedulersDue := c.current && now.Sub(c.schedulersAt).Abs() >= schedulersInterval
	if !jobsDue && !schedulersDue {
		return
	}

	c.current = false
	c.schedulersAt = now
	if jobsDue {
		c.jobsAt = now
	}

	schedulers, err := c.store.loadSchedulers(ctx)
	if err != nil {
		return
	}

	if jobsDue {
		const allJobs = "" // the prefix of every name
		jobs, _, err := c.store.loadJobs(ctx, allJobs)
		if err != nil {
			return
		}
		c.jobs = jobs
	}

	c.schedulers = schedulers
	c.current = true
}

// Collect implements prometheus.Collector. It reports nothing if the cluster has no arbiter. While
// the arbiter is unreachable, the last known jobs become overdue.
func (c *Collector) Collect(to chan<- prometheus.Metric) {
	if _, err := c.store.cfg.Arbiter(); err != nil {
		return
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.refresh()
	sendGauge(to, currentDesc, oneIf(c.current))

	unscheduled := 0
	for _, jobs := range c.schedulers.unscheduled() {
		unscheduled += jobs.Count
	}
	sendGauge(to, unscheduledDesc, float64(unscheduled))

	// Judge the jobs as of their read. A run since then would otherwise seem to be missed.
	for _, j := range c.store.viewJobs(c.jobs, c.schedulers, c.jobsAt) {
		collectJob(to, j, c.jobsAt)
	}
}

// collectJob sends the metrics of one job, as it was at now.
func collectJob(to chan<- prometheus.Metric, j runs.Job, now time.Time) {
	pausedForFault := inEffect(j.Pause) && !j.Pause.Manual

	sendGauge(to, stateDesc, 1, j.Lease, string(j.State()))
	sendGauge(to, lastSuccessDesc, unixSeconds(j.LastSuccess), j.Lease)
	sendGauge(to, overdueDesc, oneIf(j.Overdue), j.Lease)
	sendGauge(to, failingDesc, oneIf(j.Failing()), j.Lease)
	sendGauge(to, pausedDesc, oneIf(pausedForFault), j.Lease)
	sendGauge(to, gaveUpDesc, oneIf(j.Failure().GaveUp()), j.Lease)
	sendGauge(to, incompleteDesc, oneIf(!j.Incomplete.IsZero()), j.Lease)

	sendGauge(to, noSchedulerDesc, oneIf(j.NoScheduler()), j.Lease)
	sendGauge(to, lostSitesDesc, float64(len(j.LostSites())), j.Lease)
	for _, site := range j.Sites {
		sendGauge(to, siteUpDesc, oneIf(site.Live), j.Lease, site.Name)
	}

	sendGauge(to, lastMissedDesc, unixSeconds(latestStart(j, runs.Missed)), j.Lease)

	var running time.Duration
	if startedAt := latestStart(j, runs.Started); !startedAt.IsZero() {
		running = max(now.Sub(startedAt), 0)
	}
	sendGauge(to, runningDesc, running.Seconds(), j.Lease)
}

// sendGauge sends one value. It leaves out one with an invalid label, so that the scrape succeeds.
func sendGauge(to chan<- prometheus.Metric, desc *prometheus.Desc, value float64, labels ...string) {
	metric, err := prometheus.NewConstMetric(desc, prometheus.GaugeValue, value, labels...)
	if err != nil {
		return
	}
	to <- metric
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}

// unixSeconds returns 0 for the zero time.
func unixSeconds(t time.Time) float64 { return float64(max(t.Unix(), 0)) }

// latestStart returns when the job's latest run with an outcome started, or the zero time. It ignores
// the times that a change of the schedule has dropped, so that an edit raises no alert.
func latestStart(j runs.Job, outcome runs.Outcome) time.Time {
	for _, run := range j.Recent {
		if run.Outcome == outcome && !run.Dropped {
			return run.StartedAt
		}
	}
	return time.Time{}
}
