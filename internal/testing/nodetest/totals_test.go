package nodetest

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// A member cannot reject replicated writes, so the others must not accept more than it can hold.
func TestMembersApplyTheLowestTotals(t *testing.T) {
	config := twoByTwo()
	config.Configure = func(c *node.Config) {
		if c.Name == "n2" {
			c.Checkpoints = checkpoints.Limits{Value: 1000, Lease: 1000, Total: 1000, Siblings: 4}
			c.Topics = topics.DefaultLimits()
			c.Topics.Bytes, c.MaxTopicBytes = 2*topics.MaxPayload, 2*topics.MaxPayload
		}
	}
	once(t, config, func(c *Cluster) {
		c.waitSynced()
		time.Sleep(2 * time.Second)
		token, w := c.acquireJob("holder", 20*time.Second).Token(), c.writer(1)
		publish := func(at, topic int) error {
			m := topics.Publish{Topic: fmt.Sprint("t", topic), Payload: make([]byte, topics.MaxPayload)}
			_, err := c.Node(at).Topics().Publish(c.within(5*time.Second), m, peers.All)
			return err
		}
		c.expect("a small checkpoint", w.put(0, token, "one", peers.All, 5*time.Second), nil)
		c.expect("the first message", publish(0, 1), nil)
		for _, at := range []int{0, 3} { // n1 dials n2, and n2 dials n4
			c.expect("a large checkpoint", w.put(at, token, strings.Repeat("x", 2000), peers.All, 5*time.Second),
				leases.ErrExhausted)
			c.expect("the second message", publish(at, 2), leases.ErrExhausted)
		}
		c.expect("a larger checkpoint", w.put(0, token, strings.Repeat("x", 500), peers.All, 5*time.Second), nil)
		if u := c.Node(0).Status().FullestQuota; !strings.HasSuffix(u.Flag, "(lowest on n2)") {
			c.t.Errorf("got %+v, want a total that names n2", u)
		}
	})
}
