package arbiter

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"regexp"
	"slices"

	"github.com/coordd/coordd/internal/errs"
)

// InitKey is the register that tells a new store from a wiped one, and a new cluster from a deleted one.
// It has both facts, so that a deletion cannot leave only the permission to bootstrap.
const InitKey = "arbiter/initialized"

// InitData is the content of InitKey in an initialized store that has held no cluster.
const InitData = "{}"

var (
	// ErrNotInitialized means that a store has no record of a cluster, and was not initialized or has lost InitKey.
	ErrNotInitialized = errs.Errorf(nil, "the table is new or was wiped; if it has ever held this cluster, run "+
		"coordd arbiter recover, and otherwise coordd arbiter init --table NAME")

	errSetEmptied = errs.Errorf(ErrNotInitialized, "the arbiter is not initialized, or its registers were deleted; "+
		"if it has ever held this cluster, run coordd arbiter recover, and otherwise coordd arbiter init")

	// ErrNameUsed means that a store has held a cluster with this name, but has lost its root register.
	ErrNameUsed = errs.Errorf(nil, "the registers of the cluster with this name were deleted; run coordd arbiter "+
		"recover, or start a new cluster with another --arbiter-name")

	// ErrNameUnknown means that a store holds or allows other clusters, but not one with this name. See AllowCluster.
	ErrNameUnknown = errors.New("unknown cluster name")
)

var clusterName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}$`)

// ValidClusterName reports whether name has 1 to 63 letters, digits, - and _.
func ValidClusterName(name string) bool { return clusterName.MatchString(name) }

// initRecord is the content of the register InitKey.
type initRecord struct {
	Uninitialized bool     `json:"uninitialized,omitempty"` // MarkUsed created the register
	Clusters      []string `json:"clusters,omitempty"`
	Allowed       []string `json:"allowed,omitempty"` // an older release drops it, which only delays a bootstrap
}

// decodeInit takes missing or malformed data for an uninitialized store.
func decodeInit(data []byte) (r initRecord) {
	if json.Unmarshal(data, &r) != nil {
		return initRecord{Uninitialized: true}
	}
	return r
}

// Initialized reports whether data is a content of InitKey that lets some cluster bootstrap.
func Initialized(data []byte) bool { return !decodeInit(data).Uninitialized }

func loadInit(ctx context.Context, s Store) (initRecord, Register, error) {
	reg, err := s.Load(ctx, InitKey)
	if d, ok := errors.AsType[*DamagedError](err); ok {
		reg, err = Register{Version: d.Version}, nil
	}
	return decodeInit(reg.Data), reg, err
}

// updateInit writes the record if change reports that it changed it.
func updateInit(ctx context.Context, s Store, change func(*initRecord) bool) (changed bool, _ error) {
	for {
		r, reg, err := loadInit(ctx, s)
		if err != nil || !change(&r) {
			return false, err
		}
		data, _ := json.Marshal(r) // it has only strings
		err = s.CompareAndSwap(ctx, InitKey, reg.Version, Write{Nonce: NewNonce(), Replaces: reg.Nonce, Data: data})
		if !errors.Is(err, ErrConflict) {
			return err == nil, err
		}
	}
}

// external is a store whose registers someone else can delete.
type external interface{ Plain() bool }

// IsPlain reports whether s is a single external store. A wiped one looks like a new one.
func IsPlain(s Store) bool {
	p, ok := s.(external)
	return ok && p.Plain()
}

// Initialize allows nodes to bootstrap clusters in s, and reports whether it changed the store.
// Call it once, when you create the store. A program that calls it at every start would form a second
// cluster after a wipe.
func Initialize(ctx context.Context, s Store) (changed bool, _ error) {
	return updateInit(ctx, s, func(r *initRecord) (changed bool) {
		changed, r.Uninitialized = r.Uninitialized, false
		return changed
	})
}

// AllowCluster lets nodes bootstrap the named cluster beside the others in s, and reports whether it changed the
// store. A store's first cluster does not need it. For any other, a new name may be a mistyped one, and a node with
// it would start a second cluster that repeats the jobs of the first.
func AllowCluster(ctx context.Context, s Store, cluster string) (changed bool, _ error) {
	return updateInit(ctx, s, func(r *initRecord) bool { return r.allow(cluster) })
}

// MarkUsed records that s holds the named cluster. A node calls it before it uses a root register.
func MarkUsed(ctx context.Context, s Store, cluster string) error {
	_, err := updateInit(ctx, s, func(r *initRecord) bool {
		known := slices.Contains(r.Clusters, cluster)
		r.Clusters = append(r.Clusters, cluster)
		return !known
	})
	return err
}

// Clusters returns the names that MarkUsed has recorded in s.
func Clusters(ctx context.Context, s Store) ([]string, error) {
	r, _, err := loadInit(ctx, s)
	return r.Clusters, err
}

// KnownNames returns the sorted names that MarkUsed or AllowCluster has recorded in s.
func KnownNames(ctx context.Context, s Store) ([]string, error) {
	r, _, err := loadInit(ctx, s)
	return r.known(), err
}

func (r *initRecord) known() []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.Clusters, r.Allowed))))
}

// CheckBootstrap returns an error that matches ErrUnreachable unless a node may create the named cluster in s.
// It also matches ErrNameUsed after MarkUsed, ErrNotInitialized for an external store that is not initialized, or
// ErrNameUnknown. With an empty name, it checks only that s is initialized.
func CheckBootstrap(ctx context.Context, s Store, cluster string) error {
	r, _, err := loadInit(ctx, s)
	if err != nil {
		return err
	}
	return r.checkBootstrap(s, cluster)
}

// ClaimBootstrap is CheckBootstrap for a node that is about to create the cluster. It records the name of a store's
// first cluster, so that of two nodes with different names only one succeeds.
func ClaimBootstrap(ctx context.Context, s Store, cluster string) error {
	var refused error
	_, err := updateInit(ctx, s, func(r *initRecord) bool {
		refused = r.checkBootstrap(s, cluster)
		return refused == nil && r.allow(cluster)
	})
	return cmp.Or(err, refused)
}

func (r *initRecord) checkBootstrap(s Store, cluster string) error {
	_, isExternal := s.(external)
	known := r.known()
	switch {
	case slices.Contains(r.Clusters, cluster):
		return refusal(ErrNameUsed)
	case r.Uninitialized && IsPlain(s):
		return refusal(ErrNotInitialized)
	case r.Uninitialized && isExternal:
		return refusal(errSetEmptied)
	case len(known) > 0 && cluster != "" && !slices.Contains(known, cluster):
		const format = "the arbiter allows no cluster %q, only %q; correct --arbiter-name, run coordd arbiter " +
			"recover if it has lost that cluster, or coordd arbiter init --allow-cluster %[1]s to start a new one"
		return refusal(errs.Errorf(ErrNameUnknown, format, cluster, known))
	}
	return nil
}

// allow adds a name, and reports whether it is new.
func (r *initRecord) allow(cluster string) bool {
	known := slices.Contains(r.Clusters, cluster) || slices.Contains(r.Allowed, cluster)
	r.Allowed = append(r.Allowed, cluster)
	return !known
}

// refusal matches ErrUnreachable but has only the text of cause, because the store did respond.
func refusal(cause error) error {
	return errs.Errorf(Unreachable(InitKey, cause), "%v", cause)
}
