package nodetest

import (
	"errors"
	"reflect"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/node"
)

var (
	oldBuild    = version.Build{Release: "old", MinLevel: 1, MaxLevel: 1}
	newBuild    = version.Build{Release: "new", MinLevel: 1, MaxLevel: 2}
	newestBuild = version.Build{Release: "newest", MinLevel: 2, MaxLevel: 3}
)

// upgradeTest runs f on a cluster of oldBuild.
func upgradeTest(t *testing.T, cfg Config, f func(*testing.T, *Cluster)) {
	cfg.BeforeStart = func(c *Cluster) {
		for _, m := range c.members {
			m.build = oldBuild
		}
	}
	bubble.Test(t, func(t *testing.T) {
		c := New(t, cfg)
		f(t, c)
		if err := c.recordedViolations(); err != nil {
			t.Error(err)
		}
	})
}

// install restarts the nodes with another build, one at a time.
func (c *Cluster) install(b version.Build, nodes ...int) {
	for _, i := range nodes {
		c.Stop(i)
		c.members[i].build = b
		c.Restart(i)
		time.Sleep(5 * time.Second)
		c.WaitVoters()
	}
}

// wantLevel checks the level of the running nodes and the root register, once it has had time to rise.
func (c *Cluster) wantLevel(want uint32) {
	c.t.Helper()
	time.Sleep(10 * time.Second)
	for i := range c.members {
		if n := c.Node(i); n != nil && (n.Status().FeatureLevel != want || n.Err() != nil) {
			c.t.Fatalf("%s: level %d, error %v; want level %d", c.Host(i), n.Status().FeatureLevel, n.Err(), want)
		}
	}
	if c.arbiter != nil && c.Root().Level != want {
		c.t.Fatalf("root register: level %d, want %d", c.Root().Level, want)
	}
}

// wantRefusal starts node i with b. It must stop without writing to its disk or the arbiter.
func (c *Cluster) wantRefusal(i int, b version.Build) {
	c.t.Helper()
	c.Stop(i)
	if c.arbiter != nil && !c.cfg.Disks {
		c.Wipe(i) // as the start does
	}
	m := c.members[i]
	stored := func() []any {
		id, _, _ := m.disk.identity.Load()
		last, _ := m.disk.store.LastIndex()
		return []any{id, last}
	}
	before := stored()
	var writes atomic.Int32
	if m.arbiterLink != nil {
		m.arbiterLink.SetPlan(func(call faulty.Call) faulty.Fault {
			if call.Swap {
				writes.Add(1)
			}
			return faulty.Fault{}
		})
	}
	m.build = b
	err := c.TryStart(i)
	if err == nil {
		time.Sleep(5 * time.Second)
		err = c.Node(i).Err()
		c.Stop(i)
	}
	if !errors.Is(err, node.ErrFeatureLevel) {
		c.t.Fatalf("%s with release %s: got %v, want %v", m.host, b.Release, err, node.ErrFeatureLevel)
	}
	c.t.Log(err)
	if after := stored(); !reflect.DeepEqual(after, before) || writes.Load() > 0 {
		c.t.Errorf("%d writes to the arbiter; the disk changed from %+v to %+v", writes.Load(), before, after)
	}
}

func TestLevelRisesWithTheLastMember(t *testing.T) {
	large(t)
	inMemory := TwoSites()
	inMemory.Disks = false
	for name, cfg := range map[string]Config{"arbiter": TwoSites(), "in memory": inMemory, "no arbiter": {Nodes: 4}} {
		t.Run(name, func(t *testing.T) {
			upgradeTest(t, cfg, func(t *testing.T, c *Cluster) {
				job := c.StartJob("job", ClientConfig{})
				c.wantRefusal(0, newestBuild) // it would skip a release
				c.install(newBuild, 0, 1, 2)
				c.wantLevel(1)
				for _, m := range c.Node(0).Status().Members {
					if want := map[bool]string{true: "old", false: "new"}[m.Name == "n4"]; m.Release != want {
						t.Errorf("%s: got release %q, want %q", m.Name, m.Release, want)
					}
				}
				c.install(oldBuild, 1) // a rollback is still possible
				c.install(newBuild, 3)
				c.Stop(1)
				c.wantLevel(1) // a stopped member counts
				c.install(newBuild, 1)
				c.wantLevel(2)

				c.wantRefusal(2, oldBuild)
				c.Wipe(2)
				c.wantRefusal(2, oldBuild) // the arbiter or a member tells it the level
				c.install(newestBuild, 2)
				c.wantLevel(2)
				c.CheckJobs(job)
			})
		})
	}
}

// A member that has announced its support may be downgraded before it learns of the others' support.
func TestLevelIsUnusedUntilAllMembersAccept(t *testing.T) {
	upgradeTest(t, Config{}, func(t *testing.T, c *Cluster) {
		c.install(newBuild, 0, 1)
		c.Stop(2)
		c.Partition([]string{"n2"}, []string{"n3"})
		c.members[2].build = newBuild
		c.Start(2)
		c.wantLevel(1) // although n1 sees that all members support level 2
		c.install(oldBuild, 2)
		c.HealAll()
		c.wantLevel(1)
		c.install(newBuild, 2)
		c.wantLevel(2)
	})
}

// The lost site is no longer in the Raft group, but it returns with its old release.
func TestMembersOfAnEarlierGroupHoldTheLevel(t *testing.T) {
	large(t)
	cfg := TwoSites()
	cfg.RebootstrapAfter = 5 * time.Second
	upgradeTest(t, cfg, func(t *testing.T, c *Cluster) {
		c.install(newBuild, 0, 1)
		group := c.Root().Group
		c.KillSite("b")
		c.eventually("a new group serves", func() bool {
			root := c.Root()
			return root.Group != group && root.Mode == authority.Raft
		})
		c.wantLevel(1)
		c.install(oldBuild, 2, 3)
		c.wantLevel(1)
		c.install(newBuild, 2, 3)
		c.wantLevel(2)
	})
}
