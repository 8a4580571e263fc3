// Package nodehook lets this module's tests, its drills and package coorddtest control a node and
// replace its parts.
package nodehook

import (
	"context"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/rules"
	drillv1 "github.com/coordd/coordd/internal/rpc/api/coordd/drill/v1"
	"github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
)

// Hooks holds the replacements. The zero value changes nothing.
type Hooks struct {
	Rules rules.Set
	// Build, if set, makes the node act as another release.
	Build version.Build
	// Storage, if set, replaces the data directory. Reuse it to simulate a restart.
	Storage *Storage
	// Log, if set, wraps the log that a leader proposes to.
	Log func(fsm.Log) fsm.Log
	// Now, if set, replaces the wall clock for jobs.
	Now func() time.Time
	// Raft, if set, can modify the Raft configuration.
	Raft func(*raft.Config)
	// Drills, if set, serves the requests of coordd drill, which can isolate and restart the node.
	Drills drillv1.DrillServer
}

// WrapLog applies the Log hook.
func (h Hooks) WrapLog(l fsm.Log) fsm.Log {
	if h.Log == nil {
		return l
	}
	return h.Log(l)
}

// Configure applies the Raft hook.
func (h Hooks) Configure(c *raft.Config) *raft.Config {
	if h.Raft != nil {
		h.Raft(c)
	}
	return c
}

// Storage is a node's persistent state.
type Storage struct {
	Logs      raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	Identity  IdentityStore
	// Wipe clears everything except Identity.
	Wipe func() error
}

// IdentityStore persists a node's identity.
type IdentityStore interface {
	// Load returns the saved identity, or false if there is none.
	Load() (identity.Identity, bool, error)
	// Save replaces it durably.
	Save(identity.Identity) error
}

// Set installs hooks in config, which must be a *node.Config. Package node assigns it during
// initialization, which keeps the hooks out of its public API.
var Set func(config any, h Hooks)

// Controller acts on a started node that is the only member of a cluster with an arbiter.
type Controller interface {
	// ServeAlone is like Node.WaitReady, but skips the election timeout and the polling intervals.
	ServeAlone(ctx context.Context) error
	// Break frees a lease without waiting for its holder.
	Break(ctx context.Context, lease leases.Ref) error
}

// Control returns the Controller of node, which must be a *node.Node. It is assigned like Set.
var Control func(node any) Controller
