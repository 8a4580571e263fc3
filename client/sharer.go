package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/nodehook/domainhook"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

const (
	// establishTime is how long a caller must last before parts move to it.
	establishTime = 30 * time.Second

	// A caller lists the leases after each change, but at most once in minListInterval, because
	// changes come in bursts. It does so at least once in maxListInterval, because a watch may lag.
	minListInterval = 100 * time.Millisecond
	maxListInterval = 5 * time.Second

	// fallbackListInterval is the time between the lists of all callers together in fallback mode.
	// There a watch shows nothing, and each list reads every shard from the arbiter.
	fallbackListInterval = time.Second

	// The delay before a failed function is called again doubles between these limits.
	minWorkBackoff = time.Second
	maxWorkBackoff = 30 * time.Second
)

// sharer is one call of Share. See share_roster.go for how the callers coordinate.
type sharer struct {
	client  *Client
	names   shareNames
	work    func(context.Context, int) error
	opts    []LeaseOption
	domains domainhook.Requester // nil unless the client uses an embedded member

	tasks sync.WaitGroup // the goroutines that serve waits for

	mu       sync.RWMutex         // guards the fields below; innermost lock
	held     map[int]*heldPart    // until the part's work has stopped and its lease is released
	roster   *roster              // the latest; nil unless serve runs
	released map[int]tokens.Token // by part, the token that this caller last released
}

// heldPart is a part whose work runs, or is stopping.
type heldPart struct {
	lease *Lease
	ctx   context.Context // ends when the work must stop
	stop  func()
}

// run takes part in the division until ctx ends or that fails permanently. A caller that loses its
// own lease stops its parts, and starts over as a new one.
func (s *sharer) run(ctx context.Context) error {
	c := s.client

	for failures := 0; ctx.Err() == nil; failures++ {
		c.pause(ctx, backoff(failures, backoffCap))

		// A caller with the wrong number must not register, or a correct one that starts just then
		// would fail too.
		if _, err := s.listWithoutConflict(ctx); err != nil {
			return err
		}

		id := leases.NewID().String()
		serve := func(ctx context.Context) error { return s.serve(ctx, id) }

		err := c.Run(ctx, s.names.caller(id), serve, s.opts...)
		if errs.IsAny(err, leases.ErrInvalid, leases.ErrClosed) || ctx.Err() != nil {
			return err
		}

		c.log.Warn("stopped all parts, and will rejoin the other callers", "share", s.names.name, "err", err)
	}

	return nil
}

// listWithoutConflict is like list, but also fails if a caller has another number of parts.
func (s *sharer) listWithoutConflict(ctx context.Context) (*roster, error) {
	r, err := s.list(ctx)
	if err != nil {
		return nil, err
	}

	return r, r.conflict
}

// serve keeps the caller's quota of parts. It returns when ctx has ended and all work has stopped.
func (s *sharer) serve(ctx context.Context, id string) error {
	// Of two callers that have just registered, at least one sees the other here.
	r, err := s.listWithoutConflict(ctx)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(ctx)
	defer s.tasks.Wait()
	defer s.setRoster(nil)
	defer cancel()

	s.tasks.Go(func() { s.establish(ctx, id) })

	for {
		s.setRoster(r)

		q := r.quotaOf(id)
		kept := s.stopSurplus(q.most)
		if err := s.takeFree(ctx, r.free(q.first), q.least-kept); err != nil {
			return err
		}

		s.awaitChange(ctx, r)

		r, err = s.list(ctx)
		if err != nil {
			return err
		}
	}
}

// establish tells the other callers once this one has lasted for establishTime.
func (s *sharer) establish(ctx context.Context, id string) {
	s.client.pause(ctx, establishTime)

	for term := range s.client.Elect(ctx, s.names.established(id), s.opts...).Terms() {
		<-term.Context().Done()
	}
}

// list returns the current roster. It fails only permanently, or when ctx ends.
func (s *sharer) list(ctx context.Context) (*roster, error) {
	for {
		held, at, err := s.tryList(ctx)
		if err == nil {
			return newRoster(s.names, held, at), nil
		}
		if !errors.Is(err, leases.ErrExhausted) || ctx.Err() != nil {
			return nil, err
		}

		s.client.pause(ctx, maxListInterval)
	}
}

func (s *sharer) tryList(ctx context.Context) (held []leases.State, first leases.Position, _ error) {
	for page, err := range s.client.Pages(ctx, s.names.prefix()) {
		if err != nil {
			return nil, leases.Position{}, err
		}
		if first == (leases.Position{}) {
			first = page.At
		}

		held = append(held, page.Leases...)
	}

	return held, first, nil
}

func (s *sharer) setRoster(r *roster) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.roster = r
}

// awaitChange returns when the leases should be listed again.
func (s *sharer) awaitChange(ctx context.Context, r *roster) {
	c := s.client

	// Shards have no revisions.
	if inFallbackMode := r.at.Revision == 0; inFallbackMode {
		c.pause(ctx, time.Duration(max(len(r.callers), 1))*fallbackListInterval)
		return
	}

	c.pause(ctx, minListInterval)

	ctx, cancel := context.WithTimeout(ctx, maxListInterval)
	defer cancel()

	for batch, err := range c.Watch(ctx, s.names.prefix(), From(r.at)) {
		if err != nil {
			c.pause(ctx, backoffCap) // a member that refuses watches is polled instead
		}
		if err != nil || len(batch.Changes) > 0 {
			return
		}
	}
}

// stopSurplus tells the parts beyond limit to stop, and returns how many others there are.
func (s *sharer) stopSurplus(limit int) (kept int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	var working []int
	for part, p := range s.held {
		if p.ctx.Err() == nil {
			working = append(working, part)
		}
	}

	slices.Sort(working)
	kept = min(len(working), limit)

	for _, part := range working[kept:] {
		s.held[part].stop()
	}

	return kept
}

// takeFree tries to take count of the free parts, and starts their work. It fails only permanently.
func (s *sharer) takeFree(ctx context.Context, free []int, count int) error {
	candidates := make(chan int, len(free))
	for _, part := range free {
		if !s.holds(part) { // its lease may have ended while its work is still stopping
			candidates <- part
		}
	}
	close(candidates)

	failures := make([]error, max(min(count, len(candidates)), 0))

	var takers sync.WaitGroup
	for i := range failures {
		takers.Go(func() { failures[i] = s.takeOne(ctx, candidates) })
	}
	takers.Wait()

	for _, err := range failures {
		if errs.IsAny(err, leases.ErrInvalid, leases.ErrClosed) {
			return err
		}
		if err != nil && ctx.Err() == nil {
			s.client.log.Warn("failed to take a part", "share", s.names.name, "err", err)
			break
		}
	}

	return nil
}

func (s *sharer) holds(part int) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()

	return s.held[part] != nil
}

// takeOne takes the first of the candidates that is still free, if any.
func (s *sharer) takeOne(ctx context.Context, candidates <-chan int) error {
	// After an outage, the quota may be different.
	acquireCtx, cancel := withTimeout(ctx, maxListInterval)
	defer cancel()

	for part := range candidates {
		l, err := s.client.TryAcquire(acquireCtx, s.names.part(part), forWork(s.opts)...)
		if errors.Is(err, leases.ErrHeld) {
			continue
		}
		if err != nil {
			return err
		}

		p := &heldPart{lease: l}
		p.ctx, p.stop = mergeCancel(l.Context(), ctx)

		s.mu.Lock()
		s.held[part] = p
		s.mu.Unlock()

		s.tasks.Go(func() { s.hold(part, p) })

		return nil
	}

	return nil
}

// hold runs a part's work, and releases the part once that has been told to stop and has done so.
func (s *sharer) hold(part int, p *heldPart) {
	withdraw := s.requestDomain(part)

	s.callWork(part, p)
	<-p.ctx.Done()
	p.stop()

	withdraw()
	if err := s.client.releaseAfterWork(p.ctx, p.lease, nil); err != nil {
		s.client.log.Warn("lost a part", "lease", p.lease.Name(), "err", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	delete(s.held, part)
	s.released[part] = p.lease.Token()
}

// requestDomain asks an embedded member to serve a part's domain.
func (s *sharer) requestDomain(part int) (withdraw func()) {
	if s.domains == nil {
		return func() {}
	}

	domain := PartDomain(s.names.name, part)
	if err := s.domains.Request(domain); err != nil {
		s.client.log.Warn("cannot serve a part's domain in this process", "domain", domain, "err", err)
	}

	return func() { s.domains.Withdraw(domain) }
}

// callWork calls the application's function until it succeeds or must stop.
func (s *sharer) callWork(part int, p *heldPart) {
	c := s.client
	work := func() error { return s.work(p.ctx, part) }

	for failures := 0; p.ctx.Err() == nil; failures++ {
		began := c.clock.Now()
		err := c.invoke(p.ctx, p.lease.Name(), "a part's function", work)
		if err == nil || p.ctx.Err() != nil {
			return
		}

		if ranLong := c.clock.Now().Sub(began) > maxWorkBackoff; ranLong {
			failures = 0
		}

		c.log.Error("a part's function failed, and will be called again", "lease", p.lease.Name(), "err", err)
		c.pause(p.ctx, retry.FullJitter(failures, minWorkBackoff, maxWorkBackoff))
	}
}

// holder implements Client.PartHolder.
func (s *sharer) holder(part int) (PartHolder, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()

	own := s.held[part]
	if own != nil && own.ctx.Err() == nil {
		return PartHolder{Local: true, Owner: own.lease.req.Owner, Attributes: own.lease.req.Attributes}, true
	}
	if own != nil || s.roster == nil {
		return PartHolder{}, false
	}

	// The roster may be older than this caller's release.
	l, held := s.roster.holders[part]
	if !held || l.Token <= s.released[part] {
		return PartHolder{}, false
	}

	return PartHolder{Owner: l.Owner, Attributes: l.Attributes}, true
}
