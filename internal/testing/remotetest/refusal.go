package remotetest

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/tier"
)

// Recovers writes to a store that refuses work, and then calls end. All writes must succeed again
// within 10 s. The refusal lasts for 20 s in the soak tier.
func Recovers(t *testing.T, s arbiter.Store, end func()) {
	t.Helper()
	const writers, streak = 4, 20
	outage := time.Second
	if tier.Enabled(tier.Soak) {
		outage = 20 * time.Second
	}

	var (
		wg        sync.WaitGroup
		succeeded atomic.Int32 // since the last failure
		failure   atomic.Pointer[error]
	)

	ctx, stop := context.WithCancel(t.Context())
	defer wg.Wait()
	defer stop()
	for range writers {
		wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(5 * time.Millisecond) {
				if err := s.CompareAndSwap(ctx, rand.Text(), 0, arbiter.Write{Nonce: arbiter.NewNonce()}); err != nil {
					failure.Store(&err)
					succeeded.Store(0)
				} else {
					succeeded.Add(1)
				}
			}
		})
	}

	time.Sleep(outage)
	Eventually(t, time.Minute, time.Second, func(context.Context) error {
		if n := succeeded.Load(); n > 0 || failure.Load() == nil {
			return fmt.Errorf("the store did not refuse, and accepted %d writes", n)
		}
		return nil
	})

	end()
	ended := time.Now()
	Eventually(t, 10*time.Second, time.Second, func(context.Context) error {
		if succeeded.Load() < streak {
			return *failure.Load()
		}
		return nil
	})

	t.Logf("recovered in %v from: %v", time.Since(ended), *failure.Load())
}

// RefusingServer starts an HTTP server that responds with refuse until end is called, and then with
// accept. A connection that was refused once stays so, like one to the old address after a DNS change.
func RefusingServer(t *testing.T, refuse, accept http.HandlerFunc) (url string, end func()) {
	tier.Require(t, tier.Integration)
	var (
		ended   atomic.Bool
		refused sync.Map // by the client's address
	)

	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		time.Sleep(30 * time.Millisecond) // so that most connections are busy at any time
		if old, _ := refused.LoadOrStore(r.RemoteAddr, !ended.Load()); old.(bool) {
			refuse(w, r)
		} else {
			accept(w, r)
		}
	}))

	t.Cleanup(server.Close)
	return server.URL, func() { ended.Store(true) }
}
