package hostaddr

import (
	"net/netip"
	"strings"
	"testing"
)

func TestOnlyRoutable(t *testing.T) {
	for _, tt := range []struct{ name, addrs, want string }{
		{"pod", "10.1.0.7 fe80::1", "10.1.0.7"},
		{"dual-stack pod", "fd00::7 10.1.0.7", "10.1.0.7"},
		{"IPv6 pod with IPv4 egress", "169.254.172.3 2001:db8::7 fe80::1", "2001:db8::7"},
		{"Fargate task", "169.254.172.2 172.31.4.9", "172.31.4.9"},
		{"Docker host", "10.0.0.4 172.17.0.1 fd00::7", "this host has several addresses: [10.0.0.4 172.17.0.1]"},
		{"no network", "127.0.0.1 fe80::1", "this host has only loopback and link-local addresses"},
	} {
		var addrs []netip.Addr
		for text := range strings.FieldsSeq(tt.addrs) {
			addrs = append(addrs, netip.MustParseAddr(text))
		}

		addr, err := onlyRoutable(addrs)
		got := addr.String()
		if err != nil {
			got = err.Error()
		}
		if got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.name, got, tt.want)
		}
	}
}
