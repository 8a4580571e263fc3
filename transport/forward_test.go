package transport_test

import (
	"crypto/x509"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/transport/server"
)

func TestMemberForwardsToUnreachableLeader(t *testing.T) {
	for name, block := range map[string]func(*memnet.Fabric){
		"dropped":    func(f *memnet.Fabric) { f.Cut("client", "n1") },
		"refused":    func(f *memnet.Fabric) { f.Refuse("client", "n1") },
		"wrong name": func(*memnet.Fabric) {},
	} {
		bubble.Test(t, func(t *testing.T) {
			f, ca, leader := memnet.New(1), newTestCA(t), &backend{}
			secure := withTLS(ca.load("member", func(c *x509.Certificate) { c.DNSNames = []string{"lb"} }))
			defer serveOn(t, f.Host("n1"), leader, secure)()
			defer serveOn(t, f.Host("lb"), follower("n1:7420"), secure, func(cfg *server.Config) { cfg.Cluster = leader })()
			c := dial(t, transport.DialConfig{Addrs: []string{"lb:7420"}, TLS: ca.load("client"), Network: f.Host("client")})
			defer c.Close()
			block(f)
			for _, limit := range []time.Duration{600 * time.Millisecond, time.Millisecond} {
				if _, err := c.Open(timeout(t, limit), leases.NewID(), "", nil); err != nil {
					t.Errorf("%s: Open within %v: %v", name, limit, err)
				}
			}
		})
	}
}
