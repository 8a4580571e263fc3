package replicated

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/internal/hedge"
	"github.com/coordd/coordd/internal/errs"
)

const (
	// refreshInterval is how often a marker is read while the store is in use.
	refreshInterval = 5 * time.Second
	// logInterval is the shortest time between two warnings about one store.
	logInterval = time.Minute
)

// Replica is one store of an arbiter.
type Replica struct {
	Store arbiter.Lister
	Name  string // identifies the store to operators, such as "DynamoDB table coordd"; must hold no secret
	Site  string // where the store runs; optional
	// Prefix, if not empty, separates this arbiter from others in the same store. It must not contain a slash.
	Prefix string
}

// prefixStart starts the stored keys of an arbiter with a prefix. No key of a register starts with it.
const prefixStart = "@"

// storedKey returns the key under which the store has a register.
func (r Replica) storedKey(key string) string {
	if r.Prefix == "" {
		return key
	}
	return prefixStart + r.Prefix + "/" + key
}

// replica calls one store, and tracks its marker and health. Time affects only the health.
type replica struct {
	Replica
	hedged     *hedge.Store // for its registers
	log        *slog.Logger
	only       bool         // there is no other store, so the caller sees each failed write
	background atomic.Int32 // requests that have outlived their rounds

	mu          sync.Mutex // guards the fields below
	marker      marker
	markerAt    time.Time // start of the request that returned marker; zero before the first
	refreshedAt time.Time
	roundTrip   time.Duration
	errors      uint64
	read, write result
	damage      error // a record is damaged or lost; ends when the store gets a new ID
	restored    bool  // damage is a rollback, so that no record can be trusted
	warnedAt    time.Time
	warned      bool // the last log line was a warning
}

// result is the outcome of the latest request of one kind. Reads and writes have separate permissions and
// limits, so only a later request of the same kind ends a failure.
type result struct {
	start time.Time
	err   error
}

func (r *replica) isNamed(m member) bool { return m.Name == r.Name }

func (r *replica) Load(ctx context.Context, key string) (arbiter.Register, error) {
	start := time.Now()
	reg, err := r.hedged.Load(ctx, r.storedKey(key))
	r.observe(ctx, &r.read, start, err)
	return reg, err
}

func (r *replica) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	start := time.Now()
	err := r.hedged.CompareAndSwap(ctx, r.storedKey(key), from, w)
	r.observe(ctx, &r.write, start, err)
	return err
}

// observe records the outcome of a request in last.
func (r *replica) observe(ctx context.Context, last *result, start time.Time, err error) {
	failed := errors.Is(err, arbiter.ErrUnreachable) || errors.Is(err, arbiter.ErrUnknown)
	_, found := foundInstead(err, 0)
	if !failed || found || errs.IsAny(err, arbiter.ErrDamaged, arbiter.ErrNotRegister) {
		err = nil // the store responded
	} else if errors.Is(ctx.Err(), context.Canceled) {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if err == nil {
		r.roundTrip = time.Since(start)
	} else {
		r.errors++
	}
	if start.Before(last.start) {
		return // a request from before an outage ended may time out after it
	}

	*last = result{start: start, err: arbiter.Cause(err)}
	switch err := r.errLocked(); {
	case err != nil && !r.warned && (r.warnedAt.IsZero() || time.Since(r.warnedAt) >= logInterval):
		r.warned, r.warnedAt = true, time.Now()
		r.log.Warn("an arbiter store is failing", "store", r.Name, "err", err)
	case err == nil && r.warned:
		r.warned = false
		r.log.Info("an arbiter store works again", "store", r.Name)
	}
}

func (r *replica) errLocked() error {
	switch {
	case r.read.err != nil:
		return r.read.err
	case r.write.err != nil && !r.only:
		return fmt.Errorf("writes fail: %w", r.write.err)
	}
	return r.damage
}

// damaged records that the store with the given ID has lost or corrupted a record, and returns the error.
func (r *replica) damaged(id, key, problem string) error {
	next := "run coordd arbiter remove and then add for this store"
	if r.only {
		next = startOver
	}
	err := errs.Errorf(errLostRecord, "the record of %s %s; %s", key, problem, next)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.marker.Self == id && !r.restored {
		r.damage = err
		r.restored = problem == rolledBack
	}
	return err
}

// rolledBack is the problem of a record in a store that was restored, or that failed over to a lagging replica.
const rolledBack = "was rolled back"

// restoreErr returns an error if the store has shown a rollback under its current ID.
func (r *replica) restoreErr() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.restored {
		return r.damage
	}
	return nil
}

// cached returns the latest marker that was read, and whether there is one. A store without a marker has
// the zero marker.
func (r *replica) cached() (_ marker, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.marker, !r.markerAt.IsZero()
}

// refreshDue reports, at most once per refreshInterval, that the cached marker is older than that.
func (r *replica) refreshDue() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	due := min(time.Since(r.markerAt), time.Since(r.refreshedAt)) >= refreshInterval
	if due {
		r.refreshedAt = time.Now()
	}
	return due
}

func (r *replica) readMarker(ctx context.Context) (m marker, _ error) {
	start := time.Now()
	reg, err := r.Load(ctx, markerKey)
	if errors.Is(err, arbiter.ErrDamaged) || err == nil && reg.Version > 0 && json.Unmarshal(reg.Data, &m) != nil {
		return marker{}, errs.Errorf(nil, "its marker is damaged; replace the store with an empty one")
	} else if err != nil {
		return m, arbiter.Cause(err)
	}

	m.version = reg.Version
	m.nonce = reg.Nonce
	r.mu.Lock()
	defer r.mu.Unlock()
	if !start.Before(r.markerAt) {
		if m.Self != r.marker.Self {
			r.damage = nil
			r.restored = false
		}
		r.marker = m
		r.markerAt = start
	}
	return m, nil
}

// health describes the store's recent requests, regardless of its vote.
func (r *replica) health() (h arbiter.Health) {
	if s, ok := r.Store.(interface{ Health() arbiter.Health }); ok {
		h = s.Health()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	h.Store, h.Site, h.RoundTrip, h.Errors, h.Err = r.Name, r.Site, r.roundTrip, r.errors, r.errLocked()
	h.Reachable = h.Err == nil
	return h
}

// noVoteError explains why a store with marker m has no vote in a set.
func noVoteError(m, set marker) error {
	switch {
	case m.version == 0:
		return errs.Errorf(nil, "it is new or was wiped; run coordd arbiter add")
	case m.Generation == 0 || m.Arbiter == set.Arbiter && set.has(m.Self):
		return errs.Errorf(nil, "a change of the stores has not reached it; repeat the last coordd arbiter command")
	case m.Arbiter != set.Arbiter:
		return errs.Errorf(nil, "it belongs to another arbiter; check its URL")
	case m.splitFrom(set):
		return errs.Errorf(nil, "it has continued as a separate arbiter; stop the members that use it")
	case m.Generation > set.Generation && m.has(m.Self):
		return errUnfinished
	}
	return errs.Errorf(nil, "it was removed from the arbiter; run coordd arbiter add to use it again")
}
