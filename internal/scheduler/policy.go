package scheduler

import (
	"time"

	"github.com/coordd/coordd/leases"
)

const maxCatchUp = 1000

// Policy holds a job's settings. Each field is the flag of coordd cron with the same name.
type Policy struct {
	StartDelay  time.Duration // after each scheduled time
	CatchUp     int           // missed times to run before the latest one
	MaxAttempts uint32        // of one key, at all sites together
	RetryDelay  time.Duration // after the first failed attempt; it then doubles
	HookTimeout time.Duration // for each call of a Hook, which must enforce it
}

// DefaultPolicy returns the defaults of every kind of job.
func DefaultPolicy() Policy {
	return Policy{
		CatchUp:     3,
		MaxAttempts: 5,
		RetryDelay:  time.Minute,
		HookTimeout: 30 * time.Second,
	}
}

// Validate returns nil or a *leases.InvalidError, whose Field is the name of a flag.
func (p Policy) Validate() error {
	switch {
	case p.StartDelay < 0:
		return leases.Invalidf("start-delay", p.StartDelay, "0s or more")
	case p.CatchUp < 0 || p.CatchUp > maxCatchUp:
		return leases.Invalidf("catch-up", p.CatchUp, "from 0 to %d", maxCatchUp)
	case p.MaxAttempts == 0:
		return leases.Invalidf("max-attempts", p.MaxAttempts, "1 or more")
	case p.RetryDelay <= 0:
		return leases.Invalidf("retry-delay", p.RetryDelay, "more than 0s")
	case p.HookTimeout <= 0 || p.HookTimeout > time.Hour:
		return leases.Invalidf("hook-timeout", p.HookTimeout, "more than 0s, and at most 1h")
	}
	return nil
}
