package node

// Rules returns the digest with which members compare their policies.
func (p *Policy) Rules() string { return p.access.Rules() }
