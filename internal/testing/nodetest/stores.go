package nodetest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/faulty"
)

// StoreConfig describes one store of a replicated arbiter.
type StoreConfig struct {
	Site string
	// Round trips from the store's own site and from the others. Each call takes up to 10% longer.
	Near, Far time.Duration
}

// ThreeClouds is TwoSites with a store at each site, and a third that is 40 ms from both.
func ThreeClouds() Config {
	cfg := TwoSites()
	const ms = time.Millisecond
	cfg.Stores = []StoreConfig{{"a", 10 * ms, 80 * ms}, {"b", 10 * ms, 80 * ms}, {"c", 40 * ms, 40 * ms}}
	return cfg
}

// Store is one store of a replicated arbiter. It is safe for concurrent use.
type Store struct {
	StoreConfig
	data atomic.Pointer[arbiter.Memory]
	plan atomic.Pointer[func(site string) faulty.Kind]
	slow atomic.Int64 // a time.Duration; see Slow
	// Observe, if set, is called as a request arrives.
	Observe atomic.Pointer[func(arbiter.Store, faulty.Call)]
}

// Store returns store i of Config.Stores.
func (c *Cluster) Store(i int) *Store { return c.stores[i] }

// Wipe replaces the store by an empty one.
func (s *Store) Wipe() { s.data.Store(arbiter.NewMemory()) }

// SetFault sets the function that chooses the fault of each call from a site. nil heals the store. A call whose
// request or response is lost waits for its deadline. A late write arrives within 10 s.
func (s *Store) SetFault(f func(site string) faulty.Kind) { s.plan.Store(&f) }

// Slow adds d to the round trip of each call.
func (s *Store) Slow(d time.Duration) { s.slow.Store(int64(d)) }

// Silence drops all requests until SetFault is called.
func (s *Store) Silence() { s.SetFault(func(string) faulty.Kind { return faulty.LostRequest }) }

// storeLink is the path from a site to a store.
type storeLink struct {
	*Store
	c    *Cluster
	site string
}

// call returns a store that applies the delay and the fault of one call.
func (l storeLink) call() arbiter.Store {
	trip := map[bool]time.Duration{true: l.Near, false: l.Far}[l.site == l.Site]
	trip += time.Duration(l.slow.Load())
	half := faulty.Delay(l.c.True, trip/2+rand.N(trip/20+1))
	f := faulty.Fault{Before: half, After: half}
	if plan := l.plan.Load(); plan != nil && *plan != nil {
		f.Kind = (*plan)(l.site)
	}

	s := faulty.New(l.data.Load())
	switch f.Kind {
	case faulty.LostRequest, faulty.LostResponse:
		f.After = func(ctx context.Context) { <-ctx.Done() }
	case faulty.Late:
		f.After = func(context.Context) {
			for _, w := range s.Late() {
				time.AfterFunc(rand.N(10*time.Second), func() { _ = w.Release(context.Background()) })
			}
		}
	}

	s.SetPlan(func(call faulty.Call) faulty.Fault {
		if observe := l.Observe.Load(); observe != nil {
			f.Before = func(ctx context.Context) { half(ctx); (*observe)(l.data.Load(), call) }
		}
		return f
	})
	return s
}

func (l storeLink) Load(ctx context.Context, key string) (arbiter.Register, error) {
	return l.call().Load(ctx, key)
}

func (l storeLink) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	return l.call().CompareAndSwap(ctx, key, from, w)
}

func (l storeLink) Keys(ctx context.Context) ([]string, error) { return l.data.Load().Keys(ctx) }

// Replicas returns the stores as seen from a site.
func (c *Cluster) Replicas(site string) (replicas []replicated.Replica) {
	if c.arbiter != nil {
		return []replicated.Replica{{Store: c.arbiter, Name: "memory"}}
	}
	for _, s := range c.stores {
		replicas = append(replicas,
			replicated.Replica{Store: storeLink{s, c, site}, Name: "store " + s.Site, Site: s.Site})
	}
	return replicas
}

// initStores creates the replicated arbiter.
func (c *Cluster) initStores() {
	for _, cfg := range c.cfg.Stores {
		s := &Store{StoreConfig: cfg}
		s.Wipe()
		c.stores = append(c.stores, s)
	}
	c.arbiterID = c.initArbiter()
	for _, m := range c.members {
		m.arbiterLink = faulty.New(&m.replicated)
	}
}

// initArbiter does what coordd arbiter init does, and returns the ID.
func (c *Cluster) initArbiter() string {
	info, err := setup.Init(c.t.Context(), c.Replicas(""), *c.cfg.Arbiter, replicated.Options{})
	if err != nil {
		c.t.Fatal(err)
	}
	return info.ID
}

// processArbiter is the replicated arbiter of a node's current process.
type processArbiter struct {
	current atomic.Pointer[replicated.Store]
	all     []*replicated.Store // to be closed with the cluster
}

func (p *processArbiter) Load(ctx context.Context, key string) (arbiter.Register, error) {
	return p.current.Load().Load(ctx, key)
}

func (p *processArbiter) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	return p.current.Load().CompareAndSwap(ctx, key, from, w)
}

// unlisted is a store for a node, which never lists keys.
type unlisted struct{ arbiter.Store }

func (unlisted) Keys(context.Context) ([]string, error) { return nil, errors.ErrUnsupported }

// openArbiter returns the arbiter for a new process of m, which has none of the last one's caches.
func (c *Cluster) openArbiter(m *member, site string) arbiter.Store {
	replicas := c.Replicas(site)
	if c.arbiter != nil {
		replicas[0].Store = unlisted{m.arbiterLink}
	}

	s := replicated.New(c.arbiterID, replicas, nil)
	m.replicated.all = append(m.replicated.all, s)
	m.replicated.current.Store(s)
	if c.arbiter != nil {
		return s
	}

	type reporter interface{ Health() arbiter.Health }
	return struct {
		arbiter.Store
		reporter
	}{m.arbiterLink, s}
}

// value returns the register's data in a store's record. Data without a record's header is returned as it is.
func value(record []byte) []byte {
	if head, data, _ := bytes.Cut(record, []byte("\n")); bytes.HasPrefix(head, []byte("replicated/")) {
		return data
	}
	return record
}

// peek returns a register's data without the side effects of a read: the latest that most stores have accepted.
func (c *Cluster) peek(key string) []byte {
	if c.arbiter != nil {
		reg, _ := c.arbiter.Load(context.Background(), key)
		return value(reg.Data)
	}

	type record struct {
		Accepted struct{ Version arbiter.Version }
		data     []byte
	}

	records := make([]record, len(c.stores))
	for i, s := range c.stores {
		reg, _ := s.data.Load().Load(context.Background(), key)
		head, data, _ := bytes.Cut(reg.Data, []byte("\n"))
		if start := bytes.IndexByte(head, '{'); start >= 0 && json.Unmarshal(head[start:], &records[i]) == nil {
			records[i].data = data
		}
	}

	slices.SortFunc(records, func(a, b record) int { return cmp.Compare(a.Accepted.Version, b.Accepted.Version) })
	return records[len(records)/2].data
}

// disturbStores makes one store after another fail in some way, until stop is closed.
func (c *Cluster) disturbStores(stop <-chan struct{}) {
	r := rand.New(rand.NewPCG(c.cfg.Seed, 2))
	wait := func(d time.Duration) bool {
		select {
		case <-stop:
			return false
		case <-time.After(d):
			return true
		}
	}

	for more := true; more; more = wait(time.Second) {
		s := c.stores[r.IntN(len(c.stores))]
		share := []float64{0.3, 1}[r.IntN(2)]
		kind := []faulty.Kind{faulty.LostRequest, faulty.LostResponse, faulty.Late, faulty.Unreachable}[r.IntN(4)]
		c.Logf("store %s: %v in %.0f%% of the calls", s.Site, kind, 100*share)
		s.SetFault(func(string) faulty.Kind {
			if rand.Float64() < share {
				return kind
			}
			return faulty.None
		})
		wait(time.Duration(r.Int64N(int64(15 * time.Second))))
		s.SetFault(nil)
	}
}
