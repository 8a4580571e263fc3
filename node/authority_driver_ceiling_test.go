package node

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

func TestTimeoutsUseAuthorityLeaseFromRoot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n := &env{clock: clock.NewRuntime(), ctx: t.Context(), log: slog.New(slog.DiscardHandler)}
		n.metrics = newMetrics(n.clock, n.log, nil)
		a := &authorityDriver{
			env: n, wake: make(chan struct{}, 1), changed: make(chan struct{}),
			machine: authority.New(authority.Config{}),
			store: registers.NewStore(registers.Config{
				Store:   setup.Memory(setup.Settings{Lease: 10 * time.Second}),
				Cluster: func() (leases.ID, bool) { return leases.ID{}, false },
			}),
		}
		a.writes = &registers.WriteMonitor{Tolerance: func() time.Duration { return time.Minute }}
		a.load()
		from := n.clock.Now()
		err := a.waitForTTL(t.Context(), &leaderTerm{ctx: t.Context()}, time.Minute)
		if took := n.clock.Now().Sub(from); took != raiseTimeout || !errors.Is(err, leases.ErrUnavailable) ||
			!strings.Contains(err.Error(), "cannot raise the TTL ceiling") {
			t.Errorf("got %v after %v, want ErrUnavailable after %v", err, took, raiseTimeout)
		}
		ctx, cancel := a.callContext()
		defer cancel()
		from = n.clock.Now()
		<-ctx.Done()
		if took := n.clock.Now().Sub(from); took != 6*time.Second ||
			!strings.Contains(context.Cause(ctx).Error(), "did not respond within 6s") {
			t.Errorf("arbiter call: got %v after %v, want a timeout after 6s", context.Cause(ctx), took)
		}
	})
}
