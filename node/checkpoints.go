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

// saved is the node as a checkpoints.Backend.
type saved struct{ *shared }

var _ checkpoints.Backend = saved{}

// Checkpoints returns what saves at this node, and ends with it.
func (n *Node) Checkpoints() checkpoints.Backend { return saved{n.shared} }

// confirmTime bounds the wait for a confirmation where the caller sets no bound. After it
// the change is stored here only, and the caller knows.
const confirmTime = 10 * time.Second

// answer is what a change ends with.
type answer struct {
	receipt peers.Receipt
	err     error
	stored  <-chan struct{} // closed when the answer may be told; nil: now
}

// confirm has a key changed, and waits until that is confirmed, or ctx ends. What is said to
// be stored here is on the disk, where there is one.
func (s *shared) confirm(ctx context.Context, k checkpoints.Key, change func(done func(peers.Receipt, error)) (cancel func())) (peers.Receipt, error) {
	ctx, stop := s.node.ending(ctx)
	defer stop()
	ctx, late := context.WithTimeoutCause(ctx, confirmTime, fmt.Errorf("not within %v", confirmTime))
	defer late()
	s.refresh() // who has just come may confirm it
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
		a = <-answers // of the cancel, or one that came first
	}
	if changed := a.err == nil || errors.Is(a.err, peers.ErrUnconfirmed); changed && !a.tellable(ctx) {
		return peers.Receipt{}, unknown(ctx)
	}
	return a.receipt, a.err
}

// tellable waits until an answer may be told; false: ctx has ended before.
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
	ctx, late := context.WithTimeoutCause(ctx, confirmTime, fmt.Errorf("not within %v", confirmTime))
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

// keys returns those that come after a key and whose lease begins with prefix, in order, at
// most most of them: with anything but tombstones or, if deleted says so, all.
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

// newest is the greatest token that something is saved under of a lease; 0: there is none.
func (s *shared) newest(lease string) (t tokens.Token) {
	s.links.quietly(func() { t = s.checkpoints.Store().Newest(lease) })
	return t
}

// look returns the keys as a reader is told of them.
func (s *shared) look(keys []checkpoints.Key) []checkpoints.View {
	views := make([]checkpoints.View, len(keys))
	s.links.quietly(func() {
		for i, k := range keys {
			views[i] = checkpoints.NewView(k, s.checkpoints.Store().State(k))
		}
	})
	return views
}

// living reports whether there is anything but tombstones.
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
			return fmt.Errorf("the watch has ended: %w", err)
		}
		slices.SortFunc(keys, checkpoints.Key.Compare)
		if err := s.tell(ctx, keys, on); err != nil {
			return err
		}
	}
}

// tell tells a watcher of some keys, as they are now.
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
