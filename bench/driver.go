package main

// Driver generates load for servers in other processes.
type Driver struct{ Base }

// Load starts a load against l.Addrs.
func (d *Driver) Load(l Load, _ *None) error {
	var t target
	var err error
	switch l.Kind {
	case "ping":
		t = &pings{addr: l.Addrs[0]}
	case "stream", "coalesced":
		t, err = openStreams(l)
	default:
		t, err = openLeases(l, nil)
	}
	return d.begin(l.Workers, t, err)
}
