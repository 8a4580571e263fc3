package nodetest

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// timeoutRecorder counts a node's arbiter requests by timeout.
type timeoutRecorder struct {
	mu     sync.Mutex // guards counts
	counts map[time.Duration]int
}

func (b *timeoutRecorder) plan(faulty.Call) faulty.Fault {
	return faulty.Fault{Before: func(ctx context.Context) {
		end, ok := ctx.Deadline()
		b.mu.Lock()
		defer b.mu.Unlock()
		if !ok {
			b.counts[0]++
			return
		}
		b.counts[time.Until(end).Round(time.Millisecond)]++
	}}
}

// A node configured with a different authority lease must use the cluster's for its timeouts.
func TestArbiterTimeoutsFollowRootRegister(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		params := *cfg.Arbiter
		params.Lease = 10 * time.Second
		cfg.Nodes, cfg.Arbiter, cfg.Disks = 1, &params, true
		c := New(t, cfg)
		c.Crash(c.Leader())
		params.Lease = time.Second // takes effect on restart
		b := &timeoutRecorder{counts: map[time.Duration]int{}}
		c.ArbiterLink(0).SetPlan(b.plan)
		c.Restart(0)
		c.Leader()
		if got := c.Root().Params.Lease(); got != 10*time.Second {
			t.Fatalf("the root register's lease is %v", got)
		}
		b.mu.Lock()
		first := b.counts[authority.CallTimeout(time.Second)]
		clear(b.counts)
		b.mu.Unlock()
		if first == 0 {
			t.Error("no request used the configured lease before the root register was read")
		}
		time.Sleep(10 * time.Second)
		b.mu.Lock()
		defer b.mu.Unlock()
		if want := authority.CallTimeout(10 * time.Second); b.counts[want] == 0 || len(b.counts) != 1 {
			t.Errorf("got timeouts %v, want only %v", b.counts, want)
		}
	})
}

// A leader that cannot drain its proposals must report a definite failure and keep serving.
func TestHandoverAbortsWhenDrainTimesOut(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Nodes = 3
		c := New(t, cfg)
		leader := c.Leader()
		time.Sleep(5 * time.Second)
		c.HoldProposals(leader)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		acquired := make(chan struct{})
		go func() {
			defer close(acquired)
			if h, err := c.Client("h", ClientConfig{}).Acquire(ctx,
				"held-up", client.WithTTL(3*time.Second)); err == nil {
				h.Release(ctx)
			}
		}()
		time.Sleep(100 * time.Millisecond)
		_, err := c.Node(leader).Handover(ctx, string(authority.Fallback))
		if !errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrUnknownOutcome) ||
			errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want only ErrUnavailable", err)
		}
		for _, want := range []string{"handover aborted", "within 1s"} {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q in it", err, want)
			}
		}
		if root := c.Root(); root.Mode != authority.Raft {
			t.Errorf("the mode is %s", root.Mode)
		}
		c.ReleaseProposals(leader)
		<-acquired
		c.waitGrantable("as before")
	})
}
