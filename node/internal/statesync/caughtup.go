package statesync

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// catchUpTimeout limits how long a read waits for peers. Clients wait longer for a member.
	catchUpTimeout = 2 * time.Second
	catchUpPoll    = 20 * time.Millisecond
)

// awaitCaughtUp waits until check succeeds. On timeout it returns a *peers.BehindError with the
// members that check named.
func (s *Syncer) awaitCaughtUp(ctx context.Context, check func() (missing []string, ok bool)) error {
	ctx, stop := await.CallContext(ctx, s.ctx, s.cfg.Name)
	defer stop()
	for deadline := s.cfg.Clock.Now().Add(catchUpTimeout); ; {
		missing, ok := check()
		if ok {
			return nil
		}
		now := s.cfg.Clock.Now()
		if now >= deadline {
			return &peers.BehindError{Missing: missing}
		}
		if clock.Wait(ctx, s.cfg.Clock, now.Add(catchUpPoll)) != nil {
			return context.Cause(ctx)
		}
	}
}

func (s *Syncer) topicsCaughtUp() (missing []string, ok bool) {
	s.links.locked(func() { missing, ok = s.topics.CaughtUp() })
	return missing, ok
}
