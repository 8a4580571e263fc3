package node

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/tokens"
)

// localMember is this node's identity, storage and Raft group.
type localMember struct {
	*env
	dir *directory.Directory

	identities nodehook.IdentityStore
	dirLock    io.Closer      // nil without a data directory
	firstStart bool           // started without a saved identity, so it may bootstrap
	savedPeers []string       // member addresses loaded at startup
	groupLoops []func(*group) // of other parts, which run for each group
	raftEnded  chan struct{}  // closed when the Raft listener stops
	saveMu     sync.Mutex     // serializes updateIdentity

	mu      sync.Mutex // guards the fields below
	self    identity.Identity
	group   *group // nil until the node belongs to a cluster
	leaving *group // the previous group, until its shutdown completes
}

// loadIdentity loads the node's identity or creates a new one.
func (lm *localMember) loadIdentity() error {
	if err := lm.openDataDir(); err != nil {
		return err
	}

	self, known, err := lm.identities.Load()
	if err != nil {
		return err
	}
	if !known {
		self = identity.New(lm.cfg.Name)
	}
	if err := self.CheckName(lm.cfg.Name); err != nil {
		return err
	}
	if err := self.CheckLevels(lm.build); err != nil {
		return err
	}
	if !self.Cluster.IsZero() && self.ProofKey.IsZero() {
		return &identity.UnusableError{Dir: lm.cfg.DataDir, Cause: errors.New("its identity has no proof key")}
	}
	if err := checkFiles(lm.cfg.DataDir, &self); err != nil {
		return err
	}

	self.StartCount++
	if known {
		if err := lm.identities.Save(self); err != nil {
			return err
		}
	}

	lm.mu.Lock()
	lm.self = self
	lm.firstStart = !known
	lm.mu.Unlock()
	lm.dir.SetSelf(self.ServerID())
	for _, m := range self.Members {
		lm.dir.Hint(m)
		lm.savedPeers = append(lm.savedPeers, m.Address)
	}
	return nil
}

func (lm *localMember) openDataDir() error {
	switch {
	case lm.cfg.hooks.Storage != nil:
		lm.identities = lm.cfg.hooks.Storage.Identity
	case lm.cfg.InMemory:
		lm.identities = identity.NewMemory()
	default:
		dataDir, err := identity.Open(lm.cfg.DataDir, lm.cfg.Name)
		if err != nil {
			return err
		}
		lm.identities = dataDir
		lm.dirLock = dataDir
	}
	return nil
}

// leadingGroup returns the Raft group if this node leads it, and otherwise nil.
func (lm *localMember) leadingGroup() *group {
	if g := lm.raftGroup(); g != nil && g.Raft.State() == raft.Leader {
		return g
	}
	return nil
}

// lastGroup returns the Raft group, or one that has not finished its shutdown, or nil.
func (lm *localMember) lastGroup() *group {
	lm.mu.Lock()
	defer lm.mu.Unlock()
	return cmp.Or(lm.group, lm.leaving)
}

// closeDataDir unlocks the data directory. After a clean stop, it first records the versions of the files.
func (lm *localMember) closeDataDir(ctx context.Context, clean bool) (err error) {
	// after a stall, keep the lock until the process exits
	if lm.dirLock == nil || errors.Is(lm.fatalErr(), ErrDiskStalled) {
		return nil
	}
	if clean {
		err = lm.recordFiles(ctx)
	}
	return errors.Join(err, lm.dirLock.Close())
}

func (lm *localMember) identity() identity.Identity {
	lm.mu.Lock()
	defer lm.mu.Unlock()
	return lm.self
}

// level returns the feature level that decides which protocols and formats this node may use. It is on
// disk, and every member can read what it allows. Other members may be ahead by a few seconds.
func (lm *localMember) level() uint32 { return max(lm.identity().Level, lm.build.MinLevel) }

// identityAndGroup returns a consistent pair of identity and Raft group.
func (lm *localMember) identityAndGroup() (identity.Identity, *group) {
	lm.mu.Lock()
	defer lm.mu.Unlock()
	return lm.self, lm.group
}

// updateIdentity persists a change to the identity before making it visible.
func (lm *localMember) updateIdentity(change func(*identity.Identity)) error {
	lm.saveMu.Lock()
	defer lm.saveMu.Unlock()
	self := lm.identity()
	change(&self)
	if err := lm.identities.Save(self); err != nil {
		return err
	}
	lm.mu.Lock()
	defer lm.mu.Unlock()
	lm.self = self
	return nil
}

// raftGroup returns the Raft group, or nil if the node has none.
func (lm *localMember) raftGroup() *group {
	lm.mu.Lock()
	defer lm.mu.Unlock()
	return lm.group
}

// fail stops the node permanently. Any goroutine may call it, including Raft's. It never blocks.
func (lm *localMember) fail(err error) {
	// recordFatal cancels the context first, so startGroup either sees that or has set the group.
	if !lm.recordFatal(err) {
		return
	}
	if g := lm.raftGroup(); g != nil {
		g.Abort()
	}
}

// inConfiguration reports whether this node has joined and is in the latest configuration. A join
// counts once it is committed, because the next leader may discard it until then.
func (lm *localMember) inConfiguration(g *group) bool {
	id := lm.identity().ServerID()
	if _, in := raftgroup.Find(g.Committed(), id); in {
		g.joined.Store(true)
	}
	_, in := g.Server(id)
	return in && g.joined.Load()
}

// joined reports whether the node is a member, or has ever been one.
func (lm *localMember) joined() bool {
	g := lm.raftGroup()
	return g != nil && (lm.inConfiguration(g) || g.joined.Load())
}

// mayBootstrap reports whether the node may create a cluster. self must be the identity whose
// cluster ID goes into the same message: a node that reports neither lets another bootstrap too.
func (lm *localMember) mayBootstrap(self identity.Identity) bool {
	return lm.cfg.Bootstrap && lm.firstStart && self.Cluster.IsZero()
}

// addressOf returns a server's address, or "" if it is unknown.
func (lm *localMember) addressOf(id string) string {
	if id != "" && id == lm.identity().ServerID() {
		return lm.cfg.Advertise
	}
	e, _ := lm.dir.Get(id)
	return e.Address
}

func (lm *localMember) newestToken() (newest tokens.Token) {
	lm.fsm.View(func(t *table.Table) { newest = t.Newest() })
	return newest
}

// adopted returns the shard layout in the log, or false if the cluster has not adopted an arbiter.
func (lm *localMember) adopted() (s leases.Shards, ok bool) {
	lm.fsm.View(func(t *table.Table) { s = t.Shards() })
	return s, s != leases.Shards{}
}

// missingArbiterError explains why a member that was started without an arbiter has no run records.
func (lm *localMember) missingArbiterError() error {
	if _, adopted := lm.adopted(); adopted || lm.identity().HasArbiter { // another member can serve the call
		return errs.Errorf(leases.ErrUnavailable,
			"%s has no arbiter, but its cluster does; start it with the others' --arbiter flags", lm.cfg.Name)
	}
	return errs.Errorf(leases.ErrInvalid,
		"running once per key needs an arbiter to store its records, and this cluster has none; "+
			"restart the members with --arbiter, then run coordd arbiter adopt")
}

func (lm *localMember) longestTTL() (ttl time.Duration) {
	lm.fsm.View(func(t *table.Table) { ttl = t.MaxTTL() })
	return ttl
}

func (lm *localMember) asMember() authority.Member {
	self := lm.identity()
	return authority.Member{Name: self.Name, ServerID: self.ServerID(), Address: lm.cfg.Advertise, Site: lm.cfg.Site}
}
