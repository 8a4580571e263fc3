package gateway_test

import (
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// memCheckpoints and memTopics are single-node backends that confirm every write immediately.
type memCheckpoints struct {
	mu    sync.Mutex // guards store
	store *checkpointsync.Store
}

func newMemCheckpoints() *memCheckpoints {
	return &memCheckpoints{store: checkpointsync.NewStore(vclock.NewActor(), checkpoints.DefaultLimits(), nil)}
}

func (t *memCheckpoints) Put(_ context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	v, err := t.store.Put(p, nil, "n1", "", 1767225600000)
	if err != nil {
		return peers.Receipt{}, err
	}
	return peers.Receipt{Dot: v.Dot, Context: p.Next(v.Dot), Confirmed: want}, nil
}

func (t *memCheckpoints) Drop(_ context.Context, d checkpoints.Drop, want peers.Confirmation) (peers.Receipt, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return peers.Receipt{
		Context: checkpoints.NewView(d.Key, t.store.State(d.Key)).Context, Confirmed: want,
	}, t.store.Drop(d.Key, d.Dots...)
}

func (t *memCheckpoints) Get(
	_ context.Context, k checkpoints.Key, r checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return checkpoints.ReadResult{View: checkpoints.NewView(k, t.store.State(k)), Complete: r.Complete}, nil
}

func (t *memCheckpoints) List(_ context.Context, l checkpoints.ListRequest) (p checkpoints.Page, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for k, state := range t.store.Keys() {
		if strings.HasPrefix(k.Lease, l.Prefix) && k.Compare(l.After) > 0 && len(p.Entries) < l.Limit {
			v := checkpoints.NewView(k, state)
			p.Entries = append(p.Entries, checkpoints.ListEntry{View: v, Bytes: len(v.Winner.Value.Data)})
		}
	}
	return p, nil
}

func (t *memCheckpoints) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	p, _ := t.List(ctx, checkpoints.ListRequest{Prefix: prefix, Limit: checkpoints.MaxPage})
	for _, l := range p.Entries {
		if err := on(&l.View); err != nil {
			return err
		}
	}
	if err := on(nil); err != nil {
		return err
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

type memTopics struct {
	actor vclock.Actor

	mu  sync.Mutex // guards all; there is only one topic
	all []*topics.Message
}

func (t *memTopics) Publish(_ context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	d := vclock.Dot{Actor: t.actor, Counter: uint64(len(t.all) + 1)}
	t.all = append(t.all, &topics.Message{
		Topic: p.Topic, Dot: d, After: p.After, ID: p.ID, Payload: p.Payload, Node: "n1", At: 1767225600000,
	})
	return peers.Receipt{Dot: d, Context: p.After.Union(vclock.Dots(d)), Confirmed: want}, nil
}

func (t *memTopics) Subscribe(
	ctx context.Context, _ string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
	t.mu.Lock()
	all := slices.Clone(t.all)
	t.mu.Unlock()
	for _, m := range all {
		if from.Has(m.Dot) {
			continue
		}
		from = from.Union(vclock.Dots(m.Dot))
		if err := on(topics.Event{Position: from, Message: m}); err != nil {
			return err
		}
	}
	if !follow {
		return nil
	}
	<-ctx.Done()
	return context.Cause(ctx)
}

func (t *memTopics) Topics(context.Context, string) ([]topics.Topic, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return []topics.Topic{
		{Name: "stock", Messages: len(t.all), Bytes: 1, Has: vclock.UpTo(t.actor, uint64(len(t.all)))},
	}, nil
}
