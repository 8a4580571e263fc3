package nodetest

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
)

func TestIdleConnectionsDoNotEndLeases(t *testing.T) {
	race.SkipSlow(t)
	explore(t, scenario{cost: 10, run: func(c *Cluster) {
		before := c.StartJob("before", ClientConfig{})
		ctx, stop := context.WithCancel(c.t.Context())
		var flood sync.WaitGroup
		defer flood.Wait()
		defer stop()
		for _, addr := range c.Addrs() {
			for range 100 {
				flood.Go(func() {
					for range 50 {
						if conn, err := c.Net.Host("flood").Dial(ctx, addr); err == nil {
							defer conn.Close()
						}
					}
					<-ctx.Done()
				})
			}
		}
		time.Sleep(time.Second)
		start := time.Now()
		during := c.StartJob("during", ClientConfig{})
		if took := time.Since(start); took > time.Second {
			c.Violationf("a new job started after %v", took)
		}
		c.Crash(c.Leader())
		time.Sleep(leases.DefaultTTL)
		c.CheckJobs(before, during)
	}})
}
