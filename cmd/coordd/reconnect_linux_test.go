package main

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// countingNetwork counts the connections that were accepted.
type countingNetwork struct {
	transport.Network
	opened atomic.Int64
}

func (n *countingNetwork) Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, addr)
	if err == nil {
		n.opened.Add(1)
	}
	return conn, err
}

func TestManyClientsKeepLeases(t *testing.T) {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector multiplies the cost of a handshake")
	}
	for name, fault := range map[string]func(d *deployment, leader int){
		"leader killed": func(d *deployment, leader int) { d.kill(leader) },
		"site killed":   func(d *deployment, leader int) { d.kill(leader, leader^1) },
		"rolling restart": func(d *deployment, leader int) {
			for i := range d.nodes {
				i = (leader + 1 + i) % len(d.nodes) // the leader is last
				d.members[i].signal(syscall.SIGTERM)
				d.members[i].wait(changeTimeout)
				d.start(i)
				d.waitHealthy("restart of " + d.nodes[i])
			}
		},
	} {
		for _, clients := range []int{500, 2000} {
			t.Run(fmt.Sprint(name, "/", clients), func(t *testing.T) { testManyClients(t, clients, fault) })
		}
	}
}

func testManyClients(t *testing.T, clients int, fault func(d *deployment, leader int)) {
	d := newDeployment(t, arbiterTable(t))
	// The proxies run in this process, where the clients would delay them.
	d.addrs, d.arbiter = d.listen, slices.Repeat([]string{d.at.endpoint}, len(d.nodes))
	d.startAll()
	tls, network := d.client.load(t), &countingNetwork{Network: transport.TCP()}
	var held []*client.Lease
	for i := range clients {
		first := i % len(d.addrs)
		c, err := client.Dial(slices.Concat(d.addrs[first:], d.addrs[:first]),
			client.WithTLS(tls), client.WithNetwork(network), client.WithLogger(nil))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close(t.Context()) }) // the context has ended, so it does not wait
		ctx, cancel := context.WithTimeout(t.Context(), changeTimeout)
		l, err := c.Acquire(ctx, fmt.Sprint("job", i))
		cancel()
		if err != nil {
			t.Fatal(err)
		}
		held = append(held, l)
	}

	leader, _ := d.waitLeader("all clients hold a lease")
	network.opened.Store(0)
	fault(d, leader)
	least := leases.DefaultTTL
	for end := time.Now().Add(leases.DefaultTTL); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		for _, l := range held {
			least = min(least, l.Deadline().Sub(clock.System().Now()))
		}
	}
	lost := slices.DeleteFunc(held, func(l *client.Lease) bool { return l.Err() == nil })
	opened := int(network.opened.Load())
	t.Logf("%d leases lost, %d new connections, least validity %v", len(lost), opened, least)
	if len(lost) > 0 {
		t.Errorf("the first lease was lost with: %v", lost[0].Err())
	}
	if opened > 3*clients {
		t.Error("want at most 3 new connections for each client")
	}
}
