package nodetest

import (
	"os"
	"path/filepath"
	"time"

	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

const certLifetime = 24 * time.Hour

func (c *Cluster) policyFile() string { return filepath.Join(c.certs, "policy.yaml") }

// initTLS creates a CA and the members' certificates, and writes Config.Policy.
func (c *Cluster) initTLS() {
	c.certs = c.t.TempDir()
	if _, err := pki.CreateCA(c.certs, certLifetime); err != nil {
		c.t.Fatal(err)
	}
	for _, m := range c.members {
		m.tls = c.loadTLS(pki.Member(c.certs, m.host, certLifetime, m.host))
	}
	if err := os.WriteFile(c.policyFile(), []byte(c.cfg.Policy), 0o600); err != nil {
		c.t.Fatal(err)
	}
}

// loadPolicy returns a policy for one node, or nil if the cluster has none.
func (c *Cluster) loadPolicy() *node.Policy {
	if c.certs == "" {
		return nil
	}
	policy, err := node.LoadPolicy(c.policyFile())
	if err != nil {
		c.t.Fatal(err)
	}
	return policy
}

// clientTLS issues a certificate for the subject cert:NAME. It returns nil if the cluster has no policy.
func (c *Cluster) clientTLS(name string) *transport.TLS {
	if c.certs == "" {
		return nil
	}
	return c.loadTLS(pki.Client(c.certs, name, certLifetime))
}

func (c *Cluster) loadTLS(files pki.Files, err error) (loaded *transport.TLS) {
	if err == nil {
		loaded, err = transport.LoadTLS(files.Cert, files.Key, files.CA)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	return loaded
}
