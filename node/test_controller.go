package node

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

func init() {
	nodehook.Control = func(node any) nodehook.Controller {
		n := node.(*Node)
		return testController{n.env, &n.parts}
	}
}

// testController implements nodehook.Controller.
type testController struct {
	*env
	*parts
}

func (c testController) Break(ctx context.Context, lease leases.Ref) error {
	_, err := c.backend.breakLease(ctx, lease, true)
	return err
}

func (c testController) ServeAlone(ctx context.Context) error {
	for {
		if g := c.local.raftGroup(); g != nil && g.Raft.State() == raft.Follower {
			if err := campaign(g.Raft); err != nil {
				return err
			}
		}
		c.driver.notify()
		c.syncer.Refresh()

		err := c.health.checkUsable()
		if err == nil {
			return nil
		}
		if clock.Wait(ctx, c.clock, c.clock.Now().Add(time.Millisecond)) != nil {
			return fmt.Errorf("%w: %w", context.Cause(ctx), err)
		}
	}
}

// campaign makes a follower without a leader start an election. The library checks for a leader at
// once when its heartbeat timeout is lowered.
func campaign(r *raft.Raft) error {
	original := r.ReloadableConfig()
	raised := original
	raised.HeartbeatTimeout++

	if err := r.ReloadConfig(raised); err != nil {
		return err
	}
	return r.ReloadConfig(original)
}
