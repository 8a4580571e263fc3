package subject

import (
	"context"
	"log/slog"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/faulty"
)

// Stores is a replicated arbiter with one in-memory store at each of several sites. It is not safe
// for concurrent use, but the arbiters that it opens are.
type Stores struct {
	stores []siteStore
	opened []*replicated.Store
}

type siteStore struct {
	*faulty.Store
	memory *arbiter.Memory
	site   string
}

func (s siteStore) Keys(ctx context.Context) ([]string, error) { return s.memory.Keys(ctx) }

// NewStores creates and initializes the stores.
func NewStores(ctx context.Context, sites ...string) (*Stores, error) {
	s := &Stores{}
	for _, site := range sites {
		memory := arbiter.NewMemory()
		s.stores = append(s.stores, siteStore{faulty.New(memory), memory, site})
	}
	return s, replicated.Init(ctx, s.replicas(), replicated.Options{})
}

func (s *Stores) replicas() (all []replicated.Replica) {
	for _, store := range s.stores {
		all = append(all, replicated.Replica{Store: store, Name: "memory at " + store.site, Site: store.site})
	}
	return all
}

// Open returns the arbiter for one member. log may be nil.
func (s *Stores) Open(log *slog.Logger) arbiter.Store {
	store := replicated.New(s.replicas(), log)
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
