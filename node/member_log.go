package node

import (
	"log/slog"
	"slices"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
)

// memberLog logs each change of the leader, or of a member's reachability, once. It is not safe for concurrent use.
type memberLog struct {
	log         *slog.Logger
	leader      raft.ServerID
	unreachable []string // names, oldest first
}

// update follows each round of probes. It judges only the addresses that were probed, because the responses may have
// named further members.
func (l *memberLog) update(g *group, dir *directory.Directory, probed map[string]bool) {
	live, _ := dir.LiveNames("", leases.ID{})
	for _, name := range live {
		if i := slices.Index(l.unreachable, name); i >= 0 {
			l.unreachable = slices.Delete(l.unreachable, i, i+1)
			l.log.Info("member is reachable again", "member", name)
		}
	}

	for _, s := range g.Servers() {
		name := identity.NameOf(string(s.ID))
		e, ok := dir.Get(string(s.ID))
		if ok && probed[e.Address] && !slices.Contains(live, name) && !slices.Contains(l.unreachable, name) {
			l.unreachable = append(l.unreachable[max(0, len(l.unreachable)-MaxMembers):], name) // some never return
			l.log.Warn("member is unreachable", "member", name, "site", e.Site, "address", e.Address)
		}
	}

	_, leader := g.Raft.LeaderWithID()
	switch leader {
	case l.leader:
	case "":
		l.log.Warn("lost the Raft leader", "leader", identity.NameOf(string(l.leader)))
	default:
		l.log.Info("new Raft leader", "leader", identity.NameOf(string(leader)), "term", g.Raft.CurrentTerm())
	}

	l.leader = leader
}
