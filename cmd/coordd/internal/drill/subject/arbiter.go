package subject

import (
	"cmp"
	"context"
	"log/slog"
	"slices"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
)

// Arbiter is one member's arbiter, whose stores can be cut off. It is safe for concurrent use.
type Arbiter struct {
	*replicated.Store
	stores []*faulty.Store // by replica
}

type faultyLister struct {
	*faulty.Store
	direct arbiter.Lister
}

func (s faultyLister) Keys(ctx context.Context) ([]string, error) { return s.direct.Keys(ctx) }

func (s faultyLister) Health() (h arbiter.Health) {
	if direct, ok := s.direct.(healthReporter); ok {
		h = direct.Health()
	}
	return h
}

// NewArbiter is like replicated.New.
func NewArbiter(id string, replicas []replicated.Replica, log *slog.Logger) *Arbiter {
	a, replicas := &Arbiter{}, slices.Clone(replicas)
	for i, r := range replicas {
		a.stores = append(a.stores, faulty.New(r.Store))
		replicas[i].Store = faultyLister{a.stores[i], r.Store}
	}
	a.Store = replicated.New(id, replicas, log)
	return a
}

// Cloud returns the cloud of the first site that is not empty, as coordd status sees it.
func Cloud(sites ...string) string { return health.Cloud(cmp.Or(sites...)) }

// Cut makes calls to the stores in a cloud wait for their deadline, and heals the others. cloud may be empty.
func (a *Arbiter) Cut(cloud string) {
	for i, h := range a.Health().Stores[:len(a.stores)] {
		var fault faulty.Fault
		if cloud != "" && cloud == Cloud(h.Site, h.Provider) {
			fault = faulty.Fault{Kind: faulty.LostRequest, Before: func(ctx context.Context) { <-ctx.Done() }}
		}
		a.stores[i].SetPlan(func(faulty.Call) faulty.Fault { return fault })
	}
}
