package nodetest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/transport"
)

func TestRunRecordsSurviveTheLossOfEveryMember(t *testing.T) {
	explore(t, scenario{config: TwoSites(), cost: 3, run: func(c *Cluster) {
		lost, other := c.LeaderSite()
		c.place("worker", other)
		conn, err := transport.Dial(transport.DialConfig{Addrs: c.Addrs(), Network: c.Net.Host("worker")})
		if err != nil {
			c.t.Fatal(err)
		}
		defer conn.Close()
		worker := client.New(conn)
		defer worker.Close(c.within(time.Minute))
		var cancel context.CancelFunc // of the latest call
		once := func(key string, limit time.Duration, wantRan bool, wantErr error, work func(), opts ...client.LeaseOption) {
			var ctx context.Context
			ctx, cancel = context.WithTimeout(context.Background(), limit)
			defer cancel()
			run, ran, err := worker.RunOnce(ctx, "billing", key, func(context.Context, runs.Run) error { work(); return nil }, opts...)
			if ran != wantRan || !errors.Is(err, wantErr) || err == nil && run.Outcome != runs.Completed {
				c.Violationf("%s: got %+v, %v, %v, want %v, %v", key, run, ran, err, wantRan, wantErr)
			}
		}
		nothing := func() {}
		time.Sleep(2 * authority.DefaultLease)

		c.CutArbiter(0, 1, 2, 3)
		once("monday", 20*time.Second, false, leases.ErrUnavailable, nothing)
		c.HealArbiter()
		c.CutArbiter(0)
		once("monday", time.Minute, true, nil, nothing)
		c.HealArbiter()
		once("canceled", time.Minute, true, context.Canceled, func() { cancel() })
		time.Sleep(2 * authority.DefaultLease)

		once("tuesday", time.Minute, true, nil, func() { c.KillSite(lost) })
		once("wednesday", time.Minute, true, nil, nothing)
		c.KillSite(other)
		for i := range c.Size() {
			c.Wipe(i)
			c.Restart(i)
		}
		for _, key := range []string{"monday", "tuesday", "wednesday"} {
			once(key, 5*time.Minute, false, nil, nothing)
		}
		once("canceled", time.Minute, false, runs.ErrNotRetried, nothing, client.NoRetry())
		once("canceled", time.Minute, true, nil, nothing)
	}})
}
