package transport_test

import (
	"context"
	"sync"
	"testing"

	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

var (
	actors  = []vclock.Actor{{1}, {2}, {3}}
	someKey = checkpoints.Key{Lease: "jobs/ü", Name: "progress"}
	// gappedContext is a context with a gap.
	gappedContext = vclock.NewContext(vclock.Interval{Actor: actors[0], From: 1, To: 4},
		vclock.Interval{Actor: actors[0], From: 6, To: 9}, vclock.Interval{Actor: actors[1], From: 3, To: 3})
)

func dot(actor int, n uint64) vclock.Dot { return vclock.Dot{Actor: actors[actor], Counter: n} }

// wide returns a context of n intervals with the longest possible encoding.
func wide(n int) vclock.Context {
	all := make([]vclock.Interval, n)
	for i := range all {
		all[i] = vclock.Interval{
			Actor: vclock.Actor{byte(i >> 8), byte(i), 1}, From: vclock.MaxCounter - 1, To: vclock.MaxCounter,
		}
	}
	return vclock.NewContext(all...)
}

// store is a fake checkpoints.Backend. Calls whose function is nil succeed.
type store struct {
	put   func(context.Context, checkpoints.Put, memberpeers.Confirmation) (memberpeers.Receipt, error)
	drop  func(context.Context, checkpoints.Drop, memberpeers.Confirmation) (memberpeers.Receipt, error)
	get   func(context.Context, checkpoints.Key, checkpoints.ReadRequest) (checkpoints.ReadResult, error)
	list  func(context.Context, checkpoints.ListRequest) (checkpoints.Page, error)
	watch func(ctx context.Context, prefix string, on func(*checkpoints.View) error) error

	freed chan struct{} // see inVirtualTime
	callCounter
}

type callCounter struct {
	mu    sync.Mutex // guards calls
	calls int
}

func (c *callCounter) count() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls++
}

// takeCalls returns and resets the call count.
func (c *callCounter) takeCalls() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.calls
	c.calls = 0
	return n
}

func (s *store) Put(
	ctx context.Context, p checkpoints.Put, want memberpeers.Confirmation,
) (memberpeers.Receipt, error) {
	s.count()
	if s.put == nil {
		return memberpeers.Receipt{Dot: dot(0, p.N), Context: p.Next(dot(0, p.N)), Confirmed: want}, nil
	}
	return s.put(ctx, p, want)
}

func (s *store) Drop(
	ctx context.Context, d checkpoints.Drop, want memberpeers.Confirmation,
) (memberpeers.Receipt, error) {
	s.count()
	if s.drop == nil {
		return memberpeers.Receipt{Confirmed: want}, nil
	}
	return s.drop(ctx, d, want)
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

// topicStore is a fake topics.Backend. Calls whose function is nil succeed.
type topicStore struct {
	publish   func(context.Context, topics.Publish, memberpeers.Confirmation) (memberpeers.Receipt, error)
	subscribe func(
		ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error,
	) error
	topics func(ctx context.Context, prefix string) ([]topics.Topic, error)

	callCounter
}

func (b *topicStore) Publish(
	ctx context.Context, p topics.Publish, want memberpeers.Confirmation,
) (memberpeers.Receipt, error) {
	b.count()
	if b.publish == nil {
		return memberpeers.Receipt{Dot: dot(0, 1), Context: p.After.Union(vclock.Dots(dot(0, 1))), Confirmed: want}, nil
	}
	return b.publish(ctx, p, want)
}

func (b *topicStore) Subscribe(
	ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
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

func (b *topicStore) Topics(ctx context.Context, prefix string) ([]topics.Topic, error) {
	b.count()
	if b.topics == nil {
		return nil, nil
	}
	return b.topics(ctx, prefix)
}

func withCheckpoints(s *store) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Checkpoints = s }
}

func withTopics(b *topicStore) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Topics = b }
}

// dialStores starts one node per store and connects to them in order.
func dialStores(t testing.TB, all ...*store) *transport.Conn {
	t.Helper()
	addrs := make([]string, len(all))
	for i, s := range all {
		addrs[i] = serve(t, &backend{}, withCheckpoints(s)).addr
	}
	return dial(t, transport.DialConfig{Addrs: addrs})
}

func dialTopicStores(t testing.TB, all ...*topicStore) *transport.Conn {
	t.Helper()
	addrs := make([]string, len(all))
	for i, b := range all {
		addrs[i] = serve(t, &backend{}, withTopics(b)).addr
	}
	return dial(t, transport.DialConfig{Addrs: addrs})
}
