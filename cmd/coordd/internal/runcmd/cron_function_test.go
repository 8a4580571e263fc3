package runcmd

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/supervisor"
	"github.com/coordd/coordd/internal/scheduler"
)

// This file adds the scheduler's other worker, Client.Cron, to TestCronSimulation. The model is the same.

// usesFunction reports whether the next scheduler is a Go program. Seeds have none, only those, or both kinds.
func (s *simulation) usesFunction() bool {
	kinds := s.seed / uint64(len(timetables)) % 3
	return s.mutation.breaks == "" && (kinds == 1 || kinds == 2 && len(s.callers)%2 == 0)
}

// functionLoop returns a program that calls Client.Cron with the settings of j. It drains at the first SIGTERM, and
// closes its client at any other signal.
func (p *simProcess) functionLoop(j *cronJob) func(context.Context, *client.Client) error {
	j.updateHookEnv()
	hook := func(command string, r client.CronRun, more bool) {
		_ = j.runHook(command, scheduler.Event{Run: r.Run, TriggeredAt: r.Time, More: more})
	}
	opts := []client.CronOption{
		client.WithTTL(simTTL),
		client.WithStartDelay(j.policy.StartDelay),
		client.WithCatchUp(j.policy.CatchUp),
		client.WithRetries(j.policy.Retries),
		client.WithRetryDelay(j.policy.RetryDelay),
		client.OnSuccess(func(_ context.Context, r client.CronRun) { hook(j.hooks.onSuccess, r, false) }),
		client.OnFailure(func(_ context.Context, r client.CronRun, err error) {
			hook(j.hooks.onFailure, r, strings.Contains(err.Error(), "other times"))
		}),
	}
	if j.policy.NoRetry {
		opts = append(opts, client.NoRetry())
	}

	return func(ctx context.Context, _ *client.Client) error {
		c := client.New(p, client.WithClock(j.clock), client.WithLogger(slog.New(slog.NewTextHandler(p, nil))))
		var closing sync.WaitGroup
		defer closing.Wait()
		defer j.closeClient(ctx, c)

		ctx, drain := context.WithCancel(ctx)
		defer drain()
		ended := make(chan error)
		go func() { ended <- c.Cron(ctx, j.name, j.schedule.expr, p.function, opts...) }()

		for {
			select {
			case err := <-ended:
				return err
			case sig := <-p.inbox:
				interrupt := sig != syscall.SIGTERM || ctx.Err() != nil
				p.sim.locked(func() { interrupt = interrupt && !p.recording }) // Close gives that only 30 s
				drain()
				if interrupt {
					closing.Go(func() { j.closeClient(ctx, c) })
				}
			}
		}
	}
}

// function behaves as a simCommand. Some of its failures are panics.
func (p *simProcess) function(ctx context.Context, r client.CronRun) error {
	command := p.spawn(supervisor.Command{Env: runEnv(r.Run, r.Time, r.Time.Location())})
	defer context.AfterFunc(ctx, command.Kill)()
	<-command.Done()

	switch result := command.Wait(); {
	case result.Lost:
		return context.Cause(ctx)
	case result.Status == 0:
		return nil
	case time.Now().Unix()%4 == 0:
		panic("failed")
	}
	return errors.New("failed")
}
