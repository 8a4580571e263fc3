package admission

import (
	"context"
	"runtime"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// With this many sources, some have the same hash as the flood.
func TestFloodDelaysNoOtherSource(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		q := newFairQueue(0, quantum)
		ctx, cancel := context.WithCancel(t.Context())
		call := func(source string) {
			if leave, err := q.enter(ctx, place{source: source}); err == nil {
				time.Sleep(quantum)
				leave()
			}
		}
		var flood sync.WaitGroup
		for range 100 {
			flood.Go(func() {
				for ctx.Err() == nil {
					call("flood")
				}
			})
		}
		synctest.Wait()
		for i := range 10 * queueBuckets {
			start := time.Now()
			if call(strconv.Itoa(i)); time.Since(start) > 5*quantum {
				t.Errorf("source %d waited for %v", i, time.Since(start))
				break
			}
		}
		cancel()
		if flood.Wait(); len(q.flows) > 0 {
			t.Errorf("%d flows remain without calls", len(q.flows))
		}
	})
}
