package client

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// sharing is a cluster of one member that keeps checkpoints, by the true Store, and
// topics. What c.mu guards is guarded by it here too.
type sharing struct {
	*cluster
	store *checkpointsync.Store
	actor vclock.Actor

	puts        []checkpoints.Put // that have arrived, in order
	missing     []string          // whom a complete read does not hear; nil: nobody
	unconfirmed bool              // nothing comes further than this member

	messages  []*topics.Message
	arrived   []topics.Publish // in order
	more      chan struct{}    // closed at the next message
	severed   chan struct{}    // closed when all subscriptions break
	asked     []vclock.Context // from where they began
	forgotten vclock.Context   // messages that are kept no longer
}

func shareInBubble(t *testing.T, f func(t *testing.T, s *sharing, a *Client)) {
	t.Helper()
	inBubble(t, func(t *testing.T, c *cluster) {
		actor := vclock.Actor{1}
		s := &sharing{cluster: c, store: checkpointsync.NewStore(actor, checkpoints.DefaultLimits(), nil), actor: actor, more: make(chan struct{}), severed: make(chan struct{})}
		a := New(s, WithClock(clock.NewRuntime()))
		defer closing(t, a)
		f(t, s, a)
	})
}

func (s *sharing) Checkpoints() checkpoints.Backend { return savingOf{s} }
func (s *sharing) Topics() topics.Backend           { return tellingOf{s} }

// answered is an answer with an error in it.
type answered[T any] struct {
	value T
	err   error
}

// served is consulted of what may be refused.
func served[T any](s *sharing, ctx context.Context, op string, answer func() (T, error)) (T, error) {
	a, err := consulted(s.cluster, ctx, call{op: op}, func() answered[T] {
		v, err := answer()
		return answered[T]{v, err}
	})
	return a.value, errors.Join(err, a.err)
}

type savingOf struct{ *sharing }

func (s savingOf) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	return served(s.sharing, ctx, "put", func() (peers.Receipt, error) {
		s.puts = append(s.puts, p)
		v, err := s.store.Put(p, "n1", "aws", 1)
		if err != nil {
			return peers.Receipt{}, err
		}
		return s.confirm(peers.Receipt{Dot: v.Dot, Context: p.Next(v.Dot)}, want)
	})
}

func (s *sharing) confirm(r peers.Receipt, want peers.Confirmation) (peers.Receipt, error) {
	if s.unconfirmed {
		r.Confirmed, r.Missing = peers.Local, []string{"n2"}
		return peers.Receipt{}, &peers.UnconfirmedError{Receipt: r}
	}
	r.Confirmed = want
	return r, nil
}

func (s savingOf) Get(ctx context.Context, k checkpoints.Key, r checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
	return served(s.sharing, ctx, "read", func() (checkpoints.ReadResult, error) {
		v := checkpoints.NewView(k, s.store.State(k))
		if !r.Complete || !s.store.State(k).Context.Covers(r.Seen) {
			return checkpoints.ReadResult{}, errors.New("a read that is not as it is to be")
		}
		return checkpoints.ReadResult{View: v, Complete: s.missing == nil, Missing: s.missing}, nil
	})
}

func (s savingOf) Drop(_ context.Context, k checkpoints.Key, dots []vclock.Dot, _ peers.Confirmation) (peers.Receipt, error) {
	return peers.Receipt{}, s.store.Drop(k, dots...)
}

func (s savingOf) List(context.Context, checkpoints.ListRequest) (checkpoints.Page, error) {
	return checkpoints.Page{}, nil
}

func (s savingOf) Watch(ctx context.Context, _ string, _ func(*checkpoints.View) error) error {
	<-ctx.Done()
	return context.Cause(ctx)
}

// winner is what the member has.
func (s *sharing) winner(k *Checkpoint) checkpoints.Value {
	s.mu.Lock()
	defer s.mu.Unlock()
	return checkpoints.NewView(k.key, s.store.State(k.key)).Winner.Value
}

type tellingOf struct{ *sharing }

func (s tellingOf) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	return served(s.sharing, ctx, "publish", func() (peers.Receipt, error) {
		s.arrived = append(s.arrived, p)
		i := slices.IndexFunc(s.messages, func(m *topics.Message) bool { return m.ID == p.ID })
		if i < 0 {
			i = len(s.messages)
			s.messages = append(s.messages, &topics.Message{
				Topic: p.Topic, Dot: vclock.Dot{Actor: s.actor, Counter: uint64(i + 1)}, After: p.After, ID: p.ID, Payload: p.Payload, Node: "n1", Site: "aws", At: 7,
			})
			close(s.more)
			s.more = make(chan struct{})
		}
		d := s.messages[i].Dot
		return s.confirm(peers.Receipt{Dot: d, Context: p.After.Union(vclock.Dots(d))}, want)
	})
}

// sever breaks all subscriptions.
func (s *sharing) sever() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.severed)
	s.severed = make(chan struct{})
}

var errSevered = errors.New("the connection broke")

func (s tellingOf) Subscribe(ctx context.Context, _ string, from vclock.Context, follow bool, on func(topics.Event) error) error {
	_, err := served(s.sharing, ctx, "subscribe", func() (struct{}, error) {
		s.asked = append(s.asked, from)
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
		all, more, missed := slices.Clone(s.messages), s.more, s.forgotten.Minus(from)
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

func (s tellingOf) Topics(context.Context, string) ([]topics.Topic, error) { return nil, nil }
