package nodetest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// A node that cannot reach the arbiter must not respond from its stale copy of the root register.
func TestFailoverCommandsRequireArbiter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		c.WaitVoters()
		cut := (c.Leader() + 1) % c.Size()
		time.Sleep(5 * time.Second)
		c.CutArbiter(cut)
		c.handOver("fallback")
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, back := c.Node(cut).Handover(ctx, "raft")
		_, forced := c.Node(cut).Takeover(ctx)
		for call, err := range map[string]error{"Handover": back, "Takeover": forced} {
			if !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "cannot reach the arbiter") {
				t.Errorf("%s: got %v, want ErrUnavailable because the arbiter is unreachable", call, err)
			}
		}
	})
}
