package statesync

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

type topicBackend struct{ *Syncer }

var _ topics.Backend = topicBackend{}

// Topics returns the topic API.
func (s *Syncer) Topics() topics.Backend { return topicBackend{s} }

// PublishJournal appends a message to the journal topic without waiting for confirmation.
func (s *Syncer) PublishJournal(payload []byte) (err error) {
	s.links.update(func() {
		_, err = s.topics.PublishReserved(topics.Journal, payload, time.Now().UnixMilli())
	})
	return err
}

// confirmDeadline returns when to stop waiting for confirmation, in time to respond before ctx
// ends.
func (s *Syncer) confirmDeadline(ctx context.Context) clock.Instant {
	wait := confirmTimeout
	if end, ok := ctx.Deadline(); ok {
		wait = min(wait, max(time.Until(end)-tickInterval-100*time.Millisecond, 0))
	}
	return s.cfg.Clock.Now().Add(wait)
}

// Publish implements topics.Backend.
func (s topicBackend) Publish(ctx context.Context, p topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	ctx, stop := await.CallContext(ctx, s.ctx, s.cfg.Name)
	defer stop()
	s.Refresh()
	results := make(chan writeResult, 1)
	p.At = time.Now().UnixMilli()
	if p.ID.Publisher != [16]byte{} {
		// A subscriber who knew the ID could make the publisher's next messages look like retries.
		sum := sha256.Sum256(p.ID.Publisher[:])
		p.ID.Publisher = [16]byte(sum[:])
	}

	quota := s.cfg.TopicQuota(ctx, p.Topic)
	until := s.confirmDeadline(ctx)
	s.links.update(func() {
		s.topics.Publish(p, quota, want, until, func(r peers.Receipt, err error) {
			results <- writeResult{r, err, s.storedMessage(r)}
		})
	})

	select {
	case a := <-results:
		if a.waitStored(ctx) {
			return a.receipt, a.err
		}
	case <-ctx.Done():
	}
	return peers.Receipt{}, await.Unknown(ctx)
}

// storedMessage is like flusher.stored for a published message. The caller must hold linkSet.mu.
func (s *Syncer) storedMessage(r peers.Receipt) <-chan struct{} {
	// A peer can have this process's message only if it is already on disk here.
	if atPeer := len(r.Missing) < len(s.members)-1; r.Dot.IsZero() || r.Dot.Actor == s.actor && atPeer {
		return nil
	}
	return s.flusher.stored()
}

// batchSize is the number of messages or keys read per lock acquisition.
const batchSize = 256

// Subscribe implements topics.Backend.
func (s topicBackend) Subscribe(
	ctx context.Context, topic string, from vclock.Context, follow bool, on func(topics.Event) error,
) error {
	ctx, stop := await.CallContext(ctx, s.ctx, s.cfg.Name)
	defer stop()
	f, unsubscribe := s.topicChanges.subscribe(func(t string) bool { return t == topic })
	defer unsubscribe()
	if !follow {
		if err := s.awaitCaughtUp(ctx, s.topicsCaughtUp); err != nil {
			return err
		}
	}

	var reader *topicsync.Reader
	s.links.locked(func() { reader = s.topics.Reader(topic, from) })
	verified := false
	verifyAt := s.cfg.Clock.Now()
	for {
		if !verified && s.cfg.Clock.Now() >= verifyAt {
			var err error
			if verified, err = s.verify(ctx, reader, on); err != nil {
				return err
			}
			verifyAt = s.cfg.Clock.Now().Add(verifyInterval)
			if !verified { // wake up for the next attempt
				clock.AfterFunc(s.cfg.Clock, verifyAt, func() { s.topicChanges.changed(topic) })
			}
		}
		b, err := s.sendBatch(reader, on)
		switch {
		case err != nil:
			return err
		case b.More:
		case !follow && !b.Blocked:
			return nil
		default:
			if _, err := s.topicChanges.take(ctx, f); err != nil {
				return fmt.Errorf("subscription ended: %w", err)
			}
		}
		if ctx.Err() != nil {
			return fmt.Errorf("subscription ended: %w", context.Cause(ctx))
		}
	}
}

// verifyInterval is the time between attempts to verify a subscriber's position.
const verifyInterval = 2 * time.Second

// verify waits briefly for the messages that the subscriber read on other members, so that duplicate
// publishes are not delivered again. It tells the subscriber if they were lost. It returns false if
// a member that might have them did not respond; delivery then still stays in causal order.
func (s topicBackend) verify(ctx context.Context, reader *topicsync.Reader, on func(topics.Event) error) (bool, error) {
	results := make(chan error, 1)
	var loss topics.Event
	until := s.cfg.Clock.Now().Add(catchUpTimeout)
	s.links.update(func() {
		reader.Verify(until, func(lost vclock.Context, err error) {
			loss = topics.Event{Position: reader.Position(), Missed: lost}
			results <- err
		})
	})

	select {
	case err := <-results:
		if errors.Is(err, peers.ErrBehind) {
			return false, nil
		}
		if loss.Lost() {
			err = on(loss)
		}
		return true, err
	case <-ctx.Done():
		return false, context.Cause(ctx)
	}
}

func (s topicBackend) sendBatch(reader *topicsync.Reader, on func(topics.Event) error) (b topicsync.Batch, err error) {
	var before vclock.Context
	s.links.update(func() {
		before = reader.Position()
		b = reader.Read(batchSize)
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
func (s topicBackend) Topics(ctx context.Context, prefix string) (all []topics.Topic, err error) {
	if err := s.awaitCaughtUp(ctx, s.topicsCaughtUp); err != nil {
		return nil, err
	}
	s.links.locked(func() {
		for _, t := range s.topics.Topics() {
			if strings.HasPrefix(t.Name, prefix) {
				all = append(all, t)
			}
		}
	})
	return all, nil
}
