package nodetest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// Every commit needs a member at the other site. A request must not also wait for the entry before
// its own.
func TestAcquireTakesOneRoundTripBetweenSites(t *testing.T) {
	const workers, pairs, roundTrip = 16, 20, 20 * time.Millisecond
	for _, maxHold := range []time.Duration{1, roundTrip} {
		t.Run(fmt.Sprintf("hold up to %v", maxHold), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				cfg := TwoSites()
				cfg.SiteRoundTrip, cfg.Delay, cfg.Jitter = roundTrip, 100*time.Microsecond, 100*time.Microsecond
				c := New(t, cfg)
				c.waitVoterRecord(4)
				site, _ := c.LeaderSite()
				k := c.Client("client", ClientConfig{Site: site, Nodes: []int{c.Leader()}})
				latencies := make([]time.Duration, workers*pairs)
				var running sync.WaitGroup
				for w := range workers {
					running.Go(func() {
						r := rand.New(rand.NewPCG(1, uint64(w)))
						pause(t.Context(), time.Duration(r.Int64N(int64(roundTrip))))
						for i := range pairs {
							began := time.Now()
							h, err := k.Acquire(t.Context(), fmt.Sprintf("job-%d", w))
							latencies[w*pairs+i] = time.Since(began)
							if err == nil {
								pause(t.Context(), time.Duration(r.Int64N(int64(maxHold))))
								err = h.Release(context.Background())
							}
							if err != nil {
								t.Error(err)
								return
							}
						}
					})
				}
				running.Wait()
				slices.Sort(latencies)
				trips := func(percent int) float64 {
					return float64(latencies[len(latencies)*percent/100]) / float64(roundTrip)
				}
				t.Logf("p50 %.2f, p90 %.2f round trips", trips(50), trips(90))
				if trips(50) > 1.2 || trips(90) > 1.3 {
					t.Error("want a p50 of at most 1.2 round trips and a p90 of at most 1.3")
				}
			})
		})
	}
}
