package runcmd

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
)

// Limits of the delay between two terms.
const (
	minBackoff = time.Second
	maxBackoff = 30 * time.Second
)

// campaign implements --elect, which keeps one copy of a service running among several machines.
// Each of them waits for the lease, runs the command while it holds it (a term), and then queues
// again. That continues until a signal or a permanent error.
func (j *job) campaign(ctx context.Context, c *client.Client) error {
	pause := minBackoff
	for {
		t := j.term(ctx, c)
		if t.last {
			return t.err
		}

		now := j.now()
		var wait time.Duration
		wait, pause = backoff(pause, t)
		j.logTermEnd(t, wait)
		if sig := j.idle(now.Add(wait), nil); sig != 0 {
			return j.acquireError(&cli.SignalError{Signal: sig})
		}
	}
}

// backoff returns the delay after term t, and the delay to use if the command fails again. The
// delay doubles with each quick failure and resets otherwise.
func backoff(pause time.Duration, t term) (now, next time.Duration) {
	if !t.failed || t.ran >= maxBackoff {
		return minBackoff, minBackoff
	}
	return pause, min(2*pause, maxBackoff)
}

// logTermEnd reports the end of a term that is not the last.
func (j *job) logTermEnd(t term, wait time.Duration) {
	exit, _ := errors.AsType[*cli.ExitError](t.err)
	switch {
	case exit == nil:
		j.infof("run %s: command exited with code 0; campaigning again in %v", j.name, wait)
	case exit.Err != nil: // nil if --quiet suppresses the message
		j.warnf("%s; campaigning again in %v", errs.OneLine(exit.Err), wait)
	}
}
