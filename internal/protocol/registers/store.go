// Package registers detects that a cluster's registers in the arbiter were deleted, replaced or
// rolled back, and rebuilds them. It implements section 7a of docs/design/protocol.md.
package registers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/floors"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// generation separates the versions of different recoveries, which start at epoch × generation.
const generation arbiter.Version = 1 << 32

// Config configures a Store.
type Config struct {
	Store arbiter.Store
	Name  string // of the cluster
	// Cluster returns the node's cluster ID, or zero, and whether it has ever seen a root register.
	Cluster func() (id leases.ID, hadRoot bool)
	// Timeout returns the time limit for each additional request that a call needs.
	Timeout func() time.Duration
	Rules   rules.Set
	// Floors has the versions that earlier processes and other nodes have seen. It may be nil.
	Floors *floors.Table
	// MaxLevel is the highest feature level that the node supports.
	MaxLevel uint32
}

// Store is one node's view of the arbiter. Calls for a root or shard register that was lost fail with
// arbiter.ErrDamaged until Recovery rebuilds it. Any other register that is damaged appears empty, so
// that its next write repairs it. A Store is safe for concurrent use.
type Store struct {
	cfg         Config
	ctx         context.Context // for additional requests
	rootKey     string
	shardsExist atomic.Bool // all shards are known to have been created

	mu     sync.Mutex          // guards the fields below
	seen   map[string]position // the oldest acceptable state of each register
	root   authority.Root      // the newest that was backed up or did not need it
	rootAt position            // of root
	damage error               // see Err
}

// position identifies a state of a register. The nonce is zero if it is unknown.
type position struct {
	version arbiter.Version
	nonce   arbiter.Nonce
}

// NewStore returns a Store that works until ctx ends.
func NewStore(ctx context.Context, cfg Config) *Store {
	return &Store{cfg: cfg, ctx: ctx, rootKey: authority.RootKey(cfg.Name), seen: map[string]position{}}
}

func (s *Store) tracks(key string) bool {
	return key == s.rootKey || strings.Contains(strings.TrimPrefix(key, s.cfg.Name), "/shard/")
}

// Load implements arbiter.Store.
func (s *Store) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if !s.tracks(key) {
		return orDamaged(s.cfg.Store.Load(ctx, key))
	}
	floor := s.floor(key)
	reg, err := s.cfg.Store.Load(ctx, key)
	if err == nil {
		err = s.verify(key, floor, reg)
	}
	if errors.Is(err, errOutdated) {
		floor = s.floor(key)
		if reg, err = s.load(key); err == nil {
			err = s.verify(key, floor, reg)
		}
	}
	if errors.Is(err, arbiter.ErrDamaged) && key != s.rootKey {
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
	if !s.tracks(key) {
		err := s.cfg.Store.CompareAndSwap(ctx, key, from, w)
		if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
			return &arbiter.ConflictError{Key: key, From: from, Found: arbiter.Register{Version: d.Version}}
		}
		return err
	}
	floor := s.floor(key)
	if from == 0 || from < floor.version { // such a write could succeed because the register was lost
		found, err := s.Load(ctx, key)
		if err != nil || found.Version == from+1 && found.Nonce == w.Nonce {
			return err
		} else if found.Version != from {
			return &arbiter.ConflictError{Key: key, From: from, Found: found}
		}
		// With distant stores, the check takes most of the caller's time, and would do so again in each retry.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(s.ctx, s.cfg.Timeout())
		defer cancel()
	}
	w.Replaces = floor.nonce
	err := s.cfg.Store.CompareAndSwap(ctx, key, from, w)
	if err == nil {
		if err := s.verify(key, floor, arbiter.Register{Version: from + 1, Nonce: w.Nonce, Data: w.Data}); err != nil {
			return &arbiter.UnknownError{Key: key, Err: errs.Errorf(nil, "%v", err)} // must not match ErrUnreachable
		}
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

// errOutdated means that another register proves a later version. A second read tells whether the
// response was merely slow.
var errOutdated = fmt.Errorf("%w: the register changed during the request", arbiter.ErrUnreachable)

// verify checks a response to a request that was sent when floor was known.
func (s *Store) verify(key string, floor position, reg arbiter.Register) (err error) {
	switch {
	case reg.Version < floor.version && key == s.rootKey && s.isOnlyForeign(reg):
		return nil // the authority state machine reports that
	case reg.Version < floor.version, reg.Version == floor.version && floor.nonce != arbiter.Nonce{} &&
		reg.Nonce != floor.nonce:
		if floor.nonce != (arbiter.Nonce{}) { // a write that this node saw, possibly after a recovery
			s.requireRecovery(key, floor.version)
		}
		return s.lost(key, reg)
	case reg.Version == 0:
		if existed, err := s.existed(key); err != nil || !existed {
			return err
		}
		s.advance(key, position{version: 1})
		return errOutdated
	case key == s.rootKey:
		if own, err := s.verifyRoot(reg); err != nil || !own {
			return err
		}
	}
	s.advance(key, position{reg.Version, reg.Nonce})
	s.shared().Raise(key, reg.Version)
	return nil
}

// isOnlyForeign reports whether a root register is another cluster's, and the node has read none of its own.
func (s *Store) isOnlyForeign(reg arbiter.Register) bool {
	id, _ := s.cfg.Cluster()
	root, err := authority.DecodeRoot(reg.Data)
	_, at := s.lastRoot()
	return at.version == 0 && err == nil && !id.IsZero() && root.Cluster != id
}

// lost returns the error for a lost register. From then on only a recovered one is accepted, because
// a node that did not notice may write the same versions again.
func (s *Store) lost(key string, found arbiter.Register) error {
	s.requireRecovery(key, found.Version)
	floor := s.floor(key) // a recovered root may have overtaken this response
	root, at := s.lastRoot()
	if key == s.rootKey && 0 < at.version && at.version < floor.version {
		// Leave evidence for nodes that restart, even if the whole table was lost or restored.
		root.Revision = at.version
		_, _ = s.backUp(root) // the next poll retries
	}
	recovery := s.shared().Get(key) / generation
	missedRecovery := key == s.rootKey && at.version > 0 && at.version/generation < recovery
	if found.Version == 0 && !missedRecovery {
		return deletedError(key)
	}
	problem := "was rolled back or replaced"
	if found.Version/generation < recovery {
		problem = "is older than the last recovery, which may have moved the cluster to another table"
	}
	return &arbiter.DamagedError{Key: key, Version: found.Version, Problem: problem}
}

// requireRecovery rejects all versions of a register up to the end of v's generation.
func (s *Store) requireRecovery(key string, v arbiter.Version) {
	s.advance(key, position{version: (v/generation + 1) * generation})
}

// existed looks for evidence that a missing register was written (S84, S85).
func (s *Store) existed(key string) (bool, error) {
	if key == s.rootKey {
		if _, hadRoot := s.cfg.Cluster(); hadRoot {
			return true, nil
		}
		return s.exists(backupKey(s.cfg.Name))
	}
	if s.shardsExist.Load() {
		return true, nil
	}
	root, _ := s.lastRoot()
	created, err := s.exists(shardsKey(s.cfg.Name, root.Cluster))
	s.shardsExist.CompareAndSwap(false, created)
	return created, err
}

func (s *Store) exists(key string) (bool, error) {
	reg, err := s.load(key)
	if errors.Is(err, arbiter.ErrDamaged) {
		return true, nil
	}
	return reg.Version > 0, err
}

// verifyRoot ensures that the backup covers a root register before the node acts on it. It returns
// false for an invalid or foreign one, which the authority state machine rejects.
func (s *Store) verifyRoot(reg arbiter.Register) (own bool, _ error) {
	last, at := s.lastRoot()
	if at == (position{reg.Version, reg.Nonce}) {
		return true, nil
	}
	root, err := authority.DecodeRoot(reg.Data)
	if id, _ := s.cfg.Cluster(); err != nil || !id.IsZero() && id != root.Cluster {
		return false, nil
	}
	if root.Level > s.cfg.MaxLevel { // a backup would lose the fields that this release does not know
		return false, nil
	}
	if root.Cluster != last.Cluster || root.Revision > last.Revision {
		switch saved, err := s.backUp(root); {
		case err != nil:
			return false, err
		case saved > reg.Version:
			s.advance(s.rootKey, position{version: saved})
			return false, errOutdated
		case saved > root.Revision:
			return false, s.lost(s.rootKey, reg)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if root.Epoch > s.root.Epoch {
		s.damage = nil
	}
	if reg.Version > s.rootAt.version {
		s.root, s.rootAt = root, position{reg.Version, reg.Nonce}
	}
	return true, nil
}

// backUp brings the backup up to at least root's revision, and returns its revision. It replaces a
// damaged backup.
func (s *Store) backUp(root authority.Root) (arbiter.Version, error) {
	key := backupKey(s.cfg.Name)
	for s.cfg.Rules.On(rules.RootBackup) {
		reg, err := orDamaged(s.load(key))
		if err != nil {
			return 0, err
		}
		switch saved, err := authority.DecodeRoot(reg.Data); {
		case err != nil:
		case saved.Cluster != root.Cluster:
			return 0, &arbiter.DamagedError{
				Key: s.rootKey, Problem: fmt.Sprintf("replaced that of cluster %v", saved.Cluster),
			}
		case saved.Revision >= root.Revision:
			return saved.Revision, nil
		}
		if err := s.write(key, reg, root.Encode()); err == nil {
			break
		} else if !errors.Is(err, arbiter.ErrConflict) {
			return 0, arbiter.Unreachable(key, errs.Errorf(nil, "%v", err)) // must not match ErrUnknown
		}
	}
	return root.Revision, nil
}

// CreateShards creates the missing shards of a new cluster and records that it did. After that, a
// missing shard counts as lost. Call it until it succeeds.
func (s *Store) CreateShards(root authority.Root) error {
	done := shardsKey(s.cfg.Name, root.Cluster)
	if created, err := s.exists(done); err != nil || created {
		return err
	}
	if !s.cfg.Rules.On(rules.ShardsCreated) {
		return nil
	}
	// A missing shard needs three times the requests in a takeover. With this batch size, the default number of
	// shards exists by the time that a new cluster grants its first lease.
	const batch = 32
	for first := uint32(0); first < root.Params.Shards.Count; first += batch {
		err := forShards(root, s.cfg.Name, first, batch, func(key string) error {
			if s.floor(key).version > 0 {
				return nil
			}
			if err := s.write(key, arbiter.Register{}, nil); err != nil && !errors.Is(err, arbiter.ErrConflict) {
				return err
			}
			s.advance(key, position{version: 1})
			return nil
		})
		if err != nil {
			return err
		}
	}
	return s.write(done, arbiter.Register{}, nil)
}

// forShards calls f at once for the keys of up to n shards from first on. It returns the lowest shard's error.
func forShards(root authority.Root, name string, first, n uint32, f func(key string) error) error {
	errs := make([]error, min(n, root.Params.Shards.Count-first))
	var calls sync.WaitGroup
	for i := range errs {
		calls.Go(func() { errs[i] = f(authority.ShardKey(name, root.Cluster, first+uint32(i))) })
	}
	calls.Wait()
	return cmp.Or(errs...)
}

func backupKey(name string) string                    { return name + "/backup" }
func shardsKey(name string, cluster leases.ID) string { return name + "/created/" + cluster.String() }

// orDamaged presents a damaged register as an empty one that can be replaced.
func orDamaged(reg arbiter.Register, err error) (arbiter.Register, error) {
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return arbiter.Register{Version: d.Version}, nil
	}
	return reg, err
}

func (s *Store) load(key string) (arbiter.Register, error) {
	ctx, cancel := context.WithTimeout(s.ctx, s.cfg.Timeout())
	defer cancel()
	return s.cfg.Store.Load(ctx, key)
}

func (s *Store) write(key string, old arbiter.Register, data []byte) error {
	ctx, cancel := context.WithTimeout(s.ctx, s.cfg.Timeout())
	defer cancel()
	return s.cfg.Store.CompareAndSwap(ctx, key, old.Version,
		arbiter.Write{Nonce: arbiter.NewNonce(), Replaces: old.Nonce, Data: data})
}

func (s *Store) lastRoot() (authority.Root, position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.root, s.rootAt
}

// shared returns the floors of the node's cluster. A recovery raises all versions, so they outlast it.
func (s *Store) shared() floors.Scope {
	id, _ := s.cfg.Cluster()
	root, _ := s.lastRoot()
	if id = cmp.Or(id, root.Cluster); id.IsZero() || !s.cfg.Rules.On(rules.VersionFloors) {
		return floors.Scope{}
	}
	return floors.Scope{Table: s.cfg.Floors, Cluster: id}
}

func (s *Store) floor(key string) position {
	shared := s.shared().Get(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	if shared > s.seen[key].version {
		return position{version: shared}
	}
	return s.seen[key]
}

func (s *Store) advance(key string, to position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at := s.seen[key]; to.version > at.version || at == (position{version: to.version}) {
		s.seen[key] = to
	}
}
