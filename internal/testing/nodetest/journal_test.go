package nodetest

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// journalCounts reads the journal at a node and counts identical events.
func (c *Cluster) journalCounts(at int) map[string]int {
	counts := map[string]int{}
	err := c.Node(at).Topics().Subscribe(context.Background(), topics.Journal, vclock.Context{}, false,
		func(e topics.Event) error {
			var n node.Event
			if e.Message == nil {
				return nil
			}
			if err := json.Unmarshal(e.Message.Payload, &n); err != nil {
				return err
			}
			if n.Node != e.Message.Node {
				return fmt.Errorf("%s published an event for %s", e.Message.Node, n.Node)
			}
			switch n.Kind {
			case node.EventAuthority:
				counts[fmt.Sprintf("%s: %s in epoch %d, %s", n.Node, n.Mode, n.Epoch, n.Reason)]++
			case node.EventFailing:
				counts[fmt.Sprintf("%s: %s", n.Node, n.Reason)]++
			default:
				counts[fmt.Sprintf("%s: %s %s", n.Node, n.Kind, n.Lease)]++
			}
			return nil
		})
	if err != nil {
		c.Violationf("journal of %s: %v", c.Host(at), err)
	}
	return counts
}

// After a site is lost, each survivor records every change of authority once. The journal also
// shows the grant and the stale writes in fallback mode.
func TestJournalRecordsTakeoverEventsOnce(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		first := c.acquireJob("first", 3*time.Second)
		since := len(c.Root().History)
		c.Partition([]string{"first"}, []string{"n1", "n2", "n3", "n4"})
		c.Crash(0)
		c.Crash(1)
		c.WaitMode(authority.Fallback)
		// n3 must grant the lease, because it rejects only tokens that it knows to be stale.
		h, err := c.Client("second", ClientConfig{Nodes: []int{2}}).Acquire(context.Background(), job.Lease,
			client.WithTTL(3*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		for n := range 3 {
			w := c.writer(byte(n + 1))
			c.expect("stale write", w.put(2, first.Token(), "late", peers.Local, time.Second), checkpoints.ErrStale)
		}
		root := c.WaitMode(authority.Raft)
		c.WaitVoters()
		if err := h.Err(); err != nil {
			c.Violationf("the lease was lost: %v", err)
		}

		want := map[string]int{"n3: stale job": 1}
		for _, name := range []string{"n3", "n4"} {
			for _, change := range root.History[since:] {
				want[fmt.Sprintf("%s: %s in epoch %d, %s", name, change.Mode, change.Epoch, change.Reason)] = 1
			}
		}
		grants := func(m map[string]int) int { return m["n3: granted job"] + m["n4: granted job"] }
		c.eventually("the journal has all events", func() bool {
			return slices.ContainsFunc([]int{2, 3}, func(at int) bool {
				return len(c.journalCounts(at)) >= len(want)+1
			})
		})
		time.Sleep(5 * time.Second) // leave time for duplicates to appear
		for _, at := range []int{2, 3} {
			got := c.journalCounts(at)
			if n := grants(got); n != 1 {
				c.Violationf("%s has %d grants in the journal, want 1: %v", c.Host(at), n, got)
			}
			delete(got, "n3: granted job")
			delete(got, "n4: granted job")
			for desc := range got { // ignore events from before the takeover
				if n := got[desc]; want[desc] == 0 && n == 1 {
					delete(got, desc)
				}
			}
			if !maps.Equal(got, want) {
				c.Violationf("the journal of %s: got %v, want %v", c.Host(at), got, want)
			}
		}
	}})
}
