package statesync

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/state/arbiterqueue"
	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// optionalTimeout limits arbiter calls that a request may be able to do without.
	optionalTimeout = 2 * time.Second
	// allTimeout is how long each round of a put waits for all members in order to avoid an arbiter write.
	allTimeout = 250 * time.Millisecond
)

// watermarks stores one watermark per checkpoint in the arbiter. A watermark only increases, and it
// always names a write that a member has stored, so a register write that lands late is harmless.
type watermarks struct{ store arbiter.Store }

// watermarkData is the content of a register. Lease and Name are for operators.
type watermarkData struct {
	Lease   string       `json:"lease"`
	Name    string       `json:"name"`
	Token   tokens.Token `json:"token"`
	N       uint64       `json:"n"`
	Writer  []byte       `json:"writer"`
	Deleted bool         `json:"deleted,omitempty"`
	Exact   bool         `json:"exact,omitempty"`
}

// watermarks returns nil if the cluster has no arbiter.
func (s *Syncer) watermarks() *watermarks {
	if store := s.cfg.Membership.Arbiter(); store != nil {
		return &watermarks{store}
	}
	return nil
}

func (m *watermarks) key(k checkpoints.Key) string {
	return fmt.Sprintf("checkpoints/%x", sha256.Sum256(checkpointsync.AppendKey(nil, k)))
}

// load returns a key's watermark and the version that a write must replace.
func (m *watermarks) load(
	ctx context.Context, k checkpoints.Key,
) (checkpointsync.LoadedWatermark, arbiter.Version, error) {
	reg, err := m.store.Load(ctx, m.key(k))
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return checkpointsync.LoadedWatermark{Damaged: true}, d.Version, nil
	}
	if err != nil || reg.Version == 0 {
		return checkpointsync.LoadedWatermark{Unavailable: err != nil}, 0, err
	}

	var d watermarkData
	if json.Unmarshal(reg.Data, &d) != nil || d.Token == 0 || len(d.Writer) != len(checkpoints.Writer{}) {
		return checkpointsync.LoadedWatermark{Damaged: true}, reg.Version, nil
	}

	w := checkpointsync.Watermark{
		Token: d.Token, N: d.N, Writer: checkpoints.Writer(d.Writer), Deleted: d.Deleted, Exact: d.Exact,
	}
	return checkpointsync.LoadedWatermark{Watermark: w}, reg.Version, nil
}

// loadForRead returns a key's watermark, which counts as unavailable if a loss may have removed or lowered it.
func (s *Syncer) loadForRead(ctx context.Context, m *watermarks, k checkpoints.Key) checkpointsync.LoadedWatermark {
	ctx, cancel := optionalContext(ctx)
	defer cancel()
	watermark, _, _ := m.load(ctx, k) // watermark shows a failure
	paused, err := s.cfg.Membership.Paused(ctx)
	watermark.Paused = paused
	watermark.Unavailable = watermark.Unavailable || paused || err != nil
	return watermark
}

// raise ensures that a key's watermark is at least that of the put.
func (m *watermarks) raise(ctx context.Context, k checkpoints.Key, put *checkpointsync.PutSequence) error {
	ctx = arbiterqueue.WithRequest(ctx)
	w := put.Watermark()
	data, _ := json.Marshal(watermarkData{k.Lease, k.Name, w.Token, w.N, w.Writer[:], w.Deleted, w.Exact})
	for {
		found, version, err := m.load(ctx, k)
		if err != nil {
			return err
		}
		if must, err := put.MustRaise(found.Watermark); !must {
			return err
		}
		err = m.store.CompareAndSwap(ctx, m.key(k), version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: data})
		if !errors.Is(err, arbiter.ErrConflict) {
			return err
		}
	}
}

// raiseBriefly is like raise, but limits the wait and accepts a watermark with a later token.
func (m *watermarks) raiseBriefly(ctx context.Context, k checkpoints.Key, put *checkpointsync.PutSequence) error {
	ctx, cancel := optionalContext(ctx)
	defer cancel()
	if err := m.raise(ctx, k, put); !errors.Is(err, checkpoints.ErrStale) {
		return err
	}
	return nil
}

// optionalContext leaves at least half of ctx's remaining time for the rest of the request.
func optionalContext(ctx context.Context) (context.Context, context.CancelFunc) {
	limit := optionalTimeout
	if end, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(end)/2)
	}
	return context.WithTimeout(ctx, limit)
}

// putWithWatermark performs the steps of a put in a cluster with an arbiter.
func (s *Syncer) putWithWatermark(
	ctx context.Context, m *watermarks, p checkpoints.Put, want peers.Confirmation,
) (peers.Receipt, error) {
	var put *checkpointsync.PutSequence
	s.links.locked(func() { put = s.checkpoints.StartPut(p, want) })
	for put.Step() != checkpointsync.Finished {
		var r peers.Receipt
		var err error
		switch put.Step() {
		case checkpointsync.CheckWatermark:
			brief, cancel := context.WithTimeout(ctx, optionalTimeout/4)
			found, _, _ := m.load(brief, p.Key) // a failure skips the check
			cancel()
			err = put.CheckNotDeleted(found.Watermark)
		case checkpointsync.VerifyToken:
			err = s.cfg.Tokens.VerifyCurrent(ctx, p.Key.Lease, p.Token)
		case checkpointsync.StoreLocal:
			r, err = s.put(ctx, p, peers.Local)
		case checkpointsync.TryStoreAll:
			brief, cancel := context.WithTimeout(ctx, allTimeout)
			r, err = s.put(brief, p, peers.All)
			cancel()
		case checkpointsync.StoreWanted:
			r, err = s.put(ctx, p, want)
		case checkpointsync.Recheck:
			err = s.recheck(ctx, put)
		case checkpointsync.RaiseWatermark:
			err = m.raise(ctx, p.Key, put)
		case checkpointsync.TryRaise:
			err = m.raiseBriefly(ctx, p.Key, put)
		}
		s.links.locked(func() { put.Advance(r, err) })
	}
	return put.Result()
}

// recheck performs the step checkpointsync.Recheck.
func (s *Syncer) recheck(ctx context.Context, put *checkpointsync.PutSequence) error {
	ctx, stop := context.WithTimeout(ctx, allTimeout)
	defer stop()
	return request(ctx, s.links, put.Recheck)
}
