package transport_test

import (
	"context"
	"sync"
	"testing"

	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

var (
	actors  = []vclock.Actor{{1}, {2}, {3}}
	someKey = checkpoints.Key{Lease: "jobs/ü", Name: "progress"}
	// shown is a context with a hole.
	shown = vclock.NewContext(vclock.Interval{Actor: actors[0], From: 1, To: 4}, vclock.Interval{Actor: actors[0], From: 6, To: 9}, vclock.Interval{Actor: actors[1], From: 3, To: 3})
)

func dot(actor int, n uint64) vclock.Dot { return vclock.Dot{Actor: actors[actor], Counter: n} }

// wide is a context of n intervals, as many as a text can hold.
func wide(n int) vclock.Context {
	all := make([]vclock.Interval, n)
	for i := range all {
		all[i] = vclock.Interval{Actor: vclock.Actor{byte(i >> 8), byte(i), 1}, From: vclock.MaxCounter - 1, To: vclock.MaxCounter}
	}
	return vclock.NewContext(all...)
}

// store is a checkpoints.Backend out of functions; a nil one does what a node with
// nothing to object would do. It counts its calls.
type store struct {
	put   func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error)
	drop  func(context.Context, checkpoints.Key, []vclock.Dot, memberpeers.Confirmation) (memberpeers.Receipt, error)
	get   func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error)
	list  func(context.Context, checkpoints.ListRequest) (checkpoints.Page, error)
	watch func(ctx context.Context, prefix string, on func(*checkpoints.View) error) error

	freed chan struct{} // see inVirtualTime
	counted
}

// counted counts calls.
type counted struct {
	mu    sync.Mutex // guards calls
	calls int
}

func (c *counted) count() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls++
}

// asked is how many calls there were since it was called last.
func (c *counted) asked() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.calls
	c.calls = 0
	return n
}

func (s *store) Put(ctx context.Context, p checkpoints.Put, want memberpeers.Confirmation) (memberpeers.Receipt, error) {
	s.count()
	if s.put == nil {
		return memberpeers.Receipt{Dot: dot(0, p.N), Context: p.Next(dot(0, p.N)), Confirmed: want}, nil
	}
	return s.put(ctx, p, want)
}

func (s *store) Drop(ctx context.Context, k checkpoints.Key, dots []vclock.Dot, want memberpeers.Confirmation) (memberpeers.Receipt, error) {
	s.count()
	if s.drop == nil {
		return memberpeers.Receipt{Confirmed: want}, nil
	}
	return s.drop(ctx, k, dots, want)
}

func (s *store) Get(ctx context.Context, k checkpoints.Key, r checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
	s.count()
	if s.get == nil {
		return checkpoints.ReadResult{View: checkpoints.View{Key: k}, Complete: r.Complete}, nil
	}
	return s.get(ctx, k, r)
}

func (s *store) List(ctx context.Context, l checkpoints.ListRequest) (checkpoints.Page, error) {
	s.count()
	if s.list == nil {
		return checkpoints.Page{}, nil
	}
	return s.list(ctx, l)
}

func (s *store) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	s.count()
	if s.watch != nil {
		return s.watch(ctx, prefix, on)
	}
	if err := on(nil); err != nil {
		return err
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

// board is a topics.Backend, as store is one of checkpoints.
type board struct {
	publish   func(context.Context, topics.Publish, memberpeers.Confirmation) (memberpeers.Receipt, error)
	subscribe func(ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error) error
	topics    func(ctx context.Context, prefix string) ([]topics.Topic, error)

	counted
}

func (b *board) Publish(ctx context.Context, p topics.Publish, want memberpeers.Confirmation) (memberpeers.Receipt, error) {
	b.count()
	if b.publish == nil {
		return memberpeers.Receipt{Dot: dot(0, 1), Context: p.After.Union(vclock.Dots(dot(0, 1))), Confirmed: want}, nil
	}
	return b.publish(ctx, p, want)
}

func (b *board) Subscribe(ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error) error {
	b.count()
	if b.subscribe != nil {
		return b.subscribe(ctx, topic, from, follow, on)
	}
	if !follow {
		return nil
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

func (b *board) Topics(ctx context.Context, prefix string) ([]topics.Topic, error) {
	b.count()
	if b.topics == nil {
		return nil, nil
	}
	return b.topics(ctx, prefix)
}

// saving and telling let a server serve them.
func saving(s *store) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Checkpoints = s }
}

func telling(b *board) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Topics = b }
}

// dialStores is a connection to a node for each of some stores, in this order.
func dialStores(t testing.TB, all ...*store) *transport.Conn {
	t.Helper()
	addrs := make([]string, len(all))
	for i, s := range all {
		addrs[i] = serve(t, &backend{}, saving(s)).addr
	}
	return dial(t, transport.DialConfig{Addrs: addrs})
}

func dialBoards(t testing.TB, all ...*board) *transport.Conn {
	t.Helper()
	addrs := make([]string, len(all))
	for i, b := range all {
		addrs[i] = serve(t, &backend{}, telling(b)).addr
	}
	return dial(t, transport.DialConfig{Addrs: addrs})
}
