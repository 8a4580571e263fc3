package statesync

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

const (
	// optionalTimeout limits arbiter calls that a request may be able to do without.
	optionalTimeout = 2 * time.Second
	// allTimeout is how long a put waits for all members in order to avoid an arbiter write.
	allTimeout = 250 * time.Millisecond
)

// watermarks stores one watermark per checkpoint in the arbiter. A watermark only increases, and it
// always names a write that a member has stored, so a register write that lands late is harmless.
type watermarks struct {
	store  arbiter.Store
	prefix string
}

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
	if store, prefix := s.cfg.Membership.Arbiter(); store != nil {
		return &watermarks{store, prefix}
	}
	return nil
}

func (m *watermarks) key(k checkpoints.Key) string {
	return fmt.Sprintf("%s%x", m.prefix, sha256.Sum256(checkpointsync.AppendKey(nil, k)))
}

// load returns a key's record and the version that a write must replace.
func (m *watermarks) load(ctx context.Context, k checkpoints.Key) (checkpointsync.Record, arbiter.Version, error) {
	reg, err := m.store.Load(ctx, m.key(k))
	if d, ok := errors.AsType[*arbiter.DamagedError](err); ok {
		return checkpointsync.Record{Damaged: true}, d.Version, nil
	}
	if err != nil || reg.Version == 0 {
		return checkpointsync.Record{Unavailable: err != nil}, 0, err
	}
	var d watermarkData
	if json.Unmarshal(reg.Data, &d) != nil || d.Token == 0 || len(d.Writer) != len(checkpoints.Writer{}) {
		return checkpointsync.Record{Damaged: true}, reg.Version, nil
	}
	w := checkpointsync.Watermark{Token: d.Token, N: d.N, Writer: checkpoints.Writer(d.Writer), Deleted: d.Deleted, Exact: d.Exact}
	return checkpointsync.Record{Watermark: w}, reg.Version, nil
}

// raise ensures that a key's watermark is at least w. It returns a *checkpoints.StaleError if the
// watermark has a higher token.
func (m *watermarks) raise(ctx context.Context, k checkpoints.Key, w checkpointsync.Watermark) error {
	data, _ := json.Marshal(watermarkData{k.Lease, k.Name, w.Token, w.N, w.Writer[:], w.Deleted, w.Exact})
	for {
		found, version, err := m.load(ctx, k)
		switch {
		case err != nil:
			return err
		case found.Token > w.Token:
			return &checkpoints.StaleError{Lease: k.Lease, Token: w.Token, Known: found.Token}
		case found.Compare(w) >= 0:
			return nil
		}
		err = m.store.CompareAndSwap(ctx, m.key(k), version, arbiter.Write{Nonce: arbiter.NewNonce(), Data: data})
		if !errors.Is(err, arbiter.ErrConflict) {
			return err
		}
	}
}

// checkNotBelow rejects a write that ranks below a recorded delete, for a key of which this member has
// no version. With the tombstone compacted, that write would win but never reach the watermark.
func (m *watermarks) checkNotBelow(ctx context.Context, k checkpoints.Key, w checkpointsync.Watermark) error {
	ctx, cancel := context.WithTimeout(ctx, optionalTimeout/4)
	defer cancel()
	if found, _, _ := m.load(ctx, k); found.Deleted && found.Token == w.Token && found.Compare(w) > 0 {
		return &leases.InvalidError{Field: "n", Value: fmt.Sprint(w.N), Want: fmt.Sprintf("more than %d, because the checkpoint was deleted since; read it again", found.N)}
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

// putRecorded stores and confirms p, and then raises its watermark if that is needed.
func (s *Syncer) putRecorded(ctx context.Context, m *watermarks, p checkpoints.Put, want peers.Confirmation) (r peers.Receipt, err error) {
	w := checkpointsync.Watermark{Token: p.Token, N: p.N, Writer: p.Writer, Deleted: p.Delete}
	var recorder *checkpointsync.Recorder
	var tryAll, absent bool
	s.links.locked(func() {
		recorder, w.Exact = s.recorder, !s.checkpoints.Durable()
		if absent = checkpoints.NewView(p.Key, s.checkpoints.Store().State(p.Key)).Winner == nil; absent {
			recorder.Forget(p.Key)
		}
		tryAll = w.Exact && want != peers.Local && recorder.Follows(p.Key, w) && s.checkpoints.AllConnected()
	})
	if absent {
		if err := m.checkNotBelow(ctx, p.Key, w); err != nil {
			return r, err
		}
	}
	if p.Delete { // even an unconfirmed tombstone can be compacted, which must not look like a loss
		if err := s.cfg.Tokens.VerifyCurrent(ctx, p.Key.Lease, w.Token); err != nil {
			return r, err // a former holder must not block its successor's reads
		}
		if r, err = s.put(ctx, p, peers.Local); err == nil {
			err = unrecorded(r, m.raise(ctx, p.Key, w))
		}
		if err != nil {
			return r, err
		}
	}
	if tryAll {
		allCtx, cancel := context.WithTimeout(ctx, allTimeout)
		r, err = s.put(allCtx, p, peers.All)
		cancel()
	}
	if !tryAll || err != nil {
		if r, err = s.put(ctx, p, want); err != nil {
			return r, err
		}
	}
	var need checkpointsync.Need
	s.links.locked(func() { need = s.recorder.Need(p.Key, w, want, r.Confirmed) })
	stored := need == checkpointsync.Required
	switch {
	case r.Confirmed == peers.OneSite:
		err = s.recordOneSite(ctx, m, p.Key, w)
	case p.Delete: // recorded above
	case need == checkpointsync.Required:
		err = m.raise(ctx, p.Key, w)
	case need == checkpointsync.Optional:
		optional, cancel := optionalContext(ctx)
		stored = m.raise(optional, p.Key, w) == nil
		cancel()
	}
	if err == nil {
		s.links.locked(func() { recorder.Finish(p.Key, w, stored) })
	}
	return r, unrecorded(r, err)
}

// recordOneSite raises the watermark of a write that the other site lacks. That site may have
// granted the lease again. The first token check keeps a former holder from blocking its
// successor's reads. The second proves that any successor will see the watermark.
func (s *Syncer) recordOneSite(ctx context.Context, m *watermarks, k checkpoints.Key, w checkpointsync.Watermark) error {
	if err := s.cfg.Tokens.VerifyCurrent(ctx, k.Lease, w.Token); err != nil {
		return err
	}
	if err := m.raise(ctx, k, w); err != nil {
		return err
	}
	return s.cfg.Tokens.VerifyCurrent(ctx, k.Lease, w.Token)
}

// unrecorded converts an error from recording a write that is already stored.
func unrecorded(r peers.Receipt, err error) error {
	if err == nil || errors.Is(err, checkpoints.ErrStale) {
		return err
	}
	r.Confirmed = peers.Local
	if errors.Is(err, leases.ErrUnavailable) { // the token check failed, so the other site is needed
		return &peers.UnconfirmedError{Receipt: r}
	}
	r.Missing = append(r.Missing, checkpointsync.ArbiterName)
	return fmt.Errorf("%w (%v)", &peers.UnconfirmedError{Receipt: r}, err)
}
