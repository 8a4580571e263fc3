package node

import (
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/hostaddr"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/leases"
)

// ephemeralMaxDelegatedTTL shortens the time for which a crashed delegate blocks its domains. Replicas crash with
// their application, and the clients in their processes need little time to follow a handover.
const ephemeralMaxDelegatedTTL = 5 * time.Second

func (c *Config) defaultMaxDelegatedTTL() time.Duration {
	if c.Ephemeral {
		return ephemeralMaxDelegatedTTL
	}

	return leases.DefaultTTL
}

// setEphemeralDefaults fills in the settings that differ between replicas with the same configuration.
// ownIP is hostaddr.Own outside tests.
func (c *Config) setEphemeralDefaults(ownIP func() (netip.Addr, error)) error {
	if !c.Ephemeral {
		return nil
	}

	if c.Name == "" {
		hostname, _ := os.Hostname() // the name is unique without it
		c.Name = uniqueName(hostname)
	}

	if port, wildcard := wildcardPort(c.Listen); wildcard && c.Advertise == "" {
		ip, err := ownIP()
		if err != nil {
			return leases.Invalidf("Config.Advertise", "",
				"the host:port at which other members can reach this one, because %v", err)
		}

		address := net.JoinHostPort(ip.String(), port)
		if port == "0" {
			c.Listen = address // Start advertises the port that it gets
		} else {
			c.Advertise = address
		}
	}

	if port, wildcard := wildcardPort(c.Gossip); wildcard && c.GossipAdvertise == "" {
		host, _, _ := net.SplitHostPort(cmp.Or(c.Advertise, c.Listen)) // Validate reports a malformed one
		c.GossipAdvertise = net.JoinHostPort(host, port)
	}

	return nil
}

// wildcardPort returns the port of a listen address, and whether its host is a wildcard.
func wildcardPort(address string) (port string, wildcard bool) {
	host, port, err := net.SplitHostPort(address)
	return port, err == nil && hostaddr.Wildcard(host)
}

// namePrefix matches the start of a host name that is valid in a member's name, and leaves room for the suffix.
var namePrefix = regexp.MustCompile(`^\w[\w-]{0,53}`)

// uniqueName adds 40 random bits to a host name, because a restarted container keeps its host name.
func uniqueName(hostname string) string {
	prefix := cmp.Or(namePrefix.FindString(hostname), "member")
	return prefix + "-" + strings.ToLower(rand.Text()[:8])
}

// certifiedHost returns the host that the member's own certificate must name, also after a reload.
func (c *Config) certifiedHost(advertised string) string {
	if c.Ephemeral && mux.IsEphemeral(c.TLS.Status().Leaf) {
		return mux.EphemeralHost
	}
	return advertised
}

// checkPeerCertificate decides whether a verified certificate may be at the other end of a connection.
// Among fixed members, one that is valid at any address could speak for all of them.
func (c *Config) checkPeerCertificate(cert *x509.Certificate) error {
	if !c.Ephemeral && mux.IsEphemeral(cert) {
		return errors.New("the certificate is for ephemeral members, but this cluster's members are fixed")
	}
	return c.policy().CheckRevoked(cert)
}
