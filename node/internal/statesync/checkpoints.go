package statesync

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

type checkpointBackend struct{ *Syncer }

var _ checkpoints.Backend = checkpointBackend{}

// Checkpoints returns the checkpoint API.
func (s *Syncer) Checkpoints() checkpoints.Backend { return checkpointBackend{s} }

// confirmTimeout limits the wait for a confirmation. After it, the caller learns that the write is
// not confirmed.
const confirmTimeout = 10 * time.Second

type writeResult struct {
	receipt peers.Receipt
	err     error
	stored  <-chan struct{} // closed when the write is on disk; nil if it already is
}

// request starts an operation of a replica and returns its result. If ctx ends first, it cancels the
// operation, which must then report a result too.
func request[T any](ctx context.Context, l *linkSet, start func(done func(T)) (cancel func())) T {
	results := make(chan T, 1)
	var cancel func()
	l.update(func() { cancel = start(func(r T) { results <- r }) })
	select {
	case r := <-results:
		return r
	case <-ctx.Done():
		l.update(cancel)
		return <-results
	}
}

// confirm applies a change to a key and waits until it is confirmed or ctx ends. It reports a
// change as stored locally only once it is on disk.
func (s *Syncer) confirm(
	ctx context.Context, k checkpoints.Key, change func(done func(peers.Receipt, error)) (cancel func()),
) (peers.Receipt, error) {
	s.Refresh() // a member that just joined may confirm the change
	a := request(ctx, s.links, func(done func(writeResult)) func() {
		return change(func(r peers.Receipt, err error) { done(writeResult{r, err, s.flusher.storedKey(k)}) })
	})
	if changed := a.err == nil || errors.Is(a.err, peers.ErrUnconfirmed); changed && !a.waitStored(ctx) {
		return peers.Receipt{}, await.Unknown(ctx)
	}
	return a.receipt, a.err
}

// waitStored waits until the write is on disk. It returns false if ctx ends first.
func (r writeResult) waitStored(ctx context.Context) bool {
	if r.stored == nil {
		return true
	}
	select {
	case <-r.stored:
		return true
	case <-ctx.Done():
		return false
	}
}

// Put implements checkpoints.Backend.
func (s checkpointBackend) Put(
	ctx context.Context, p checkpoints.Put, want peers.Confirmation,
) (r peers.Receipt, err error) {
	if err := checkpoints.ValidateKey(p.Key); err != nil {
		return peers.Receipt{}, err
	}
	if err := s.cfg.Tokens.Verify(ctx, p.Key.Lease, p.Token, p.Proof); err != nil {
		s.cfg.Journal.RecordRejected(p, err)
		return peers.Receipt{}, err
	}

	ctx, stop := s.callContext(ctx)
	defer stop()
	if m := s.watermarks(); m != nil {
		r, err = s.putWithWatermark(ctx, m, p, want)
	} else {
		r, err = s.put(ctx, p, strict(want))
	}

	s.cfg.Journal.RecordRejected(p, err)
	return s.writeResponse(r, err)
}

// writeResponse reports an unconfirmed write on a stopping member as an unknown outcome. The member may have cut the
// wait short, and a client retries only that error at another member.
func (s *Syncer) writeResponse(r peers.Receipt, err error) (peers.Receipt, error) {
	stopping := s.leaving.Load() || s.ctx.Err() != nil
	if stopping && errors.Is(err, peers.ErrUnconfirmed) {
		return peers.Receipt{}, fmt.Errorf("%w: %s is stopping", leases.ErrUnknownOutcome, s.cfg.Name)
	}

	return r, err
}

func (s *Syncer) put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	quota := s.cfg.CheckpointQuota(ctx, p.Key.Lease)
	return s.confirm(ctx, p.Key, func(done func(peers.Receipt, error)) func() {
		return s.checkpoints.Put(p, quota, time.Now().UnixMilli(), want, done)
	})
}

// strict replaces peers.Auto for a write that has no watermark.
func strict(want peers.Confirmation) peers.Confirmation {
	if want == peers.Auto {
		return peers.TwoSites
	}
	return want
}

// callContext returns a context that also ends after confirmTimeout or when the node stops.
func (s *Syncer) callContext(ctx context.Context) (context.Context, func()) {
	ctx, stop := await.CallContext(ctx, s.ctx, s.cfg.Name)
	ctx, cancel := context.WithTimeoutCause(ctx, confirmTimeout, fmt.Errorf("timed out after %v", confirmTimeout))
	return ctx, func() { cancel(); stop() }
}

// Drop implements checkpoints.Backend.
func (s checkpointBackend) Drop(
	ctx context.Context, d checkpoints.Drop, want peers.Confirmation,
) (peers.Receipt, error) {
	if err := checkpoints.ValidateKey(d.Key); err != nil {
		return peers.Receipt{}, err
	}
	if err := s.cfg.Tokens.Verify(ctx, d.Key.Lease, d.Token, d.Proof); err != nil {
		return peers.Receipt{}, err
	}

	ctx, stop := s.callContext(ctx)
	defer stop()
	r, err := s.confirm(ctx, d.Key, func(done func(peers.Receipt, error)) func() {
		return s.checkpoints.Drop(d.Key, d.Dots, strict(want), done)
	})
	return s.writeResponse(r, err)
}

// Get implements checkpoints.Backend.
func (s checkpointBackend) Get(
	ctx context.Context, k checkpoints.Key, r checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	if err := checkpoints.ValidateKey(k); err != nil {
		return checkpoints.ReadResult{}, err
	}

	ctx, stop := s.callContext(ctx)
	defer stop()
	read := func(done func(checkpoints.ReadResult)) func() { return s.checkpoints.Read(k, r.Seen, r.Complete, done) }
	if m := s.watermarks(); m != nil && r.Complete {
		watermark := s.loadForRead(ctx, m, k)
		read = func(done func(checkpoints.ReadResult)) func() {
			return s.checkpoints.ReadWithWatermark(k, r.Seen, watermark, done)
		}
	}

	f := request(ctx, s.links, read)
	if !r.Complete && len(f.Missing) > 0 {
		return f, &peers.BehindError{Missing: f.Missing}
	}
	return f, nil
}

// List implements checkpoints.Backend.
func (s checkpointBackend) List(ctx context.Context, l checkpoints.ListRequest) (page checkpoints.Page, err error) {
	if err := l.Validate(); err != nil {
		return page, err
	}

	synced := func() ([]string, bool) { // an earlier list could silently omit keys
		missing := s.InitialUnsynced()
		return missing, len(missing) == 0
	}
	if err := s.awaitCaughtUp(ctx, synced); err != nil {
		return page, err
	}

	keys := s.keys(l.Prefix, l.After, l.Deleted, l.Limit+1)
	if len(keys) > l.Limit {
		keys = keys[:l.Limit]
		page.Next = keys[l.Limit-1]
	}

	for _, v := range s.views(keys) {
		listed := checkpoints.ListEntry{View: v}
		if v.Winner != nil {
			listed.Bytes = len(v.Winner.Value.Data)
		}
		page.Entries = append(page.Entries, listed)
	}
	return page, nil
}

// keys returns up to limit sorted keys that follow after and whose lease name has the prefix. It
// includes keys that have only tombstones if deleted is set.
func (s *Syncer) keys(prefix string, after checkpoints.Key, deleted bool, limit int) (keys []checkpoints.Key) {
	s.links.locked(func() {
		for k, state := range s.checkpoints.Store().After(prefix, after) {
			if len(keys) == limit {
				return
			}
			if deleted || hasLiveVersion(state) {
				keys = append(keys, k)
			}
		}
	})
	return keys
}

// NewestToken returns the highest token among a lease's checkpoints, or 0.
func (s *Syncer) NewestToken(lease string) (t tokens.Token) {
	s.links.locked(func() { t = s.checkpoints.Store().Newest(lease) })
	return t
}

func (s *Syncer) views(keys []checkpoints.Key) []checkpoints.View {
	views := make([]checkpoints.View, len(keys))
	s.links.locked(func() {
		for i, k := range keys {
			views[i] = checkpoints.NewView(k, s.checkpoints.Store().State(k))
		}
	})
	return views
}

func hasLiveVersion(s checkpoints.State) bool {
	return slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool { return !v.Value.Deleted })
}

// Watch implements checkpoints.Backend.
func (s checkpointBackend) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	if err := leases.ValidateList(prefix, "", 1); err != nil {
		return err
	}

	ctx, stop := await.CallContext(ctx, s.ctx, s.cfg.Name)
	defer stop()
	f, unsubscribe := s.keyChanges.subscribe(func(k checkpoints.Key) bool { return strings.HasPrefix(k.Lease, prefix) })
	defer unsubscribe()
	if err := s.sendViews(ctx, s.keys(prefix, checkpoints.Key{}, false, math.MaxInt), on); err != nil {
		return err
	}
	if err := on(nil); err != nil {
		return err
	}

	for {
		keys, err := s.keyChanges.take(ctx, f)
		if err != nil {
			return fmt.Errorf("watch ended: %w", err)
		}
		slices.SortFunc(keys, checkpoints.Key.Compare)
		if err := s.sendViews(ctx, keys, on); err != nil {
			return err
		}
	}
}

// sendViews sends the current state of the keys to a watcher.
func (s checkpointBackend) sendViews(
	ctx context.Context, keys []checkpoints.Key, on func(*checkpoints.View) error,
) error {
	for chunk := range slices.Chunk(keys, batchSize) {
		for _, v := range s.views(chunk) {
			if err := cmp.Or(context.Cause(ctx), on(&v)); err != nil {
				return err
			}
		}
	}
	return nil
}
