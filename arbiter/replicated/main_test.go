package replicated

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// site is the address of a store. The store behind it can be replaced or taken down.
type site struct {
	store atomic.Pointer[arbiter.Memory]
	down  atomic.Bool // requests get no response
}

func (s *site) wipe() { s.store.Store(arbiter.NewMemory()) }

// link is one client's path to a site. A request still arrives after its caller has given up.
type link struct {
	lab   *lab
	site  *site
	delay func() time.Duration // one way
	lose  func() bool
	// reject, if not nil, reports whether a request fails at once without effect.
	reject func() bool
	// before runs as a request arrives. If it returns false, the request is lost.
	before func(key string, write bool) bool
}

func (l *link) call(ctx context.Context, key string, write bool, f func(*arbiter.Memory)) bool {
	done := make(chan struct{})
	l.lab.inFlight.Go(func() {
		if time.Sleep(l.delay()); l.before != nil && !l.before(key, write) || l.site.down.Load() || l.lose() {
			return
		}
		f(l.site.store.Load())
		if time.Sleep(l.delay()); !l.lose() {
			close(done)
		}
	})
	select {
	case <-done:
		return true
	case <-ctx.Done():
		return false
	}
}

var errThrottled = errors.New("throttled")

func (l *link) Load(ctx context.Context, key string) (arbiter.Register, error) {
	if l.reject != nil && l.reject() {
		return arbiter.Register{}, arbiter.Unreachable(key, errThrottled)
	}
	var reg arbiter.Register
	if !l.call(ctx, key, false, func(m *arbiter.Memory) { reg, _ = m.Load(context.Background(), key) }) {
		return arbiter.Register{}, arbiter.Unreachable(key, arbiter.ContextErr(ctx))
	}
	return reg, nil
}

func (l *link) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if l.reject != nil && l.reject() {
		return arbiter.Unreachable(key, errThrottled)
	}
	var err error
	if !l.call(ctx, key, true, func(m *arbiter.Memory) { err = m.CompareAndSwap(context.Background(), key, from, w) }) {
		return &arbiter.UnknownError{Key: key, Err: arbiter.ContextErr(ctx)}
	}
	return err
}

func (l *link) Keys(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	var keys []string
	if !l.call(ctx, "", false, func(m *arbiter.Memory) { keys, _ = m.Keys(ctx) }) {
		return nil, arbiter.ContextErr(ctx)
	}
	return keys, nil
}

// Indexes of the sites.
const (
	a = iota
	b
	c
	d
)

// lab is four sites in virtual time.
type lab struct {
	*testing.T
	sites    [4]site
	rules    rules.Set
	inFlight sync.WaitGroup
}

// run calls f with a lab in which the given sites form an arbiter.
func run(t *testing.T, set []int, f func(*lab)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		l := &lab{T: t}
		t.Cleanup(l.inFlight.Wait)
		for i := range l.sites {
			l.sites[i].wipe()
		}
		if len(set) > 0 {
			l.must(l.init(set...))
		}
		f(l)
	})
}

func (l *lab) must(err error) {
	l.Helper()
	if err != nil {
		l.Fatal(err)
	}
}

// replica returns a link to site i with a round trip of 10 to 15 ms.
func (l *lab) replica(i int) Replica {
	return Replica{Name: fmt.Sprintf("store %c", 'A'+i), Site: fmt.Sprintf("site %c", 'a'+i), Store: &link{
		lab: l, site: &l.sites[i], lose: func() bool { return false },
		delay: func() time.Duration { return 5*time.Millisecond + rand.N(2500*time.Microsecond) },
	}}
}

func (l *lab) replicas(sites ...int) (all []Replica) {
	for _, i := range sites {
		all = append(all, l.replica(i))
	}
	return all
}

func linkOf(r Replica) *link { return r.Store.(*link) }

func (l *lab) open(replicas []Replica) *Store {
	s := New(AnyID, replicas, nil)
	s.rules = l.rules
	l.Cleanup(s.Close)
	return s
}

func (l *lab) client(sites ...int) *Store { return l.open(l.replicas(sites...)) }

// initSet is Init with one register, whose data differs in each call.
func initSet(ctx context.Context, replicas []Replica, o Options) error {
	_, err := Init(ctx, replicas, map[string][]byte{"first": []byte(newID())}, o)
	return err
}

// id returns the ID of the arbiter that site i belongs to.
func (l *lab) id(i int) string {
	id, _, err := Peek(l.Context(), l.replica(i), "first")
	l.must(err)
	return id
}

// checkFirst checks that all three stores have the register from the same call of initSet.
func (l *lab) checkFirst() {
	l.Helper()
	_, want, _ := Peek(l.Context(), l.replica(a), "first")
	for _, i := range []int{b, c} {
		if _, got, _ := Peek(l.Context(), l.replica(i), "first"); got.Version != 1 || got.Nonce != want.Nonce {
			l.Fatalf("store %d has %v, want %v", i, got, want)
		}
	}
	l.survivesAnyLoss("first", string(want.Data), a, b, c)
}

func (l *lab) init(sites ...int) error { return initSet(l.Context(), l.replicas(sites...), Options{}) }

func (l *lab) add(i int, others ...int) error {
	return Add(l.Context(), l.replicas(others...), l.replica(i), Options{rules: l.rules})
}

func (l *lab) remove(i int, others ...int) error {
	return Remove(l.Context(), l.replicas(others...), l.replica(i), Options{rules: l.rules})
}

// get returns a register's data.
func (l *lab) get(s arbiter.Store, key string) (string, error) {
	ctx, cancel := context.WithTimeout(l.Context(), time.Second)
	defer cancel()
	reg, err := s.Load(ctx, key)
	return string(reg.Data), err
}

// put replaces a register's data.
func (l *lab) put(s arbiter.Store, key, data string) error {
	ctx, cancel := context.WithTimeout(l.Context(), time.Second)
	defer cancel()
	reg, err := s.Load(ctx, key)
	if err != nil {
		return err
	}
	return s.CompareAndSwap(ctx, key, reg.Version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte(data)})
}

func (l *lab) expect(s arbiter.Store, key, want string) {
	l.Helper()
	if got, err := l.get(s, key); err != nil || got != want {
		l.Fatalf("%s: got %q, %v, want %q", key, got, err, want)
	}
}

// survivesAnyLoss checks that the register can be read with each store of the set down in turn.
func (l *lab) survivesAnyLoss(key, want string, set ...int) {
	l.Helper()
	for _, i := range set {
		l.sites[i].down.Store(true)
		l.expect(l.client(set...), key, want)
		l.sites[i].down.Store(false)
	}
}
