package node

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node/internal/directory"
)

// clockTolerance is how far two clocks may differ and still agree. It exceeds the error of a probe.
const clockTolerance = 5 * time.Second

// clusterClock tells the time of day by most members' clocks, because one wrong clock could otherwise expire
// run records or skip scheduled times. Leases never use it.
//
// It represents each clock by its base: the Unix time that it would have shown when env.clock was at zero.
type clusterClock struct {
	*env
	dir    *directory.Directory
	driver *authorityDriver

	agreed atomic.Int64 // the base of the latest majority, or 0
	wrong  bool         // only refresh uses it
}

// wallTime reads this member's own clock.
func (e *env) wallTime() time.Time {
	if e.cfg.hooks.Now != nil {
		return e.cfg.hooks.Now()
	}
	return time.Now()
}

// baseOf returns the base of a clock that now shows unixMs, or 0 if that is 0.
func (e *env) baseOf(unixMs int64) time.Duration {
	if unixMs == 0 {
		return 0
	}
	return time.Duration(unixMs)*time.Millisecond - time.Duration(e.clock.Now())
}

// sample returns the bases of the reachable members in order, this member's own, and the size of the cluster.
func (c *clusterClock) sample() (bases []time.Duration, own time.Duration, members int) {
	own = c.baseOf(c.wallTime().UnixMilli())
	bases = append(bases, own)
	for _, p := range c.dir.Reachable() {
		if p.ClockBase != 0 {
			bases = append(bases, p.ClockBase)
		}
	}
	slices.Sort(bases)
	root, _ := c.driver.root()
	return bases, own, max(len(bases), len(root.Members))
}

// choose returns the base to trust, and whether most members agree with it. Without a majority, as when one of
// two sites is wrong, it stays close to the last one. Failing that, it prefers a late job to an early one.
func (c *clusterClock) choose(bases []time.Duration, members int) (base time.Duration, majority bool) {
	base = bases[(len(bases)-1)/2]
	var agree int
	for _, b := range bases {
		if (b - base).Abs() <= clockTolerance {
			agree++
		}
	}
	last := time.Duration(c.agreed.Load())
	if majority = agree > max(members/2, 1); majority || last == 0 { // a cluster begins with one member
		return base, majority
	}
	return slices.MinFunc(bases, func(a, b time.Duration) int {
		return cmp.Compare((a - last).Abs(), (b - last).Abs())
	}), false
}

// offset returns how far a clock is ahead of the cluster's, or 0 if they agree. A base of 0 means unknown.
func (c *clusterClock) offset(base time.Duration) time.Duration {
	bases, _, members := c.sample()
	if trusted, _ := c.choose(bases, members); base != 0 && (base-trusted).Abs() > clockTolerance {
		return base - trusted
	}
	return 0
}

// now returns the cluster's time of day.
func (c *clusterClock) now() time.Time {
	own := c.wallTime()
	return own.Add(-c.offset(c.baseOf(own.UnixMilli())))
}

// check returns an error if now may be far off. The caller should then ask another member.
func (c *clusterClock) check() error {
	if c.agreed.Load() != 0 {
		return nil
	}
	bases, _, members := c.sample()
	n := len(bases)
	if n == 1 && members > 1 && c.clock.Now().Sub(c.started) < c.cfg.ElectionTimeout {
		return errs.Errorf(leases.ErrUnavailable, "%s has not compared its clock with the others' yet", c.cfg.Name)
	}
	if gap := bases[n/2] - bases[(n-1)/2]; gap > runs.MinRetention {
		return errs.Errorf(leases.ErrUnavailable,
			"the members' clocks differ by %v, and %s cannot tell which are right; see coordd status",
			gap.Round(time.Second), c.cfg.Name)
	}
	return nil
}

// refresh follows each round of probes. A part of a round could show a false majority.
func (c *clusterClock) refresh() {
	bases, own, members := c.sample()
	if base, majority := c.choose(bases, members); majority {
		c.agreed.Store(int64(base))
	}
	offset := c.offset(own)
	if offset != 0 && !c.wrong {
		c.log.Warn("this member's clock differs from the others'; using theirs for jobs",
			"ahead", offset.Round(time.Second))
	}
	c.wrong = offset != 0
}
