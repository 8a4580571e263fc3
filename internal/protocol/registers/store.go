// Package registers detects that a cluster's registers in the arbiter were deleted, replaced or
// rolled back, and rebuilds them. It implements section 7a of docs/design/protocol.md.
package registers

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// generation separates the versions of different recoveries, which start at epoch × generation.
const generation arbiter.Version = 1 << 32

// Config configures a Store.
type Config struct {
	Store arbiter.Store
	// Cluster returns the node's cluster ID, or zero, and whether it has ever seen a claimed root register.
	Cluster func() (id leases.ID, hadRoot bool)
	Rules   rules.Set
}

// Store is one node's view of the arbiter. Calls for a root or shard register that was lost fail with
// arbiter.ErrDamaged until Recovery rebuilds it. Any other register that is damaged appears empty, so
// that its next write repairs it. A Store is safe for concurrent use.
type Store struct {
	cfg Config

	mu     sync.Mutex          // guards the fields below
	floors map[string]position // of the root register and the shards
	root   arbiter.Register    // the newest claimed one that this process has accepted
	epoch  uint32              // of root
	damage error               // see Err
}

// position is the oldest acceptable state of a register.
type position struct {
	version arbiter.Version
	nonce   arbiter.Nonce // zero unless this process has seen the version
	// required is the first version of the next recovery, once the register was found lost. Other nodes do not learn
	// it, because this one may merely have the wrong arbiter.
	required arbiter.Version
}

// NewStore returns a Store.
func NewStore(cfg Config) *Store { return &Store{cfg: cfg, floors: map[string]position{}} }

func hasFloor(key string) bool {
	return key == authority.RootKey || strings.HasPrefix(key, authority.ShardPrefix)
}

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if !hasFloor(key) {
		return orDamaged(s.cfg.Store.Load(ctx, key))
	}

	floor := s.floor(key)
	reg, err := s.cfg.Store.Load(ctx, key)
	if err == nil {
		err = s.verify(key, floor, reg)
	}
	if errors.Is(err, arbiter.ErrDamaged) && key != authority.RootKey {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.damage = cmp.Or(s.damage, err)
	}
	return reg, err
}

// Err returns the error of the first lost shard that the node found in the current epoch, or nil.
func (s *Store) Err() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damage
}

// CompareAndSwap implements arbiter.Store. It replaces only a write that this node has seen.
func (s *Store) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if !hasFloor(key) {
		err := s.cfg.Store.CompareAndSwap(ctx, key, from, w)
		if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
			return &arbiter.ConflictError{Key: key, From: from, Found: arbiter.Register{Version: d.Version}}
		}
		return err
	}

	floor := s.floor(key)
	if from < max(floor.version, floor.required) { // such a write could succeed because the register was lost
		found, err := s.Load(ctx, key)
		if err != nil || found.Version == from+1 && found.Nonce == w.Nonce {
			return err
		}
		return &arbiter.ConflictError{Key: key, From: from, Found: found}
	}

	w.Replaces = floor.nonce
	err := s.cfg.Store.CompareAndSwap(ctx, key, from, w)
	if err == nil {
		return s.verify(key, floor, arbiter.Register{Version: from + 1, Nonce: w.Nonce, Data: w.Data})
	} else if c, ok := errors.AsType[*arbiter.ConflictError](err); ok {
		if err := s.verify(key, floor, c.Found); err != nil {
			return err
		}
	} else if u, ok := errors.AsType[*arbiter.UnknownError](err); ok && u.Found.Version > 0 &&
		s.verify(key, floor, u.Found) != nil {
		u.Found = arbiter.Register{}
	}
	return err
}

// floor returns a register's floor. It applies only to requests that start after the call.
func (s *Store) floor(key string) position {
	var least arbiter.Version
	if s.cfg.Rules.On(rules.ShardsCreated) {
		least = 1 // the arbiter was initialized with the register
	}
	if _, hadRoot := s.cfg.Cluster(); hadRoot && key == authority.RootKey {
		least = 2
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	floor := s.floors[key]
	floor.required = max(floor.required, least)
	return floor
}

// verify checks a response to a request that was sent when floor was known, and raises the floor.
func (s *Store) verify(key string, floor position, reg arbiter.Register) error {
	id, _ := s.cfg.Cluster()
	s.mu.Lock()
	defer s.mu.Unlock()
	var root authority.Root
	var foreign bool // the authority state machine reports that
	if key == authority.RootKey && reg.Version > 0 && reg.Nonce != s.root.Nonce {
		var err error
		root, err = authority.DecodeRoot(reg.Data)
		foreign = err != nil || root.Claimed() && !id.IsZero() && root.Cluster != id
	}

	lost := floor.rulesOut(reg)
	at := s.floors[key]
	switch {
	case foreign && (!lost || s.root.Version == 0):
		return nil
	case lost && reg.Version == 0:
		return missingError(key)
	case lost: // a node that has not noticed may write the same versions again
		if floor.nonce == (arbiter.Nonce{}) { // it may be another node's, from after a recovery
			floor.version = 0
		}
		at.required = max(at.required, (max(reg.Version, floor.version)/generation+1)*generation)
		s.floors[key] = at
		return &arbiter.DamagedError{Key: key, Version: reg.Version, Problem: "was rolled back or replaced"}
	case reg.Version >= at.version:
		s.floors[key] = position{reg.Version, reg.Nonce, at.required}
	}
	if root.Claimed() && reg.Version > s.root.Version {
		if root.Epoch > s.epoch {
			s.damage = nil
		}
		s.root, s.epoch = reg, root.Epoch
	}
	return nil
}

// rulesOut reports whether reg is older than p, or is another write of the same version.
func (p position) rulesOut(reg arbiter.Register) bool {
	return reg.Version < max(p.version, p.required) ||
		reg.Version == p.version && p.nonce != arbiter.Nonce{} && reg.Nonce != p.nonce
}

func missingError(key string) error { return &arbiter.DamagedError{Key: key, Problem: "is missing"} }

// Floors maps the keys of the root register and the shards to the highest versions that any node has seen confirmed.
type Floors = map[string]uint64

// Snapshot returns the floors and the last root register. That is empty until the Store has accepted a claimed one.
func (s *Store) Snapshot() Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	floors := Floors{}
	for key, at := range s.floors {
		floors[key] = uint64(at.version)
	}
	return Snapshot{Root: s.root.Data, Version: s.root.Version, Floors: floors}
}

// Raise raises the floors to those of an earlier process, or of another node in the same cluster.
func (s *Store) Raise(floors Floors) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, version := range floors {
		if at := s.floors[key]; s.cfg.Rules.On(rules.VersionFloors) && arbiter.Version(version) > at.version {
			s.floors[key] = position{version: arbiter.Version(version), required: at.required}
		}
	}
}

// orDamaged presents a damaged register as an empty one that can be replaced.
func orDamaged(reg arbiter.Register, err error) (arbiter.Register, error) {
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return arbiter.Register{Version: d.Version}, nil
	}
	return reg, err
}
