// Package setup creates the arbiter of a new cluster from Go code, such as a provisioning tool. Most
// people run coordd init or coordd arbiter init instead.
//
// Call [Init] once with the empty stores, and keep the ID that it returns in the members'
// configuration. The members open the arbiter with [replicated.New] and that ID. In tests, [Memory]
// returns an arbiter that is ready for a node.
package setup

import (
	"cmp"
	"context"
	"maps"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/state/runstore"
	"github.com/coordd/coordd/leases"
)

// Settings are fixed for the life of an arbiter. Zero values select the defaults.
type Settings struct {
	// Lease is the authority lease: how long an isolated leader keeps serving. It accounts for most
	// of the takeover time. The range is 1 s to 1 min (default 2 s).
	Lease time.Duration
	// Shards is the layout of the lease table in the arbiter (default: leases.DefaultShards shards
	// of leases.DefaultShardBytes).
	Shards leases.Shards
	// MinGracePeriod is the lowest TTL ceiling, and therefore the shortest grace period after a
	// takeover that more than half of the voters do not survive (default 30 s).
	MinGracePeriod time.Duration
}

func (s Settings) registers() map[string][]byte {
	all := registers.Initial(leases.NewID(), authority.NewParams(s.Lease, s.MinGracePeriod, s.Shards))
	maps.Copy(all, runstore.Initial())
	return all
}

// Validate returns a *leases.InvalidError, which names a field such as Settings.Lease, or nil.
func (s Settings) Validate() error {
	millis := func(field string, d, low, high time.Duration) error {
		if d != 0 && (d < low || d > high || d%time.Millisecond != 0) {
			return leases.Invalidf(field, d, "%v to %v, in whole milliseconds", low, high)
		}
		return nil
	}

	number := func(field string, n, low, high uint32) error {
		if n != 0 && (n < low || n > high) {
			return leases.Invalidf(field, n, "%d to %d", low, high)
		}
		return nil
	}
	return cmp.Or(
		millis("Settings.Lease", s.Lease, authority.MinLease, authority.MaxLease),
		millis("Settings.MinGracePeriod", s.MinGracePeriod, leases.MinTTL, leases.MaxTTL),
		number("Settings.Shards.Count", s.Shards.Count, 1, leases.MaxShards),
		number("Settings.Shards.Bytes", s.Shards.Bytes, leases.MinShardBytes, leases.MaxShardBytes))
}

// Info describes an arbiter.
type Info struct {
	ID string // for replicated.New and coordd serve --arbiter-id

	// Cluster is the ID of the cluster that uses the arbiter, or that a new cluster will get. A running
	// cluster that adopts an unclaimed arbiter keeps its own ID instead.
	Cluster leases.ID

	Claimed  bool // a cluster uses the arbiter
	Settings Settings
}

// Init makes one to three empty stores an arbiter. Their tables or containers must exist. If they already form an
// arbiter, Init only describes it, and fails if a setting that is not zero differs. After an error, it can be called
// again.
//
// Call Init once, and keep the ID in the members' configuration. A program that takes the ID from Init at every start
// would form a second cluster if the stores were wiped.
func Init(ctx context.Context, stores []replicated.Replica, s Settings, o replicated.Options) (Info, error) {
	if err := s.Validate(); err != nil {
		return Info{}, err
	}

	id, err := replicated.Init(ctx, stores, s.registers(), o)
	if err != nil {
		return Info{}, err
	}

	set := replicated.New(id, stores, nil)
	defer set.Close()
	root, err := registers.LoadRoot(ctx, set)
	if err != nil {
		return Info{}, err
	}

	p := root.Params
	found := Settings{p.Lease(), p.Shards, p.MinGrace()}
	return Info{id, root.Cluster, root.Claimed(), found}, s.Match(found)
}

// Match returns a *leases.InvalidError if a setting differs from that of an existing arbiter. Zero matches any value.
func (s Settings) Match(found Settings) error {
	return cmp.Or(
		unchanged("Settings.Lease", s.Lease, found.Lease),
		unchanged("Settings.MinGracePeriod", s.MinGracePeriod, found.MinGracePeriod),
		unchanged("Settings.Shards.Count", s.Shards.Count, found.Shards.Count),
		unchanged("Settings.Shards.Bytes", s.Shards.Bytes, found.Shards.Bytes))
}

func unchanged[T time.Duration | uint32](field string, wanted, found T) error {
	if wanted != 0 && found != 0 && wanted != found {
		return leases.Invalidf(field, wanted, "%v, because the arbiter exists and its settings cannot change", found)
	}
	return nil
}

// Memory returns a new arbiter in memory, for development and tests. It panics if the settings are invalid.
func Memory(s Settings) *arbiter.Memory {
	err := s.Validate()
	m := arbiter.NewMemory()
	if err != nil {
		panic(err)
	}
	for key, data := range s.registers() {
		w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: data}
		_ = m.CompareAndSwap(context.Background(), key, 0, w) // the register is new and valid
	}
	return m
}
