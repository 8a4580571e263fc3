package flagset

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/config/storeurl"
)

const maxStores = replicated.MaxStores + 1 // one may be about to be added

// URLList is a flag value with URLs that are separated by spaces or given in several flags. They are not validated,
// because a flag's error would quote a password.
type URLList []string

// URLListType is the type name of a URLList.
const URLListType = "URL..."

func (l *URLList) String() string { return storeurl.Redact(strings.Join(*l, " ")) }

func (l *URLList) Type() string { return URLListType }

func (l *URLList) Set(s string) error {
	*l = append(*l, strings.Fields(s)...)
	return nil
}

// Arbiter selects an arbiter.
type Arbiter struct {
	URLs  URLList
	ID    string // empty if the flag is not set
	Style Style  // of its errors
}

// Register adds --arbiter and --arbiter-id.
func (a *Arbiter) Register(fs *pflag.FlagSet) {
	fs.Var(&a.URLs, "arbiter", "a store's URL; repeat it for each store (see coordd arbiter --help)")
	fs.StringVar(&a.ID, "arbiter-id", "", "the `ID` that coordd arbiter init printed, or \"any\" for a trial")
}

// RequireID returns an error unless --arbiter-id is set.
func (a *Arbiter) RequireID() error {
	if a.ID == "" {
		return a.Style.Errorf(
			"--arbiter-id (or COORDD_ARBITER_ID) is required: want the ID that coordd arbiter init printed",
		)
	}
	return nil
}

// Replicas validates the flags, and opens each store without sending a request. A missing ID becomes
// replicated.AnyID. Every Replica.Store is a storeurl.Store. Close them with storeurl.CloseAll. log may be nil.
func (a *Arbiter) Replicas(ctx context.Context, log *slog.Logger) ([]replicated.Replica, error) {
	a.ID = cmp.Or(a.ID, replicated.AnyID)
	if !replicated.ValidID(a.ID) {
		return nil, a.Style.Errorf(
			"invalid --arbiter-id %.40q: want the 32 hexadecimal digits that coordd arbiter init "+
				"printed, or \"any\"",
			a.ID,
		)
	}
	return a.openStores(ctx, log)
}

// Open returns the arbiter without sending a request. Close it with storeurl.Close.
func (a *Arbiter) Open(ctx context.Context, log *slog.Logger) (arbiter.Store, error) {
	replicas, err := a.Replicas(ctx, log)
	if err != nil {
		return nil, err
	}
	return &closingStore{replicated.New(a.ID, replicas, log), replicas}, nil
}

// closingStore is a replicated arbiter that owns its stores.
type closingStore struct {
	*replicated.Store
	replicas []replicated.Replica
}

func (s *closingStore) Close() {
	s.Store.Close()
	storeurl.CloseAll(s.replicas)
}

func (a *Arbiter) openStores(ctx context.Context, log *slog.Logger) (replicas []replicated.Replica, _ error) {
	if len(a.URLs) == 0 {
		return nil, a.Style.Errorf("no stores: pass the URL of each with --arbiter, or a member's file with --config")
	} else if len(a.URLs) > maxStores {
		return nil, a.Style.Errorf("--arbiter has %d URLs; list at most three stores and one that you are about to add",
			len(a.URLs))
	}

	for i, raw := range a.URLs {
		r, err := storeurl.Open(ctx, raw, log)
		if err != nil {
			storeurl.CloseAll(replicas)
			return nil, a.Style.Errorf("invalid --arbiter URL %d of %d: %v", i+1, len(a.URLs), err)
		}
		replicas = append(replicas, r)
		if slices.ContainsFunc(replicas[:i], func(o replicated.Replica) bool { return o.Name == r.Name }) {
			storeurl.CloseAll(replicas)
			return nil, a.Style.Errorf("--arbiter lists %s twice; list each store once", r.Name)
		}
	}
	return replicas, nil
}
