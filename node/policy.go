package node

import (
	"crypto/x509"

	"github.com/coordd/coordd/internal/rpc/auth"
)

// Policy says which clients a node accepts, and which names and verbs each may use. It is safe for
// concurrent use. The [security guide] describes its file.
//
// [security guide]: https://github.com/coordd/coordd/blob/main/docs/guides/security.md
type Policy struct {
	access *auth.Policy
}

// LoadPolicy reads a policy file, for [Config.Policy]. It does not contact the token issuers that the
// file lists; the node does that once it has started. Load a separate Policy for each node.
func LoadPolicy(file string) (*Policy, error) {
	access, err := auth.LoadPolicy(file)
	if err != nil {
		return nil, err
	}

	return &Policy{access: access}, nil
}

// Reload reads the file again, and applies it to the running node. A node never reloads by itself.
//
// Reload returns an error and keeps the previous policy if the file is invalid, or if it revokes one
// of own. Pass the node's own certificate there, so that a mistake cannot lock the members out.
func (p *Policy) Reload(own ...*x509.Certificate) error { return p.access.Reload(own...) }

// Changed reports whether the file differs from what was last read. Call it every few seconds to
// decide when to call [Policy.Reload]. It reports a change only once two calls in a row have seen the
// same content, because a half-written file can be a valid policy. A pipe or a missing file never
// counts as changed.
func (p *Policy) Changed() bool { return p.access.Changed() }

// policy returns the implementation of c.Policy, or nil if that is not set.
func (c *Config) policy() *auth.Policy {
	if c.Policy == nil {
		return nil
	}

	return c.Policy.access
}
