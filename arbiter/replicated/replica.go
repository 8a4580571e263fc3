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
	// slowCall is the time beyond which a request counts in Health.SlowCalls.
	slowCall = time.Second
)

// Replica is one store of an arbiter, such as a DynamoDB table. Store and Name are required.
type Replica struct {
	Store arbiter.Lister

	// Name identifies the store to operators, such as "DynamoDB table coordd". It also identifies a
	// store that is down or was wiped, so use the same name on every node. It must hold no secret.
	Name string

	// Site says where the store runs, such as "aws".
	Site string

	// Prefix, if not empty, separates this arbiter from others in the same store. It must not contain
	// a slash.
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

// keyPrefix returns what all stored keys of this arbiter start with.
func (r Replica) keyPrefix() string { return r.storedKey("") }

// replica calls one of the stores from whose majority an arbiter is built. The arbiter hides the
// failure of one store from its callers, so the replica remembers and logs it for operators. It also
// caches the store's marker, the register that says under which ID and in which set the store votes.
//
// It is safe for concurrent use. Safety does not depend on its clock readings.
type replica struct {
	Replica
	hedged     *hedge.Store // Replica.Store, with repetition of requests that seem to be lost
	log        *slog.Logger
	only       bool         // there is no other store, so the caller sees each failed write
	background atomic.Int32 // requests that no call waits for any longer

	mu sync.Mutex // guards the fields below

	marker      marker
	markerAt    time.Time // start of the request that returned marker; zero before the first
	refreshedAt time.Time // when claimRefresh last returned true

	roundTrip   time.Duration // of the last request that got a response
	errors      uint64        // failed requests
	slowCalls   uint64        // requests that got a response after slowCall
	read, write result

	// A loss of data counts until the store gets a new ID (marker.Self), as it does when it is
	// added again.
	damage     error // a record is damaged or lost; otherwise nil
	rolledBack bool  // damage is a rollback, so that no record can be trusted

	warned   bool      // the last log line was a warning
	warnedAt time.Time // zero before the first warning
}

// result is the outcome of the latest request of one kind. Reads and writes have separate permissions
// and limits, so only a later request of the same kind ends a failure.
type result struct {
	start time.Time
	err   error
}

func (r *replica) isNamed(m member) bool { return m.Name == r.Name }

// Load reads a register of this one store.
func (r *replica) Load(ctx context.Context, key string) (arbiter.Register, error) {
	start := time.Now()
	reg, err := r.hedged.Load(ctx, r.storedKey(key))
	r.observe(ctx, &r.read, start, err)

	return reg, err
}

// CompareAndSwap writes a register of this one store.
func (r *replica) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	start := time.Now()
	err := r.hedged.CompareAndSwap(ctx, r.storedKey(key), from, w)
	r.observe(ctx, &r.write, start, err)

	return err
}

// observe records the outcome of a request in last.
func (r *replica) observe(ctx context.Context, last *result, start time.Time, err error) {
	if !isStoreFailure(err) {
		err = nil
	}
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return // this node gave up, which says nothing about the store
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if err != nil {
		r.errors++
	} else {
		r.roundTrip = time.Since(start)
		if r.roundTrip > slowCall {
			r.slowCalls++
		}
	}

	if start.Before(last.start) {
		return // a request from before an outage ended may time out after it
	}

	*last = result{start: start, err: arbiter.Cause(err)}
	r.logChangeLocked()
}

// isStoreFailure reports whether a request's error shows that the store is not working. An error that
// describes the register, such as a conflict, shows that it is.
func isStoreFailure(err error) bool {
	if !errs.IsAny(err, arbiter.ErrUnreachable, arbiter.ErrUnknown) {
		return false
	}

	const fromMissing arbiter.Version = 0 // so that any register that the error shows counts
	_, showsRegister := foundInstead(err, fromMissing)

	return !showsRegister && !errs.IsAny(err, arbiter.ErrDamaged, arbiter.ErrNotRegister)
}

// logChangeLocked logs when the store starts to fail, and when it works again.
func (r *replica) logChangeLocked() {
	err := r.errLocked()
	if err == nil {
		if r.warned {
			r.warned = false
			r.log.Info("an arbiter store works again", "store", r.Name)
		}
		return
	}

	if r.warned {
		return
	}
	if !r.warnedAt.IsZero() && time.Since(r.warnedAt) < logInterval {
		return
	}

	r.warned = true
	r.warnedAt = time.Now()
	r.log.Warn("an arbiter store is failing", "store", r.Name, "err", err)
}

// errLocked returns why the store is failing, or nil.
func (r *replica) errLocked() error {
	if r.read.err != nil {
		return r.read.err
	}
	if r.write.err != nil && !r.only {
		return fmt.Errorf("writes fail: %w", r.write.err)
	}

	return r.damage
}

// errLostRecord matches the errors of recordDamage.
var errLostRecord = errors.New("lost record")

// problem is what is wrong with a record, a store's copy of one register. It is part of an error.
type problem string

const (
	corrupted       problem = "is damaged"
	deleted         problem = "was deleted"
	newerThanMarker problem = "is newer than the store's marker"
	rolledBack      problem = "was rolled back" // by a restore, or a failover to a lagging replica
)

// recordDamage notes that the store with the given ID has lost or corrupted the record of a key, and
// returns the error.
func (r *replica) recordDamage(id, key string, cause problem) error {
	next := "run coordd arbiter remove and then add for this store"
	if r.only {
		next = startOver
	}
	err := errs.Errorf(errLostRecord, "the record of %s %s; %s", key, cause, next)

	r.mu.Lock()
	defer r.mu.Unlock()

	// The store may have a new ID by now. And a rollback affects all keys, so nothing replaces it.
	if r.marker.Self == id && !r.rolledBack {
		r.damage = err
		r.rolledBack = cause == rolledBack
	}

	return err
}

// rollbackErr returns an error if the store has shown a rollback under its current ID.
func (r *replica) rollbackErr() error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.rolledBack {
		return nil
	}

	return r.damage
}

// cached returns the latest marker that was read, and whether a read has succeeded. A store without a
// marker has the zero marker.
func (r *replica) cached() (_ marker, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.marker, !r.markerAt.IsZero()
}

// claimRefresh reports whether the caller should read the marker, because the cached one is older than
// refreshInterval. It returns true at most once in that interval.
func (r *replica) claimRefresh() bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	age := min(time.Since(r.markerAt), time.Since(r.refreshedAt))
	if age < refreshInterval {
		return false
	}

	r.refreshedAt = time.Now()

	return true
}

// readMarker reads the store's marker, and caches it.
func (r *replica) readMarker(ctx context.Context) (marker, error) {
	start := time.Now()
	reg, err := r.Load(ctx, markerKey)
	if errors.Is(err, arbiter.ErrDamaged) {
		return marker{}, errDamagedMarker
	}
	if err != nil {
		return marker{}, arbiter.Cause(err)
	}

	m := marker{version: reg.Version, nonce: reg.Nonce}
	if m.exists() {
		if err := json.Unmarshal(reg.Data, &m); err != nil {
			return marker{}, errDamagedMarker
		}
	}

	r.cacheMarker(m, start)

	return m, nil
}

var errDamagedMarker = errs.Errorf(nil, "its marker is damaged; replace the store with an empty one")

// cacheMarker stores the result of a read that began at start, unless that of a later one is known.
func (r *replica) cacheMarker(m marker, start time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if start.Before(r.markerAt) {
		return
	}

	// A new ID voids all records, including the damaged ones (P10).
	if m.Self != r.marker.Self {
		r.damage = nil
		r.rolledBack = false
	}

	r.marker = m
	r.markerAt = start
}

// health describes the store's recent requests, regardless of its vote.
func (r *replica) health() arbiter.Health {
	// Only the store itself knows some fields, such as its provider.
	var health arbiter.Health
	if store, ok := r.Store.(interface{ Health() arbiter.Health }); ok {
		health = store.Health()
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	health.Store = r.Name
	health.Site = r.Site
	health.RoundTrip = r.roundTrip
	health.Errors = r.errors
	health.SlowCalls = r.slowCalls
	health.Err = r.errLocked()
	health.Reachable = health.Err == nil

	return health
}
