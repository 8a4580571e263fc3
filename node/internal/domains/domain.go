package domains

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/lessor"
)

const (
	// IdleTimeout is how long a domain stays delegated without leases, changes or watchers.
	IdleTimeout = time.Minute
	// requestTimeout limits one request to a serving node or a successor.
	requestTimeout = 2 * time.Second
)

// Domain is one delegation, from its first request to its end.
type Domain struct {
	// Lessor serves the names in the domain. Like err and start, it is set before ready is closed.
	Lessor *lessor.Domain

	manager  *Manager
	name     string
	ttl      time.Duration
	from     Handover // without its leases once they are in the table
	log      *slog.Logger
	ctx      context.Context // ends when the domain is no longer served
	stop     context.CancelCauseFunc
	running  sync.WaitGroup // the lessor's goroutines
	ready    chan struct{}
	err      error           // why the domain was never served
	start    leases.Position // before the first change
	watchers atomic.Int32

	// Only run uses these.
	failures   int // consecutive failed requests
	lastChange leases.Position
	lastActive clock.Instant
	servedAt   clock.Instant // when this node began to serve it

	mu      sync.Mutex // guards machine; acquired after the lessor's mutex
	machine *delegation.Machine
}

func newDomain(m *Manager, self Member, from Handover, ttl time.Duration) *Domain {
	d := &Domain{
		manager: m, name: from.Name, ttl: ttl, from: from, log: m.cfg.Log.With("domain", from.Name),
		ready: make(chan struct{}),
	}
	d.ctx, d.stop = context.WithCancelCause(m.ctx)
	d.machine = delegation.New(delegation.Config{
		Domain: d.name, TTL: ttl, RenewInterval: timing.DomainRenewInterval, Replaces: from.Token, NewID: leases.NewID,
		Owner: leases.Owner{Label: self.Name, Site: self.Site}, Attributes: []byte(self.Address),
		Rules: m.cfg.Cluster.LessorConfig().Rules,
	})
	return d
}

// await waits until the domain is served. Otherwise it returns the reason.
func (d *Domain) await(ctx context.Context) error {
	select {
	case <-d.ready:
		return d.err
	case <-ctx.Done():
		return errs.Errorf(leases.ErrUnavailable, "domain %s is not delegated yet; run coordd status", d.name)
	}
}

func (d *Domain) isServed() bool { return isClosed(d.ready) && d.err == nil }

// Covers implements lessor.Delegation.
func (d *Domain) Covers(now clock.Instant, ttl time.Duration) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.machine.Covers(now, ttl)
}

// Exhausted implements lessor.Delegation.
func (d *Domain) Exhausted() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.machine.Exhausted()
}

func (d *Domain) update(f func(m *delegation.Machine, now clock.Instant)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f(d.machine, d.manager.cfg.Clock.Now())
}

// run drives the delegation until it ends. Each turn takes the lessor's mutex, so a node that hangs
// while serving stops renewing too.
func (d *Domain) run() {
	m := d.manager
	defer d.running.Wait()
	for d.ctx.Err() == nil {
		// A failed request may have been granted. Abandoning it would block the domain for its TTL.
		unresolved := d.Lessor == nil && d.failures > 0
		if m.isClosing() && (!unresolved || !m.mayDelayStop()) {
			d.leave()
			return
		}

		needTokens := d.Lessor != nil && d.Lessor.NeedsTokens(m.cfg.Cluster.Epoch())
		var req *delegation.Request
		var wake clock.Instant
		var err error
		d.update(func(machine *delegation.Machine, now clock.Instant) {
			req, wake = machine.Next(now, needTokens)
			err = machine.Err()
		})
		switch {
		case err != nil:
			d.lose(err)
			return
		case req != nil:
			d.exchange(req)
		case d.Lessor != nil && d.failures == 0 && (d.releaseIfIdle() || d.move()):
			return
		default:
			d.sleep(wake)
		}
	}

	d.end(&leases.UnavailableError{Reason: "the node is stopping"})
}

func (d *Domain) sleep(until clock.Instant) {
	var lowTokens, closing <-chan struct{}
	if d.Lessor != nil {
		lowTokens = d.Lessor.LowTokens()
		closing = d.manager.closing
	}

	ctx, cancel := context.WithCancel(d.ctx)
	defer cancel()
	defer clock.AfterFunc(d.manager.cfg.Clock, until, cancel).Stop()
	select {
	case <-ctx.Done():
	case <-lowTokens:
	case <-closing:
	}
}

func (d *Domain) send(req *delegation.Request) delegation.Response {
	ctx, cancel := context.WithTimeout(d.manager.ctx, requestTimeout)
	defer cancel()
	resp := d.manager.cfg.Cluster.Send(ctx, req, d.failures)
	d.failures++
	if resp.Err == nil {
		d.failures = 0
	}
	return resp
}

// exchange sends a request and applies its response.
func (d *Domain) exchange(req *delegation.Request) {
	resp := d.send(req)
	var block table.Block
	var ref leases.Ref
	d.update(func(m *delegation.Machine, now clock.Instant) {
		before := m.Exhausted()
		block, ref = m.Handle(req, resp, now), m.Ref()
		if before == nil && m.Exhausted() != nil {
			d.log.Warn("cannot reserve more tokens", "err", resp.Err)
		}
	})
	if d.Lessor == nil && ref.Token != 0 {
		defer close(d.ready)
		d.serve(ref)
	}
	if block.Count > 0 {
		d.Lessor.AddBlock(block)
	}
}

// serve starts the lessor.
func (d *Domain) serve(ref leases.Ref) {
	m := d.manager
	cfg := m.cfg.Cluster.LessorConfig()
	cfg.Log = d.log
	// The delegation's TTL is shorter than usual if the TTL ceiling could not be raised.
	cfg.Limits.TTL = min(m.cfg.MaxTTL, (leases.SubDrift(d.ttl) - 2*timing.DomainRenewInterval).Truncate(time.Second))
	cfg.Limits.TTL = max(cfg.Limits.TTL, leases.MinTTL)
	d.Lessor = lessor.NewDomain(cfg, ref, d, d.from.Leases)
	d.Lessor.Init(d.ctx)
	d.Lessor.Run(d.ctx, &d.running)
	d.start = d.Lessor.Changes().Position()
	d.lastChange, d.lastActive = d.start, m.cfg.Clock.Now()
	d.servedAt = d.lastActive
	d.log.Info("serving domain", "token", uint64(ref.Token), "ttl", d.ttl, "inherited", len(d.from.Leases))
	d.from.Leases = nil
}

// end stops serving. reason is for the requests that wait for the domain to be served.
func (d *Domain) end(reason error) {
	d.manager.remove(d)
	d.stop(&leases.UnavailableError{Reason: "the delegate of " + d.name + " has changed"})
	if d.Lessor == nil {
		d.err = reason
		close(d.ready)
	}
}

// lose drops a delegation that expired, was broken or was never granted.
func (d *Domain) lose(err error) {
	if d.Lessor != nil {
		d.log.Warn("lost the domain and its leases", "leases", d.Lessor.Stats().Leases, "err", err)
		d.manager.cfg.Ended.WithLabelValues("lost").Inc()
	}
	d.end(err)
}

// releaseIfIdle releases the domain after IdleTimeout, and reports whether it did.
func (d *Domain) releaseIfIdle() bool {
	now := d.manager.cfg.Clock.Now()
	at := d.Lessor.Changes().Position()
	if at != d.lastChange || d.watchers.Load() > 0 || d.manager.Demand.requests(d.name) {
		d.lastChange = at
		d.lastActive = now
	}
	if now.Sub(d.lastActive) < IdleTimeout {
		return false
	}
	if _, frozen := d.Lessor.Freeze(true); !frozen {
		return false
	}

	d.handOver(nil, false)
	return true
}

// release frees a domain that is frozen and has no leases (D4).
func (d *Domain) release() error {
	var req *delegation.Request
	d.update(func(m *delegation.Machine, _ clock.Instant) { req = m.Release(0) })

	err := d.send(req).Err
	if err != nil && !errors.Is(err, leases.ErrNotHeld) { // an earlier try may have succeeded
		return err
	}

	d.log.Info("released the domain")
	d.manager.cfg.Ended.WithLabelValues("released").Inc()
	return nil
}
