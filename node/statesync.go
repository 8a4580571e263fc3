package node

import (
	"slices"
	"strings"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Checkpoints returns this node's checkpoint backend. It is valid until the node is closed.
func (n *Node) Checkpoints() checkpoints.Backend {
	return n.syncer.Checkpoints()
}

// Topics returns this node's topic backend. It is valid until the node is closed.
func (n *Node) Topics() topics.Backend { return n.syncer.Topics() }

// Unsynced returns the names of the members that this node must still exchange checkpoints and
// messages with before it is synced.
func (n *Node) Unsynced() []string { return n.syncer.Unsynced() }

// CheckpointStatus returns the state of this node's checkpoint store.
func (n *Node) CheckpointStatus() checkpoints.Status { return n.syncer.Status().Checkpoints }

func (n *Node) newSyncer() *statesync.Syncer {
	c := &n.cfg
	cfg := statesync.Config{
		Name: c.Name, Site: c.Site, ElectionTimeout: c.ElectionTimeout, TLS: c.TLS, Network: c.Network,
		CheckpointLimits: c.Checkpoints, TopicLimits: c.Topics, JournalLimits: journalLimits(c.Journal),
		MaxTopics: c.MaxTopics, MaxTopicBytes: c.MaxTopicBytes,
		Membership: membership{n}, Tokens: &n.tokens, Journal: &n.journal,
		Fail: n.fail, Clock: n.clock, Log: n.log,
	}
	if c.Gossip != "" {
		cfg.Gossip = c.gossip
	}
	return statesync.New(n.ctx, cfg)
}

// membership implements statesync.Membership.
type membership struct{ *Node }

func (n membership) Identity() identity.Identity { return n.identity() }
func (n membership) AddressOf(id string) string  { return n.addressOf(id) }
func (n membership) Hint(m identity.Member)      { n.addresses.hint(m) }
func (n membership) GossipSeeds() []string       { return n.addresses.gossipAddresses() }

// Arbiter returns the raw store, because registers.Store presents a damaged register as empty. The
// prefix includes the cluster ID, because a new cluster with the same name starts its tokens over.
func (n membership) Arbiter() (arbiter.Store, string) {
	if !n.usesArbiter() && (n.cfg.Arbiter == nil || !n.identity().HasArbiter) {
		return nil, ""
	}
	cluster := n.identity().Cluster
	if root, known := n.authorityRoot(); known {
		cluster = root.Cluster
	}
	return n.cfg.Arbiter, n.cfg.ArbiterName + "/checkpoints/" + cluster.String() + "/"
}

// Members returns the committed Raft configuration plus any other members in the root register.
// Those are from a previous group and may still hold data. In fallback mode the root register's
// entry for a name is the newer one.
func (n membership) Members() []peers.Member {
	by := map[string]peers.Member{}
	if g := n.raftGroup(); g != nil {
		servers := g.Committed()
		if g.Raft.CommitIndex() == 0 { // no leader since the restart: the last change may be committed
			servers = slices.Concat(servers, g.Servers())
		}
		for _, s := range servers {
			m := n.asPeer(string(s.ID), "")
			by[m.Name] = m
		}
	}
	if root, known := n.authorityRoot(); known {
		for _, m := range root.Members {
			if _, in := by[m.Name]; !in || root.Mode == authority.Fallback {
				by[m.Name] = n.asPeer(m.ServerID, m.Site)
			}
		}
	} else if n.identity().HasArbiter { // omitting the root's members would look like their removal
		for _, m := range n.syncer.RestoredMembers() {
			if _, in := by[m.Name]; !in {
				by[m.Name] = n.asPeer(m.ID, m.Site)
			}
		}
	}
	all := make([]peers.Member, 0, len(by))
	for _, m := range by {
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b peers.Member) int { return strings.Compare(a.Name, b.Name) })
	return all
}

// asPeer describes a member for the replicas. An unknown site counts as a site of its own.
func (n *Node) asPeer(id, site string) peers.Member {
	m := peers.Member{ID: id, Name: identity.NameOf(id), Site: site}
	switch e, known := n.addresses.get(id); {
	case id == n.identity().ServerID():
		m.Site = n.cfg.Site
	case known && e.siteKnown:
		m.Site = e.site
	case site == "":
		m.Site = statesync.UnknownSite + m.Name
	}
	return m
}
