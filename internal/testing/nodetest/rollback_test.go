package nodetest

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/testing/backuptest"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
)

// These members keep floors only in memory, so after a rolling restart they know only what they have copied.
func TestRestoredTableRepeatsNoKeyAfterEveryMemberRestarts(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Disks = true
		c := New(t, cfg)
		worker, closeWorker := c.dialWorker()
		defer closeWorker()
		once := func() (bool, error) {
			_, ran, err := worker.RunOnce(c.within(time.Minute), "billing", "monday",
				func(context.Context, runs.Run) error { return nil }, client.WithTTL(3*time.Second))
			return ran, err
		}
		backup := backuptest.Take(c.arbiter)
		if ran, err := once(); !ran || err != nil {
			t.Fatal(ran, err)
		}
		for i := range c.Size() {
			time.Sleep(3 * time.Second)
			c.Crash(i)
			c.Start(i)
		}
		backup.Restore(c.arbiter, "")
		time.Sleep(cfg.Arbiter.Lease / 5) // for the next read of the root register
		if ran, err := once(); ran || err == nil {
			t.Errorf("got %v, %v, want an error", ran, err)
		}
	})
}

// An operator continues with a new table at one site, although the other site and the old table still work.
func TestOldTableStopsServingWhenItsMembersMeetARecoveredOne(t *testing.T) {
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		c := New(t, arbiterConfig())
		old, moved := []int{0, 1}, []int{2, 3}
		c.Partition(c.nodes(old...), c.nodes(moved...))
		root := c.WaitMode(authority.Fallback)

		table := arbiter.NewMemory()
		r := registers.Recovery{Known: root}
		r.Known.Candidates = root.Candidates[2:]
		if _, err := r.Plan(time.Now()); cmp.Or(err, r.Apply(t.Context(), table)) != nil {
			t.Fatal("the recovery failed", err)
		}
		c.cfg.Configure = func(cfg *node.Config) { cfg.Arbiter = table }
		for _, i := range moved {
			c.Crash(i)
			c.Start(i)
		}
		c.eventually(
			"both sites serve",
			func() bool { return c.Node(0).Status().Serving && c.Node(2).Status().Serving },
		)

		c.HealAll()
		time.Sleep(5 * root.Params.Lease())
		for _, i := range old {
			if s := c.Node(i).Status(); s.Serving || !strings.Contains(fmt.Sprint(s.Authority.Err), "rolled back") {
				t.Errorf("%s: serving = %v, error %v", s.Node, s.Serving, s.Authority.Err)
			}
		}
		if s := c.Node(2).Status(); s.Authority.Err != nil || !s.Serving && !c.Node(3).Status().Serving {
			t.Errorf("the recovered site does not serve: %s, %v", s.State, s.Authority.Err)
		}
	})
}

// The restored table responds sooner than the members that know better.
func TestRestartedMemberGrantsNothingFromARestoredTable(t *testing.T) {
	race.SkipSlow(t)
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Disks, cfg.Sites = true, []string{"a", "a", "a", "b"}
		cfg.SiteRoundTrip, cfg.ArbiterRoundTrip = 80*time.Millisecond, 10*time.Millisecond
		c, ttl := New(t, cfg), client.WithTTL(3*time.Second)
		c.handOver("fallback")
		c.Crash(3)
		time.Sleep(5 * time.Second)
		backup := backuptest.Take(c.arbiter)
		first := c.Client("first", ClientConfig{Nodes: []int{0}, Site: "a"})
		if _, err := first.Acquire(c.within(time.Minute), "x", ttl); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Second)
		backup.Restore(c.arbiter, "")
		c.Start(3)
		second := c.Client("second", ClientConfig{Nodes: []int{3}, Site: "b"})
		for end := time.Now().Add(time.Second); !c.Node(3).Status().Serving && time.Now().Before(end); {
			time.Sleep(time.Millisecond)
		}
		if _, err := second.TryAcquire(c.within(time.Second), "x", ttl); err == nil {
			t.Error("the lease has a second holder")
		}
	})
}
