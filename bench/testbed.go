package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// testbed is a set of servers that several rows share.
type testbed struct {
	servers []*process
	addrs   []string // addresses for the driver
	members bool     // the servers elect a leader and implement IsLeader
}

var testbeds = map[string]func(context.Context, *fleet) (*testbed, error){
	"echo":        echoTestbed,
	"replication": replicationTestbed,
	"stream":      streamTestbed,
	"raft":        raftTestbed,
	"memory":      func(ctx context.Context, f *fleet) (*testbed, error) { return clusterTestbed(ctx, f, false) },
	"disk":        func(ctx context.Context, f *fleet) (*testbed, error) { return clusterTestbed(ctx, f, true) },
}

const members = 3

// testbed returns the named testbed, starting it on first use.
func (f *fleet) testbed(ctx context.Context, name string) (*testbed, error) {
	if r := f.testbeds[name]; r != nil {
		return r, nil
	}
	r, err := testbeds[name](ctx, f)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	f.testbeds[name] = r
	return r, nil
}

func echoTestbed(ctx context.Context, f *fleet) (*testbed, error) {
	p, addr, err := f.start(ctx, "echo", None{})
	return &testbed{servers: []*process{p}, addrs: []string{addr}}, err
}

func streamTestbed(ctx context.Context, f *fleet) (*testbed, error) {
	p, addr, err := f.start(ctx, "stream", None{})
	return &testbed{servers: []*process{p}, addrs: []string{addr}}, err
}

func replicationTestbed(ctx context.Context, f *fleet) (*testbed, error) {
	r := &testbed{}
	var followers []string
	for range members - 1 {
		p, addr, err := f.start(ctx, "echo", None{})
		if err != nil {
			return nil, err
		}
		r.servers, followers = append(r.servers, p), append(followers, addr)
	}
	p, addr, err := f.start(ctx, "leader", followers)
	r.servers, r.addrs = append(r.servers, p), []string{addr}
	return r, err
}

func raftTestbed(ctx context.Context, f *fleet) (*testbed, error) {
	r := &testbed{members: true}
	for range members {
		p, addr, err := f.start(ctx, "raft", None{})
		if err != nil {
			return nil, err
		}
		r.servers, r.addrs = append(r.servers, p), append(r.addrs, addr)
	}
	return r, r.servers[0].call(ctx, "Bootstrap", r.addrs, nil)
}

func clusterTestbed(ctx context.Context, f *fleet, disk bool) (*testbed, error) {
	r := &testbed{members: true}
	for i := range members {
		c := MemberConfig{Name: fmt.Sprintf("n%d", i+1)}
		if i > 0 {
			c.Join = r.addrs[0]
		}
		if disk {
			c.Data = filepath.Join(f.dir, c.Name)
			if err := os.MkdirAll(c.Data, 0o700); err != nil {
				return nil, err
			}
		}
		p, addr, err := f.start(ctx, "member", c)
		if err != nil {
			return nil, err
		}
		r.servers, r.addrs = append(r.servers, p), append(r.addrs, addr)
	}
	return r, nil
}

// leader waits until the testbed has a leader and all members are voters.
func (r *testbed) leader(ctx context.Context) (*process, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, harness.StartTimeout, fmt.Errorf("no leader with %d followers after %v", members-1, harness.StartTimeout))
	defer cancel()
	for {
		for _, p := range r.servers {
			var leads bool
			if err := p.call(ctx, "IsLeader", members, &leads); err != nil {
				return nil, err
			}
			if leads {
				return p, nil
			}
		}
		if err := harness.Pause(ctx, 20*time.Millisecond); err != nil {
			return nil, err
		}
	}
}

// driverFor returns the process that generates the load. For embedded rows, that is the leader.
func (f *fleet) driverFor(ctx context.Context, r *testbed, embedded bool) (*process, error) {
	if r.members {
		leader, err := r.leader(ctx)
		if err != nil || embedded {
			return leader, err
		}
	}
	if f.driver == nil {
		p, err := launch("driver", f.stderr)
		if err != nil {
			return nil, err
		}
		f.all, f.driver = append(f.all, p), p
	}
	return f.driver, nil
}
