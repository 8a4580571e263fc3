package nodetest

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/syncbuf"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/peers"
)

// A restarted node that cannot reach a peer is shown as unsynced in its own status, in its peers'
// status, and in the error for removing a live member.
func TestUnsyncedMemberIsReported(t *testing.T) {
	explore(t, scenario{config: twoByTwo(), cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 20*time.Second)
		c.expect("saved", c.writer(1).put(0, h.Token(), "one", peers.All, 5*time.Second), nil)
		c.eventually("all nodes report that they are synced", func() bool {
			return c.unsyncedAt(1) == "" && c.unsyncedAt(3) == ""
		})

		c.Stop(0)
		c.Partition([]string{"n1"}, []string{"n4"})
		c.Restart(0)
		c.eventually("n1 is reported as unsynced", func() bool {
			return c.unsyncedAt(0) == "n1" && c.unsyncedAt(1) == "n1"
		})
		c.eventually("n1 is waiting only for n4", func() bool {
			own := c.Node(0).Status().JobState
			return !own.Synced && strings.Join(own.Unsynced, " ") == "n4" &&
				strings.Join(own.Checkpoints.Disconnected, " ") == "n4" && own.Connected == 2
		})
		if other := c.Node(1).Status().JobState; !other.Synced || other.Checkpoints.Keys != 1 ||
			other.Checkpoints.Bytes == 0 || other.Opened == 0 {
			c.Violationf("unexpected status of n2: %+v", other)
		}

		if leader := c.Leader(); leader == 1 || leader == 2 { // these nodes can reach n1
			other := c.Host(3 - leader)
			if err := c.forwardRemove(leader, (leader+1)%c.Size(), other); err == nil ||
				!strings.Contains(err.Error(), "n1 is not synced yet") {
				c.Violationf("remove %s: got %v, want an error that names the unsynced member", other, err)
			}
		}
		c.HealAll()
		c.eventually("n1 is synced", func() bool { return c.unsyncedAt(1) == "" && c.Node(0).Status().JobState.Synced })
	}})
}

// unsyncedAt returns the members that node i reports as unsynced.
func (c *Cluster) unsyncedAt(i int) string {
	var names []string
	for _, m := range c.Node(i).Status().Members {
		if m.Unsynced {
			names = append(names, m.Name)
		}
	}
	return strings.Join(names, " ")
}

func (c *Cluster) wantDegraded(addr, headline string) {
	c.t.Helper()
	if v := c.verdictAt(addr); v.Health != health.Degraded || !strings.HasPrefix(v.Problems[0].Cause, headline) {
		c.t.Fatalf("got %v, want DEGRADED with %q", v, headline)
	}
}

func TestNodesThatCannotJoinAreReportedUntilTheyStopOrJoin(t *testing.T) {
	large(t)
	bubble.Test(t, func(t *testing.T) {
		cfg := ThreeClouds()
		cfg.Nodes, cfg.Spare = 2, 2
		c := New(t, cfg)
		c.PartitionSite("b")
		c.Start(2)
		c.Start(3)
		time.Sleep(15 * time.Second)
		for range 60 {
			c.wantDegraded(c.Addr(0), "n3, n4 reach the arbiter but cannot join")
			time.Sleep(time.Second)
		}
		c.Crash(3)
		time.Sleep(30 * time.Second)
		c.wantDegraded(c.Addr(0), "n3 reaches the arbiter but cannot join")
		c.HealAll()
		c.WaitVoters()
		if got := c.Node(c.Leader()).Status().Unjoined; len(got) > 0 {
			t.Errorf("after n3 has joined: got %+v", got)
		}
	})
}

func TestMemberThatAcceptsNoPeersReportsTheServingView(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, TwoSites())
		c.waitSynced()
		silent := (c.Leader() + 1) % c.Size()
		c.blockInbound(c.Net.Filter, silent)
		time.Sleep(15 * time.Second)
		c.wantDegraded(c.Addr(silent), "network partition: the arbiter shows "+c.Host(silent))
	})
}

func TestSiteLossInStatusAndLog(t *testing.T) {
	large(t)
	bubble.Test(t, func(t *testing.T) {
		cfg, logs := ThreeClouds(), map[string]*syncbuf.Buffer{}
		cfg.Configure = func(n *node.Config) {
			logs[n.Name] = new(syncbuf.Buffer)
			n.Log = slog.New(slog.NewTextHandler(logs[n.Name], nil))
		}
		c := New(t, cfg)
		time.Sleep(10 * time.Second)
		for name, log := range logs {
			if strings.Contains(log.String(), "member is unreachable") {
				t.Errorf("%s reports a loss in a healthy cluster:\n%s", name, log.String())
			}
		}
		lost, other := c.LeaderSite()
		survivor := c.NodesAt(other)[0]
		before := logs[c.Host(survivor)].String()
		c.KillSite(lost)
		c.Store(int(lost[0] - 'a')).Silence()
		time.Sleep(5 * time.Minute)
		c.wantDegraded(c.Addr(survivor), lost+" is unreachable; "+other+" grants leases")
		log := strings.TrimPrefix(logs[c.Host(survivor)].String(), before)
		if strings.Count(log, "\n") > 16 || strings.Count(log, "member is unreachable") != 2 ||
			!strings.Contains(log, "lost the Raft leader") {
			t.Errorf("want each step of the takeover and failback once, got:\n%s", log)
		}
	})
}
