package node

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
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

type saved struct{ *shared }

var _ checkpoints.Backend = saved{}

// Checkpoints returns this node's checkpoint backend. It is valid until the node is closed.
func (n *Node) Checkpoints() checkpoints.Backend { return saved{n.shared} }

// confirmTimeout limits the wait for a confirmation. After it, the caller learns that the write is
// not confirmed.
const confirmTime = 10 * time.Second

type answer struct {
	receipt peers.Receipt
	err     error
	stored  <-chan struct{} // closed when the write is on disk; nil if it already is
}

// confirm applies a change to a key and waits until it is confirmed or ctx ends. It reports a
// change as stored locally only once it is on disk.
func (s *shared) confirm(ctx context.Context, k checkpoints.Key, change func(done func(peers.Receipt, error)) (cancel func())) (peers.Receipt, error) {
	ctx, stop := s.node.ending(ctx)
	defer stop()
	ctx, late := context.WithTimeoutCause(ctx, confirmTime, fmt.Errorf("timed out after %v", confirmTime))
	defer late()
	s.refresh() // a member that just joined may confirm the change
	answers := make(chan answer, 1)
	var cancel func()
	s.links.with(func() {
		cancel = change(func(r peers.Receipt, err error) { answers <- answer{r, err, s.flusher.storedKey(k)} })
	})
	var a answer
	select {
	case a = <-answers:
	case <-ctx.Done():
		s.links.with(cancel)
		a = <-answers // from cancel, unless the write completed first
	}
	if changed := a.err == nil || errors.Is(a.err, peers.ErrUnconfirmed); changed && !a.tellable(ctx) {
		return peers.Receipt{}, unknown(ctx)
	}
	return a.receipt, a.err
}

// waitStored waits until the write is on disk. It returns false if ctx ends first.
func (a answer) tellable(ctx context.Context) bool {
	if a.stored == nil {
		return true
	}
	select {
	case <-a.stored:
		return true
	case <-ctx.Done():
		return false
	}
}

// Put implements checkpoints.Backend.
func (s saved) Put(ctx context.Context, p checkpoints.Put, want peers.Confirmation) (peers.Receipt, error) {
	if err := checkpoints.ValidateKey(p.Key); err != nil {
		return peers.Receipt{}, err
	}
	if p.Token == 0 || p.Token > tokens.Max {
		return peers.Receipt{}, &leases.InvalidError{Field: "token", Value: fmt.Sprint(uint64(p.Token)), Want: fmt.Sprintf("1 to %d", uint64(tokens.Max))}
	}
	if err := s.node.admit(ctx, p.Key.Lease, p.Token); err != nil {
		s.node.refused(p, err)
		return peers.Receipt{}, err
	}
	r, err := s.confirm(ctx, p.Key, func(done func(peers.Receipt, error)) func() {
		return s.checkpoints.Put(p, time.Now().UnixMilli(), want, done)
	})
	s.node.refused(p, err)
	return r, err
}

// Drop implements checkpoints.Backend.
func (s saved) Drop(ctx context.Context, k checkpoints.Key, dots []vclock.Dot, want peers.Confirmation) (peers.Receipt, error) {
	if err := checkpoints.ValidateKey(k); err != nil {
		return peers.Receipt{}, err
	}
	return s.confirm(ctx, k, func(done func(peers.Receipt, error)) func() { return s.checkpoints.Drop(k, dots, want, done) })
}

// Get implements checkpoints.Backend.
func (s saved) Get(ctx context.Context, k checkpoints.Key, r checkpoints.ReadRequest) (checkpoints.ReadResult, error) {
	if err := checkpoints.ValidateKey(k); err != nil {
		return checkpoints.ReadResult{}, err
	}
	ctx, stop := s.node.ending(ctx)
	defer stop()
	ctx, late := context.WithTimeoutCause(ctx, confirmTime, fmt.Errorf("timed out after %v", confirmTime))
	defer late()
	answers := make(chan checkpoints.ReadResult, 1)
	var cancel func()
	s.links.with(func() {
		cancel = s.checkpoints.Read(k, r.Seen, r.Complete, func(f checkpoints.ReadResult) { answers <- f })
	})
	var f checkpoints.ReadResult
	select {
	case f = <-answers:
	case <-ctx.Done():
		s.links.with(cancel)
		f = <-answers
	}
	if !r.Complete && len(f.Missing) > 0 {
		return f, &peers.BehindError{Missing: f.Missing}
	}
	return f, nil
}

// List implements checkpoints.Backend.
func (s saved) List(_ context.Context, l checkpoints.ListRequest) (page checkpoints.Page, err error) {
	if err := l.Validate(); err != nil {
		return page, err
	}
	keys := s.keys(l.Prefix, l.After, l.Deleted, l.Limit+1)
	if len(keys) > l.Limit {
		keys = keys[:l.Limit]
		page.Next = keys[l.Limit-1]
	}
	for _, v := range s.look(keys) {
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
func (s *shared) keys(prefix string, after checkpoints.Key, deleted bool, most int) (keys []checkpoints.Key) {
	s.links.quietly(func() {
		for k, state := range s.checkpoints.Store().After(prefix, after) {
			if len(keys) == most {
				return
			}
			if deleted || living(state) {
				keys = append(keys, k)
			}
		}
	})
	return keys
}

// NewestToken returns the highest token among a lease's checkpoints, or 0.
func (s *shared) newest(lease string) (t tokens.Token) {
	s.links.quietly(func() { t = s.checkpoints.Store().Newest(lease) })
	return t
}

func (s *shared) look(keys []checkpoints.Key) []checkpoints.View {
	views := make([]checkpoints.View, len(keys))
	s.links.quietly(func() {
		for i, k := range keys {
			views[i] = checkpoints.NewView(k, s.checkpoints.Store().State(k))
		}
	})
	return views
}

func living(s checkpoints.State) bool {
	return slices.ContainsFunc(s.Versions, func(v checkpoints.Version) bool { return !v.Value.Deleted })
}

// Watch implements checkpoints.Backend.
func (s saved) Watch(ctx context.Context, prefix string, on func(*checkpoints.View) error) error {
	if err := leases.ValidateList(prefix, "", 1); err != nil {
		return err
	}
	ctx, stop := s.node.ending(ctx)
	defer stop()
	f, leave := s.saved.follow(func(k checkpoints.Key) bool { return strings.HasPrefix(k.Lease, prefix) })
	defer leave()
	if err := s.tell(ctx, s.keys(prefix, checkpoints.Key{}, false, math.MaxInt), on); err != nil {
		return err
	}
	if err := on(nil); err != nil {
		return err
	}
	for {
		keys, err := s.shared.saved.take(ctx, f)
		if err != nil {
			return fmt.Errorf("watch ended: %w", err)
		}
		slices.SortFunc(keys, checkpoints.Key.Compare)
		if err := s.tell(ctx, keys, on); err != nil {
			return err
		}
	}
}

// sendViews sends the current state of the keys to a watcher.
func (s saved) tell(ctx context.Context, keys []checkpoints.Key, on func(*checkpoints.View) error) error {
	for some := range slices.Chunk(keys, batch) {
		for _, v := range s.look(some) {
			if err := cmp.Or(context.Cause(ctx), on(&v)); err != nil {
				return err
			}
		}
	}
	return nil
}
