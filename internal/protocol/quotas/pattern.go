package quotas

import "strings"

// Pattern selects names in a policy. It is one exact name, or a prefix followed by "*".
type Pattern string

// Prefix returns p without its "*". Every name that matches starts with it.
func (p Pattern) Prefix() string { return strings.TrimSuffix(string(p), "*") }

// Exact reports whether p matches only one name.
func (p Pattern) Exact() bool { return !strings.HasSuffix(string(p), "*") }

// Match reports whether p selects name.
func (p Pattern) Match(name string) bool {
	if p.Exact() {
		return name == string(p)
	}
	return strings.HasPrefix(name, p.Prefix())
}

// Covers reports whether p selects every name that o does.
func (p Pattern) Covers(o Pattern) bool { return p == o || !p.Exact() && p.Match(o.Prefix()) }
