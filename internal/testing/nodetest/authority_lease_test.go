package nodetest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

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
