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
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// noted is what the journal has at a node: how often each node says a thing.
func (c *Cluster) noted(at int) map[string]int {
	said := map[string]int{}
	err := c.Node(at).Topics().Subscribe(context.Background(), topics.Journal, vclock.Context{}, false, func(e topics.Event) error {
		var n node.Event
		if e.Message == nil {
			return nil
		}
		if err := json.Unmarshal(e.Message.Payload, &n); err != nil {
			return err
		}
		if n.Node != e.Message.Node {
			return fmt.Errorf("%s speaks for %s", e.Message.Node, n.Node)
		}
		switch n.Kind {
		case node.EventAuthority:
			said[fmt.Sprintf("%s: %s in epoch %d, %s", n.Node, n.Mode, n.Epoch, n.Reason)]++
		default:
			said[fmt.Sprintf("%s: %s %s", n.Node, n.Kind, n.Lease)]++
		}
		return nil
	})
	if err != nil {
		c.Broken("journal of %s: %v", c.Host(at), err)
	}
	return said
}

// A site is lost, the other takes over, forms a group anew and takes the leases back:
// each of its nodes notes each change once, and what is granted and refused meanwhile.
func TestJournalThroughTakeover(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), heavy: 20, run: func(c *Cluster) {
		c.synced()
		first := c.granted("first", 3*time.Second)
		since := len(c.Root().History)
		c.Partition([]string{"first"}, []string{"n1", "n2", "n3", "n4"})
		c.Crash(0)
		c.Crash(1)
		c.Mode(authority.Fallback)
		h, err := c.Client("second", ClientConfig{}).Acquire(context.Background(), job.Lease, client.WithTTL(3*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		for n := range 3 {
			w := c.writer(byte(n + 1))
			c.expect("a stale one", w.put(2, first.Token(), "late", peers.Local, time.Second), checkpoints.ErrStale)
		}
		root := c.Mode(authority.Raft)
		c.AllVote()
		if err := h.Err(); err != nil {
			c.Broken("the lease was lost: %v", err)
		}

		want := map[string]int{"n3: stale job": 1}
		for _, name := range []string{"n3", "n4"} {
			for _, change := range root.History[since:] {
				want[fmt.Sprintf("%s: %s in epoch %d, %s", name, change.Mode, change.Epoch, change.Reason)] = 1
			}
		}
		grants := func(m map[string]int) int { return m["n3: granted job"] + m["n4: granted job"] }
		c.eventually("both have noted all", func() bool {
			return slices.ContainsFunc([]int{2, 3}, func(at int) bool { return len(c.noted(at)) >= len(want)+1 })
		})
		time.Sleep(5 * time.Second) // so that what is noted twice would be there
		for _, at := range []int{2, 3} {
			got := c.noted(at)
			if n := grants(got); n != 1 {
				c.Broken("%s has %d grants in the journal, want the one by the registers: %v", c.Host(at), n, got)
			}
			delete(got, "n3: granted job")
			delete(got, "n4: granted job")
			for what := range got { // what was seen before the takeover
				if n := got[what]; want[what] == 0 && n == 1 {
					delete(got, what)
				}
			}
			if !maps.Equal(got, want) {
				c.Broken("the journal of %s: got %v, want %v", c.Host(at), got, want)
			}
		}
	}})
}
