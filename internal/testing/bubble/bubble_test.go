package bubble

import (
	"runtime"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// With plain synctest.Test, the race detector and two cores, this test crashes the process.
func TestDueTimersDoNotCrash(t *testing.T) {
	Test(t, func(*testing.T) {
		var wg sync.WaitGroup
		for range 8 {
			wg.Go(func() {
				for range 5000 {
					fired := make(chan struct{})
					time.AfterFunc(0, func() { close(fired) })
					<-time.After(0)
					<-fired
				}
			})
		}
		wg.Wait()
	})
}

func TestLastBubbleRestoresGOMAXPROCS(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(3))
	for i, step := range []struct {
		do   func()
		want int
	}{{enter, 1}, {enter, 1}, {leave, 1}, {leave, 3}} {
		step.do()
		if got := runtime.GOMAXPROCS(0); got != step.want {
			t.Errorf("GOMAXPROCS after step %d: got %d, want %d", i, got, step.want)
		}
	}
}
