package node

import (
	"cmp"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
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

// agreedUnixMs returns the time by the latest majority, or 0. A member that restarts learns it from the others.
func (c *clusterClock) agreedUnixMs() int64 {
	if base := c.agreed.Load(); base != 0 {
		return time.Duration(base + int64(c.clock.Now())).Milliseconds()
	}
	return 0
}

// clockSample is what a member knows of the clocks at one moment.
type clockSample struct {
	now     time.Time       // by this member's own clock
	own     time.Duration   // the base of that
	bases   []time.Duration // of the reachable members, in order
	agreed  time.Duration   // of the latest majority that this member or another has seen, or 0
	members int             // in the root register; 0 if unknown
}

func (c *clusterClock) sample() clockSample {
	root, _ := c.driver.root()
	s := clockSample{now: c.wallTime(), agreed: time.Duration(c.agreed.Load()), members: len(root.Members)}
	s.own = c.baseOf(s.now.UnixMilli())
	s.bases = append(s.bases, s.own)
	latest := map[string]directory.Peer{} // a member that restarts without data briefly has two entries
	for _, p := range c.dir.Reachable() {
		s.agreed = cmp.Or(s.agreed, p.AgreedClockBase)
		if p.ClockBase != 0 && p.LastContact > latest[p.Name].LastContact {
			latest[p.Name] = p
		}
	}

	for _, p := range latest {
		s.bases = append(s.bases, p.ClockBase)
	}

	slices.Sort(s.bases)
	return s
}

// trusted returns the base that most members agree on. Without a majority, as when one of two sites is wrong,
// it keeps to the latest one, and known is false if there was none. It then prefers a late job to an early one.
func (s clockSample) trusted() (base time.Duration, known bool) {
	base = s.bases[(len(s.bases)-1)/2]
	var agree int
	for _, b := range s.bases {
		if (b - base).Abs() <= clockTolerance {
			agree++
		}
	}
	if agree > max(s.members, len(s.bases))/2 {
		return base, true
	}
	return cmp.Or(s.agreed, base), s.agreed != 0
}

// offset returns how far a clock is ahead of the cluster's, or 0 if they agree. A base of 0 means unknown.
func (s clockSample) offset(base time.Duration) time.Duration {
	if trusted, _ := s.trusted(); base != 0 && (base-trusted).Abs() > clockTolerance {
		return base - trusted
	}
	return 0
}

// now returns the cluster's time of day.
func (c *clusterClock) now() time.Time {
	s := c.sample()
	return s.now.Add(-s.offset(s.own))
}

// check returns an error if now may be far off. The caller should then ask another member.
func (c *clusterClock) check() error {
	if c.agreed.Load() != 0 {
		return nil
	}

	s := c.sample()
	_, known := s.trusted()
	switch gap := s.bases[len(s.bases)-1] - s.bases[0]; {
	case known:
	case len(s.bases) == 1 && c.clock.Now().Sub(c.started) < c.cfg.ElectionTimeout:
		return errs.Errorf(leases.ErrUnavailable, "%s has not compared its clock with the others' yet", c.cfg.Name)
	case gap > c.cfg.RunRetention/2: // records could expire too early
		return errs.Errorf(leases.ErrUnavailable,
			"the members' clocks differ by %v, and %s cannot tell which are right; see coordd status",
			gap.Round(time.Second), c.cfg.Name)
	}
	return nil
}

// refresh follows each round of probes.
func (c *clusterClock) refresh() {
	s := c.sample()
	if base, known := s.trusted(); known && s.members > 1 { // the first member of a cluster is no evidence
		c.agreed.Store(int64(base))
	}
	offset := s.offset(s.own)
	if offset != 0 && !c.wrong {
		c.log.Warn("this member's clock differs from the others'; using theirs for jobs",
			"ahead", offset.Round(time.Second))
	}
	c.wrong = offset != 0
}
