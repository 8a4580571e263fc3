package nodetest

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func TestOneBalancerIsEnough(t *testing.T) {
	explore(t, scenario{cost: 3, run: func(c *Cluster) {
		addrs := c.balancer("", "job", "reader")
		job := c.StartJob("job", ClientConfig{Addrs: addrs})
		for name, call := range map[string]func(context.Context, *transport.Conn) error{
			"Get": func(ctx context.Context, conn *transport.Conn) error {
				_, err := conn.Get(ctx, "job")
				return err
			},
			"Watch": func(ctx context.Context, conn *transport.Conn) error {
				if err := conn.Watch(ctx, "", leases.Position{}, func(leases.Batch) error { return io.EOF }); err != io.EOF {
					return err
				}
				return nil
			},
			"Status": func(ctx context.Context, conn *transport.Conn) error {
				r, err := conn.Status(ctx, "")
				if err == nil && !r.GetCluster().GetServing() {
					return errors.New("got a follower's view")
				}
				return err
			},
		} {
			for range c.Size() { // each connection reaches the next node
				conn, _ := transport.Dial(transport.DialConfig{Addrs: addrs, Network: c.Net.Host("reader")})
				ctx, cancel := context.WithTimeout(c.t.Context(), time.Second)
				if err := call(ctx, conn); err != nil {
					c.Violationf("%s: %w", name, err)
				}
				cancel()
				conn.Close()
			}
		}
		for i := range c.Size() {
			c.Stop(i)
			time.Sleep(leases.DefaultTTL)
			c.Restart(i)
			c.WaitVoters()
		}
		c.CheckJobs(job)
	}})
}

// balancer starts a round-robin TCP load balancer without health checks and returns its address.
// The given client hosts cannot reach the nodes in any other way.
func (c *Cluster) balancer(site string, clients ...string) []string {
	c.place("lb", site)
	host := c.Net.Host("lb")
	for _, name := range clients {
		c.Net.Host(name)
	}
	for i := range c.Size() {
		c.Net.Partition(clients, []string{c.Host(i)})
	}
	l, err := host.Listen(c.t.Context(), "lb:7420")
	if err != nil {
		c.t.Fatal(err)
	}
	ctx := c.t.Context()
	context.AfterFunc(ctx, func() { l.Close() })
	proxy := func(front net.Conn, addr string) {
		defer front.Close()
		dial, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		back, err := host.Dial(dial, addr)
		if err != nil {
			return
		}
		defer context.AfterFunc(ctx, func() { front.Close(); back.Close() })()
		go func() { io.Copy(back, front); back.Close() }()
		io.Copy(front, back)
	}
	go func() {
		for i := 0; ; i++ {
			front, err := l.Accept()
			if err != nil {
				return
			}
			go proxy(front, c.Addr(i%c.Size()))
		}
	}()
	return []string{"lb:7420"}
}
