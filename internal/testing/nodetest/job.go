package nodetest

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

// Job models coordd run with the default flags. It is safe for concurrent use.
type Job struct {
	*Hold
	headroom atomic.Int64 // a time.Duration
}

// StartJob acquires the lease name with a new client of the same name. The job runs until it loses
// the lease or coordd run would send SIGTERM.
func (c *Cluster) StartJob(name string, cfg ClientConfig) *Job {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	k := c.Client(name, cfg)
	h, err := k.Acquire(ctx, name)
	if err != nil {
		c.t.Fatalf("cannot start job: %v\n%s", err, c.Schedule())
	}
	j := &Job{Hold: h}
	j.headroom.Store(int64(h.TTL()))
	go j.supervise(k.Clock)
	return j
}

func (j *Job) supervise(clock *faulty.Clock) {
	const resolution = 10 * time.Millisecond
	lead := timing.KillMargin(j.TTL()) + timing.KillAfter(j.TTL())
	for {
		left := j.Deadline().Sub(clock.Now()) - lead
		j.headroom.Store(int64(min(j.Headroom(), left)))
		if left <= 0 {
			ctx, cancel := context.WithTimeout(context.Background(), lead)
			j.Release(ctx)
			cancel()
			return
		}
		select {
		case <-j.Context().Done():
			return
		case <-time.After(max(resolution, left-j.Headroom())):
		}
	}
}

// Headroom returns the shortest time so far that the job had left until SIGTERM.
func (j *Job) Headroom() time.Duration { return time.Duration(j.headroom.Load()) }

// Err returns why the job has ended, or nil.
func (j *Job) Err() error {
	if j.Headroom() <= 0 {
		return fmt.Errorf("job %s got SIGTERM because its lease was not renewed in time", j.Name())
	}
	return j.Hold.Err()
}

// CheckJobs records a violation for each job that has ended or came within timing.Headroom of
// SIGTERM, or proportionally less with a delegated lease's shorter TTL. It returns the least headroom.
func (c *Cluster) CheckJobs(jobs ...*Job) time.Duration {
	least := leases.Forever
	for _, j := range jobs {
		want := j.TTL() / (leases.DefaultTTL / timing.Headroom)
		if err := j.Err(); err != nil {
			c.Violationf("%w", err)
		} else if j.Headroom() < want {
			c.Violationf("job %s was renewed %v before SIGTERM, want at least %v", j.Name(), j.Headroom(), want)
		}
		least = min(least, j.Headroom())
	}
	return least
}
