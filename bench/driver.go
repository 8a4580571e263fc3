package main

import (
	"github.com/coordd/coordd/bench/internal/harness"
)

// Load describes a closed-loop workload. Each worker is a goroutine that runs one step at a time.
type Load struct {
	Kind    string   // selects the target; see each role's Load method
	Addrs   []string // server addresses
	Workers int
	Conns   int // maximum number of connections, streams or clients that the workers share
	Leases  int // leases that each worker renews, or that the client holds in the background
}

// Driver generates load for servers in other processes.
type Driver struct{ Base }

// Load starts a load against l.Addrs.
func (d *Driver) Load(l Load, _ *None) error {
	var t harness.Target
	var err error
	switch l.Kind {
	case "ping":
		t = &pings{addr: l.Addrs[0]}
	case "stream", "coalesced":
		t, err = harness.OpenStreams(l.Addrs[0], min(l.Conns, l.Workers), l.Kind == "coalesced")
	default:
		t, err = openLeases(l, nil)
	}
	return d.begin(l.Workers, t, err)
}
