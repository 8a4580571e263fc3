package statesync

import (
	"context"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/vclock/checkpoints"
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

// ListWhenSynced returns b with a List that waits for this node's initial sync. An earlier list
// could silently omit keys.
func (s *Syncer) ListWhenSynced(b checkpoints.Backend) checkpoints.Backend { return syncedLister{b, s} }

type syncedLister struct {
	checkpoints.Backend
	syncer *Syncer
}

func (s syncedLister) List(ctx context.Context, l checkpoints.ListRequest) (checkpoints.Page, error) {
	err := l.Validate()
	if err == nil {
		err = s.syncer.awaitCaughtUp(ctx, func() ([]string, bool) {
			missing := s.syncer.InitialUnsynced()
			return missing, len(missing) == 0
		})
	}
	if err != nil {
		return checkpoints.Page{}, err
	}
	return s.Backend.List(ctx, l)
}
