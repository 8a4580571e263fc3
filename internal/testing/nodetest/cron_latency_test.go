package nodetest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// A new job is the slowest, because most of its runs create a register.
func TestJobThatIsDueEverySecondKeepsUp(t *testing.T) {
	race.SkipSlow(t)
	const (
		roundTrip = 60 * time.Millisecond
		maxMedian = 650 * time.Millisecond
		length    = 30 * time.Second
		warmUp    = 3 // runs that may wait for connections and for the job's register
	)

	for _, schedulers := range []int{1, 2} {
		t.Run(fmt.Sprint("schedulers=", schedulers), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				cfg := TwoSites()
				cfg.SiteRoundTrip = 30 * time.Millisecond
				for _, site := range []string{"a", "b", "c"} {
					cfg.Stores = append(cfg.Stores, StoreConfig{Site: site, Near: roundTrip, Far: roundTrip})
				}
				c := New(t, cfg)
				c.waitRedundant()

				var mu sync.Mutex // guards times and delays
				var times []time.Time
				var delays []time.Duration
				work := func(_ context.Context, r client.CronRun) error {
					mu.Lock()
					times = append(times, r.Time)
					delays = append(delays, time.Since(r.Time))
					mu.Unlock()

					time.Sleep(50 * time.Millisecond)
					return nil
				}

				leaderSite, otherSite := c.LeaderSite()
				ctx := c.within(length)
				var running sync.WaitGroup
				for _, site := range []string{otherSite, leaderSite}[:schedulers] {
					running.Go(func() { c.runEverySecond(ctx, site, work) })
				}
				running.Wait()

				if want := int(length/time.Second) - warmUp; len(times) < want {
					t.Fatalf("got %d runs, want at least %d", len(times), want)
				}
				for i := warmUp; i < len(times); i++ {
					if times[i].Sub(times[i-1]) != time.Second {
						t.Errorf("%v ran after %v", times[i], times[i-1])
					}
				}

				slices.Sort(delays)
				median := delays[len(delays)/2]
				t.Logf("%d runs started after a median of %v, and at most %v", len(delays), median, slices.Max(delays))
				if median > maxMedian {
					t.Errorf("want a median of at most %v", maxMedian)
				}
			})
		})
	}
}

// runEverySecond schedules work through a member at the given site, until ctx ends.
func (c *Cluster) runEverySecond(ctx context.Context, site string, work func(context.Context, client.CronRun) error) {
	host := "scheduler-" + site
	c.place(host, site)

	addr := c.Addr(c.NodesAt(site)[0])
	conn, err := transport.Dial(transport.DialConfig{Addrs: []string{addr}, Network: c.Net.Host(host)})
	if err != nil {
		c.t.Error(err)
		return
	}
	defer conn.Close()

	scheduler := client.New(conn, client.WithClock(clock.NewRuntime()))
	defer func() { scheduler.Close(c.within(time.Minute)) }()

	if err := scheduler.Cron(ctx, "job", "* * * * * *", work, client.WithCatchUp(0)); err != nil {
		c.t.Error(err)
	}
}
