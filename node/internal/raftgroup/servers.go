package raftgroup

import (
	"fmt"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
)

// Servers returns the latest known configuration, committed or not.
func (g *Group) Servers() []raft.Server {
	f := g.Raft.GetConfiguration()
	if f.Error() != nil {
		return nil
	}
	return f.Configuration().Servers
}

// Server looks up a server in the latest known configuration.
func (g *Group) Server(id string) (raft.Server, bool) { return Find(g.Servers(), id) }

// Find returns the server with the given ID.
func Find(servers []raft.Server, id string) (raft.Server, bool) {
	i := slices.IndexFunc(servers, func(s raft.Server) bool { return string(s.ID) == id })
	if i < 0 {
		return raft.Server{}, false
	}
	return servers[i], true
}

// Voters counts the voters among servers.
func Voters(servers []raft.Server) int {
	n := 0
	for _, s := range servers {
		if s.Suffrage == raft.Voter {
			n++
		}
	}
	return n
}

// ServerByName returns the server of the named member, or a *leases.InvalidError.
func (g *Group) ServerByName(name string) (raft.Server, error) {
	servers := g.Servers()
	i := slices.IndexFunc(servers, func(s raft.Server) bool { return identity.NameOf(string(s.ID)) == name })
	if i < 0 {
		var names []string
		for _, s := range servers {
			names = append(names, identity.NameOf(string(s.ID)))
		}
		slices.Sort(names)
		return raft.Server{}, leases.Invalidf("member", fmt.Sprintf("%.40s", name), "one of %v", names)
	}
	return servers[i], nil
}

// Excludes reports whether this node is the leader and its committed configuration lacks a server.
func (g *Group) Excludes(id string) bool {
	if g.Raft.State() != raft.Leader {
		return false
	}
	c := g.Configuration()
	_, in := Find(c.Servers, id)
	return c.Committed && !in
}
