package node

import (
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/coordd/coordd/leases"
)

func TestUniqueName(t *testing.T) {
	for hostname, prefix := range map[string]string{
		"payments-6d4b-x7k2p":      "payments-6d4b-x7k2p-",
		"ip-10-0-0-4.ec2.internal": "ip-10-0-0-4-",
		strings.Repeat("a", 63):    "aaa",
		"":                         "member-",
	} {
		name := uniqueName(hostname)
		if !validName.MatchString(name) || !strings.HasPrefix(name, prefix) || name == uniqueName(hostname) {
			t.Errorf("%q: got %q, want a valid and unique name that starts with %q", hostname, name, prefix)
		}
	}
}

func TestEphemeralAddresses(t *testing.T) {
	ownIP := func() (netip.Addr, error) { return netip.ParseAddr("fd00::7") }

	type addresses struct{ listen, advertise, gossipAdvertise string }
	for given, want := range map[addresses]addresses{
		{":7420", "", ""}:         {":7420", "[fd00::7]:7420", "[fd00::7]:7946"},
		{"0.0.0.0:0", "", ""}:     {"[fd00::7]:0", "", "[fd00::7]:7946"},
		{"10.0.0.1:7420", "", ""}: {"10.0.0.1:7420", "", "10.0.0.1:7946"},
		{":7420", "a:1", ""}:      {":7420", "a:1", "a:7946"},
		{":7420", "a:1", "b:2"}:   {":7420", "a:1", "b:2"},
	} {
		c := Config{
			Ephemeral: true, Listen: given.listen, Advertise: given.advertise,
			Gossip: "0.0.0.0:7946", GossipAdvertise: given.gossipAdvertise,
		}
		err := c.setEphemeralDefaults(ownIP)
		if got := (addresses{c.Listen, c.Advertise, c.GossipAdvertise}); err != nil || got != want {
			t.Errorf("%q: got %q and %v, want %q", given, got, err, want)
		}
	}

	c := Config{Ephemeral: true, Listen: ":7420"}
	err := c.setEphemeralDefaults(func() (netip.Addr, error) { return netip.Addr{}, errors.New("it has several") })
	if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), "because it has several") {
		t.Errorf("without a single address: got %v, want the cause", err)
	}
}
