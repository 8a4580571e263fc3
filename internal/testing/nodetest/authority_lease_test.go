package nodetest

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

// bounds notes how long each call of a node's way to the arbiter may take.
type bounds struct {
	mu   sync.Mutex // guards what follows
	took map[time.Duration]int
}

func (b *bounds) plan(faulty.Call) faulty.Fault {
	return faulty.Fault{Before: func(ctx context.Context) {
		end, bounded := ctx.Deadline()
		b.mu.Lock()
		defer b.mu.Unlock()
		if !bounded {
			b.took[0]++
			return
		}
		b.took[time.Until(end).Round(time.Millisecond)]++
	}}
}

// The authority lease is the root register's: a member that was started with another one
// gives its calls the time that the cluster has.
func TestTimeoutsGoByTheRootRegister(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbitrated()
		born := *cfg.Arbiter
		born.Lease = 10 * time.Second
		cfg.Nodes, cfg.Arbiter, cfg.Disks = 1, &born, true
		c := New(t, cfg)
		c.Crash(c.Leader())
		born.Lease = time.Second // of the next life
		b := &bounds{took: map[time.Duration]int{}}
		c.Way(0).SetPlan(b.plan)
		c.Restart(0)
		c.Leader()
		if got := c.Root().Params.Lease(); got != 10*time.Second {
			t.Fatalf("the root register's lease is %v", got)
		}
		b.mu.Lock()
		first := b.took[authority.CallTimeout(time.Second)]
		clear(b.took)
		b.mu.Unlock()
		if first == 0 {
			t.Error("no call went by the node's own lease before the root register was known")
		}
		time.Sleep(10 * time.Second)
		b.mu.Lock()
		defer b.mu.Unlock()
		if want := authority.CallTimeout(10 * time.Second); b.took[want] == 0 || len(b.took) != 1 {
			t.Errorf("got calls bounded by %v, want all by %v", b.took, want)
		}
	})
}

// A leader that cannot finish what it has begun hands nothing over, and says so: nothing
// about that is unknown.
func TestHandOverNotDrained(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbitrated()
		cfg.Nodes = 3
		c := New(t, cfg)
		leader := c.Leader()
		time.Sleep(5 * time.Second)
		c.HoldProposals(leader)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		claimed := make(chan struct{})
		go func() {
			defer close(claimed)
			if h, err := c.Client("h", ClientConfig{}).Acquire(ctx, "held-up", client.WithTTL(3*time.Second)); err == nil {
				h.Release(ctx)
			}
		}()
		time.Sleep(100 * time.Millisecond)
		_, err := c.Node(leader).HandOver(ctx, string(authority.Fallback))
		if !errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrUnknownOutcome) || errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want ErrUnavailable alone", err)
		}
		for _, words := range []string{"handover aborted", "within 1s"} {
			if err == nil || !strings.Contains(err.Error(), words) {
				t.Errorf("got %v, want %q in it", err, words)
			}
		}
		if root := c.Root(); root.Mode != authority.Raft {
			t.Errorf("the mode is %s", root.Mode)
		}
		c.ReleaseProposals(leader)
		<-claimed
		c.grantable("as before")
	})
}
