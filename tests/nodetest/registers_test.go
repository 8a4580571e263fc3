package nodetest

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
)

func TestRecoveryAfterRootIsDeleted(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	for name, tt := range map[string]struct {
		keys     []string
		restarts int
		disks    bool
	}{
		"all memory lost":           {[]string{"root"}, 4, false},
		"with disks":                {[]string{"root"}, 2, true},
		"backup lost while running": {[]string{"root", "backup"}, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				cfg := arbiterConfig()
				cfg.Disks = tt.disks
				c := New(t, cfg)
				kept, lost := c.mustAcquire("keeper", "kept", 15*time.Second), c.mustAcquire("loser",
					"lost", time.Second)
				for _, key := range tt.keys {
					c.arbiter.Delete("coordd/" + key)
				}
				time.Sleep(time.Second)
				for i := range tt.restarts {
					c.Crash(i)
					c.Start(i)
				}
				time.Sleep(3 * time.Second)
				for i := range c.Size() {
					if s := c.Node(i).Status(); s.Serving ||
						!strings.Contains(fmt.Sprint(s.Authority.Err), "coordd arbiter recover") {
						t.Errorf("%s: serving = %v, error %v; want it to wait for a recovery",
							s.Node, s.Serving, s.Authority.Err)
					}
				}
				r := registers.Recovery{Store: c.arbiter, Name: "coordd", Known: authority.Root{CeilingMs: 15_000}}
				if _, err := r.Plan(t.Context(), time.Now()); err != nil {
					t.Fatal(err)
				}
				if err := r.Apply(t.Context()); err != nil {
					t.Fatal(err)
				}
				c.WaitMode(authority.Fallback)
				if next := c.mustAcquire("next", "lost", 3*time.Second); next.Token() <= lost.Token() {
					t.Errorf("got token %v after %v", next.Token(), lost.Token())
				}
				c.WaitMode(authority.Raft)
				c.WaitVoters()
				if err := kept.Err(); err != nil {
					t.Errorf("a lease that outlasts the outage was lost: %v", err)
				}
			})
		})
	}
}

func TestLostShardDoesNotEndLeasesInOtherShards(t *testing.T) {
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		kept := c.mustAcquire("keeper", "kept", 10*time.Second)
		time.Sleep(3 * time.Second) // the shards are created in the background
		root := c.Root()
		other := (root.Params.Shards.Of("kept") + 1) % root.Params.Shards.Count
		c.arbiter.Delete(authority.ShardKey("coordd", root.Cluster, other))
		c.Partition([]string{c.Host(0), c.Host(1)}, []string{c.Host(2), c.Host(3)})
		c.WaitMode(authority.Fallback)
		c.HealAll()
		time.Sleep(root.Grace() + 15*time.Second)
		if mode, err := c.Root().Mode, kept.Err(); mode != authority.Fallback || err != nil {
			t.Errorf("got mode %s and lease error %v, want fallback mode and a held lease", mode, err)
		}
	})
}
