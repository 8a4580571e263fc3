package subject

import (
	"context"
	"log/slog"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/faulty"
)

// Stores is an arbiter whose stores can be cut off. It is not safe for concurrent use, but the arbiters that it opens
// are.
type Stores struct {
	id       string
	replicas []replicated.Replica
	stores   []siteStore
	opened   []*replicated.Store
}

type siteStore struct {
	*faulty.Store
	direct arbiter.Lister
	site   string
}

func (s siteStore) Keys(ctx context.Context) ([]string, error) { return s.direct.Keys(ctx) }

// NewStores initializes an arbiter in the stores, under a prefix.
func NewStores(ctx context.Context, in []replicated.Replica, prefix string, settings setup.Settings) (*Stores, error) {
	s := &Stores{}
	for _, r := range in {
		store := siteStore{faulty.New(r.Store), r.Store, r.Site}
		r.Store, r.Prefix = store, prefix
		s.stores, s.replicas = append(s.stores, store), append(s.replicas, r)
	}
	info, err := setup.Init(ctx, s.replicas, settings, replicated.Options{})
	s.id = info.ID
	return s, err
}

// Open returns the arbiter for one member. log may be nil.
func (s *Stores) Open(log *slog.Logger) arbiter.Store {
	store := replicated.New(s.id, s.replicas, log)
	s.opened = append(s.opened, store)
	return store
}

// Cut makes the store at a site silent: each call waits for its deadline.
func (s *Stores) Cut(site string) {
	silent := faulty.Fault{Kind: faulty.LostRequest, Before: func(ctx context.Context) { <-ctx.Done() }}
	for _, store := range s.stores {
		if store.site == site {
			store.SetPlan(func(faulty.Call) faulty.Fault { return silent })
		}
	}
}

// Heal undoes every Cut.
func (s *Stores) Heal() {
	for _, store := range s.stores {
		store.SetPlan(nil)
	}
}

// Close closes the opened arbiters. Their members must have stopped.
func (s *Stores) Close() {
	for _, store := range s.opened {
		store.Close()
	}
}
