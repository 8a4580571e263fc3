package node

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/topicsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

type published struct{ *shared }

var _ topics.Backend = published{}

// Topics returns this node's topic backend. It is valid until the node is closed.
func (n *Node) Topics() topics.Backend { return published{n.shared} }

// confirmDeadline returns when to stop waiting for confirmation, in time to respond before ctx
// ends.
func (s *shared) until(ctx context.Context) clock.Instant {
	wait := confirmTime
	if end, bounded := ctx.Deadline(); bounded {
		wait = min(wait, max(time.Until(end)-shareEvery-100*time.Millisecond, 0))
	}
	return s.node.clock.Now().Add(wait)
}

// Publish implements topics.Backend.
func (s published) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	ctx, stop := s.node.ending(ctx)
	defer stop()
	s.refresh()
	answers := make(chan answer, 1)
	p.At = time.Now().UnixMilli()
	until := s.until(ctx)
	s.links.with(func() {
		s.topics.Publish(p, want, until, func(r peers.Receipt, err error) { answers <- answer{receipt: r, err: err} })
	})
	select {
	case a := <-answers:
		return a.receipt, a.err
	case <-ctx.Done():
		return peers.Receipt{}, unknown(ctx)
	}
}

// batchSize is the number of messages or keys read per lock acquisition.
const batch = 256

// Subscribe implements topics.Backend.
func (s published) Subscribe(ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error) error {
	ctx, stop := s.node.ending(ctx)
	defer stop()
	f, leave := s.told.follow(func(t string) bool { return t == topic })
	defer leave()
	if err := s.await(ctx, topic, from); err != nil {
		return err
	}
	var reader *topicsync.Reader
	s.links.quietly(func() { reader = s.topics.Reader(topic, from) })
	for {
		b, err := s.tell(reader, on)
		switch {
		case err != nil:
			return err
		case b.More:
		case !follow && !b.Blocked:
			return nil
		default:
			if _, err := s.shared.told.take(ctx, f); err != nil {
				return fmt.Errorf("subscription ended: %w", err)
			}
		}
		if ctx.Err() != nil {
			return fmt.Errorf("subscription ended: %w", context.Cause(ctx))
		}
	}
}

// catchUp waits briefly for the messages that the subscriber read on other members, so that
// duplicate publishes are not delivered again. Delivery stays in causal order if it times out.
func (s published) await(ctx context.Context, topic string, from vclock.Context) error {
	answers := make(chan error, 1)
	until := s.node.clock.Now().Add(2 * time.Second)
	s.links.with(func() { s.topics.Await(topic, from, until, func(err error) { answers <- err }) })
	select {
	case err := <-answers:
		if errors.Is(err, peers.ErrBehind) {
			return nil
		}
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (s published) tell(reader *topicsync.Reader, on func(topics.Event) error) (b topicsync.Batch, err error) {
	var before vclock.Context
	s.links.with(func() {
		before = reader.Position()
		b = reader.Read(batch)
	})
	if !b.Missed.IsEmpty() {
		if err := on(topics.Event{Position: before.Union(b.Missed), Missed: b.Missed}); err != nil {
			return b, err
		}
	}
	for _, d := range b.Deliveries {
		if err := on(topics.Event{Position: d.Position, Message: d.Message}); err != nil {
			return b, err
		}
	}
	return b, nil
}

// Topics implements topics.Backend.
func (s published) Topics(_ context.Context, prefix string) (all []topics.Topic, err error) {
	s.links.quietly(func() {
		for _, t := range s.shared.topics.Topics() {
			if strings.HasPrefix(t.Name, prefix) {
				all = append(all, t)
			}
		}
	})
	return all, nil
}
