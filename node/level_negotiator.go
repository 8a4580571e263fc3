package node

import (
	"sync/atomic"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/directory"
)

// levelNegotiator raises the cluster's feature level in two steps, like a two-phase commit. A member
// accepts a level when all members support it, and from then on refuses to start with a release that
// does not. The level is used when all members have accepted it. So a member cannot be downgraded
// between announcing its support and the first use.
type levelNegotiator struct {
	*env
	dir    *directory.Directory
	local  *localMember
	driver *authorityDriver

	agreed atomic.Uint32 // the highest level that all members were seen to accept
}

// step advances the negotiation from the latest probes. The caller must hold membership.changing, so
// that a leader does not accept a level while it adds a member that lacks it.
func (ln *levelNegotiator) step(g *group) {
	self := ln.local.identity()
	supported := ln.build.MaxLevel
	accepted := self.AcceptedLevel
	level := self.Level
	ids := ln.memberIDs(g)
	for _, id := range ids {
		e, alive := ln.dir.Alive(id)
		switch {
		case id == self.ServerID():
		case !alive: // it may return with any release
			supported = 0
			accepted = 0
		default:
			supported, accepted, level = min(supported, e.MaxLevel), min(accepted, e.AcceptedLevel), max(level, e.Level)
		}
	}
	if ids[self.Name] != self.ServerID() || !ln.local.inConfiguration(g) { // the list may be incomplete
		supported = 0
		accepted = 0
	}

	ln.agreed.Store(max(ln.agreed.Load(), accepted))
	// Members without a disk forget what they accepted, so the root register must have the level first.
	if root, _ := ln.driver.root(); ln.driver.inUse() {
		level = max(level, root.Level)
	} else {
		level = max(level, accepted)
	}
	if level > ln.build.MaxLevel || level == self.Level && supported <= self.AcceptedLevel {
		return // the prober stops a member that lacks the level
	}

	err := ln.local.updateIdentity(func(self *identity.Identity) { self.RaiseLevels(supported, level) })
	if err != nil {
		ln.log.Warn("failed to save the feature level", "err", err)
	} else if level > self.Level {
		ln.log.Info("using a higher feature level; releases without it can no longer run", "feature_level", level)
	}
}

// memberIDs returns the server IDs of all members by name. Those of previous Raft groups count until
// they are removed, because they may still serve in fallback mode.
func (ln *levelNegotiator) memberIDs(g *group) map[string]string {
	ids := map[string]string{}
	root, _ := ln.driver.root()
	for _, m := range root.Members {
		ids[m.Name] = m.ServerID
	}
	for _, s := range g.Servers() {
		ids[identity.NameOf(string(s.ID))] = string(s.ID)
	}
	return ids
}

// proposed returns the level that the root register should have at least.
func (ln *levelNegotiator) proposed() uint32 {
	return max(ln.agreed.Load(), ln.local.identity().Level, ln.build.MinLevel)
}
