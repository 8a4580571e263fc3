package client

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// stateCluster adds a real checkpoint store and fake topics to the fake cluster. cluster.mu guards
// its fields.
type stateCluster struct {
	*cluster
	store *checkpointsync.Store
	actor vclock.Actor

	puts        []checkpoints.Put // in arrival order
	missing     []string          // members that reads cannot reach
	unconfirmed bool              // writes are stored but not confirmed

	messages  []*topics.Message
	arrived   []topics.Publish // in arrival order
	more      chan struct{}    // closed at the next message
	severed   chan struct{}    // closed when all subscriptions break
	starts    []vclock.Context // starting position of each subscription
	discarded vclock.Context   // messages no longer retained
}

func inStateBubble(t *testing.T, f func(t *testing.T, s *stateCluster, a *Client)) {
	t.Helper()
	inBubble(t, func(t *testing.T, c *cluster) {
		actor := vclock.Actor{1}
		s := &stateCluster{
			cluster: c, store: checkpointsync.NewStore(actor, checkpoints.DefaultLimits(), nil), actor: actor,
			more: make(chan struct{}), severed: make(chan struct{}),
		}
		a := New(s, WithClock(clock.NewRuntime()))
		defer closeClient(t, a)
		f(t, s, a)
	})
}

func (s *stateCluster) Checkpoints() checkpoints.Backend { return fakeCheckpoints{s} }
func (s *stateCluster) Topics() topics.Backend           { return fakeTopics{s} }

type valueOrError[T any] struct {
	value T
	err   error
}

// serveState is serveRead for handlers that can fail.
func serveState[T any](s *stateCluster, ctx context.Context, op string, handle func() (T, error)) (T, error) {
	a, err := serveRead(s.cluster, ctx, call{op: op}, func() valueOrError[T] {
		v, err := handle()
		return valueOrError[T]{v, err}
	})
	return a.value, errors.Join(err, a.err)
}

type fakeCheckpoints struct{ *stateCluster }

func (s fakeCheckpoints) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	return serveState(s.stateCluster, ctx, "put", func() (peers.Receipt, error) {
		s.puts = append(s.puts, p)
		v, err := s.store.Put(p, nil, "n1", "aws", 1)
		if err != nil {
			return peers.Receipt{}, err
		}
		return s.confirm(peers.Receipt{Dot: v.Dot, Context: p.Next(v.Dot)}, want)
	})
}

func (s *stateCluster) confirm(r peers.Receipt, want peers.Confirmation) (peers.Receipt, error) {
	if s.unconfirmed {
		r.Confirmed, r.Missing = peers.Local, []string{"n2"}
		return peers.Receipt{}, &peers.UnconfirmedError{Receipt: r}
	}
	r.Confirmed = want
	return r, nil
}

func (s fakeCheckpoints) Get(
	ctx context.Context, k checkpoints.Key, r checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	return serveState(s.stateCluster, ctx, "read", func() (checkpoints.ReadResult, error) {
		v := checkpoints.NewView(k, s.store.State(k))
		if !r.Complete || !s.store.State(k).Context.Covers(r.Seen) {
			return checkpoints.ReadResult{}, errors.New("unexpected read options")
		}
		return checkpoints.ReadResult{View: v, Complete: s.missing == nil, Missing: s.missing}, nil
	})
}

func (s fakeCheckpoints) Drop(_ context.Context, d checkpoints.Drop, _ peers.Confirmation) (peers.Receipt, error) {
	return peers.Receipt{}, s.store.Drop(d.Key, d.Dots...)
}

func (s fakeCheckpoints) List(context.Context, checkpoints.ListRequest) (checkpoints.Page, error) {
	return checkpoints.Page{}, nil
}

func (s fakeCheckpoints) Watch(ctx context.Context, _ string, _ func(*checkpoints.View) error) error {
	<-ctx.Done()
	return context.Cause(ctx)
}

// winner returns the stored winning value.
func (s *stateCluster) winner(k *Checkpoint) checkpoints.Value {
	s.mu.Lock()
	defer s.mu.Unlock()
	return checkpoints.NewView(k.key, s.store.State(k.key)).Winner.Value
}

type fakeTopics struct{ *stateCluster }

func (s fakeTopics) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	return serveState(s.stateCluster, ctx, "publish", func() (peers.Receipt, error) {
		s.arrived = append(s.arrived, p)
		i := slices.IndexFunc(s.messages, func(m *topics.Message) bool { return m.ID == p.ID })
		if i < 0 {
			i = len(s.messages)
			s.messages = append(s.messages, &topics.Message{
				Topic: p.Topic, Dot: vclock.Dot{Actor: s.actor, Counter: uint64(i + 1)}, After: p.After, ID: p.ID,
				Payload: p.Payload, Node: "n1", Site: "aws", At: 7,
			})
			close(s.more)
			s.more = make(chan struct{})
		}
		d := s.messages[i].Dot
		return s.confirm(peers.Receipt{Dot: d, Context: p.After.Union(vclock.Dots(d))}, want)
	})
}

// sever breaks all subscriptions.
func (s *stateCluster) sever() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.severed)
	s.severed = make(chan struct{})
}

var errSevered = errors.New("the connection broke")

func (s fakeTopics) Subscribe(
	ctx context.Context, _ string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
	_, err := serveState(s.stateCluster, ctx, "subscribe", func() (struct{}, error) {
		s.starts = append(s.starts, from)
		return struct{}{}, nil
	})
	if err != nil {
		return err
	}
	s.mu.Lock()
	severed := s.severed
	s.mu.Unlock()
	for {
		s.mu.Lock()
		all, more, missed := slices.Clone(s.messages), s.more, s.discarded.Minus(from)
		s.mu.Unlock()
		if !missed.IsEmpty() {
			from = from.Union(missed)
			if err := on(topics.Event{Position: from, Missed: missed}); err != nil {
				return err
			}
		}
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
		select {
		case <-more:
		case <-severed:
			return errSevered
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func (s fakeTopics) Topics(context.Context, string) ([]topics.Topic, error) { return nil, nil }
