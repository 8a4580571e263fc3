package node

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

func TestTimeoutsUseAuthorityLeaseFromRoot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		own := AuthorityConfig{
			Lease: time.Second, Shards: leases.Shards{Count: 4, Bytes: 4096}, MinGracePeriod: 30 * time.Second,
		}
		n := &env{clock: clock.NewRuntime(), ctx: t.Context(), cfg: Config{Name: "n1", Authority: own}}
		a := &authorityDriver{
			env: n, wake: make(chan struct{}, 1), changed: make(chan struct{}), writes: &registers.WriteMonitor{},
			machine: authority.New(authority.Config{Name: "n1", Params: own.params(own.Shards)}),
		}
		if got := a.lease(); got != time.Second {
			t.Errorf("before the root register is known: got %v, want the node's own", got)
		}
		root := authority.Root{
			Cluster: leases.NewID(), Group: leases.NewID(), Epoch: 1, RaftEpoch: 1, Mode: authority.Raft,
			CeilingMs: 30_000, Params: own.params(own.Shards),
			ProofKey: [32]byte{1},
		}
		root.Params.LeaseMs = 10_000
		a.update(func(m *authority.Machine, now clock.Instant) {
			m.Loaded(now, now, arbiter.Register{Version: 1, Data: root.Encode()}, nil)
		})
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
		if took := n.clock.Now().Sub(from); took != 2*time.Second ||
			!strings.Contains(context.Cause(ctx).Error(), "did not respond within 2s") {
			t.Errorf("arbiter call: got %v after %v, want a timeout after 2s", context.Cause(ctx), took)
		}
	})
}
