package lessor

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// Delegation limits what a delegate may do. Its methods are called with the lessor's mutex held, so
// they must not block or call the lessor.
type Delegation interface {
	// Covers returns an error matching leases.ErrUnavailable unless the delegation stays valid for
	// ttl after now (D2).
	Covers(now clock.Instant, ttl time.Duration) error
	// Exhausted returns an error if no further block of tokens is coming.
	Exhausted() error
}

// Domain is the lessor for the names under one delegation (protocol section 9). It applies each op
// at once, without a round trip or a change of goroutine.
type Domain struct {
	*Lessor
	r *domainReplicator
}

// domainReplicator keeps a domain's leases in memory only.
type domainReplicator struct {
	ownedTable
	delegation Delegation
	names      leases.Pattern // all in the domain
	epoch      uint32         // of the table; constant
	lowTokens  chan struct{}  // capacity 1

	// Lessor.mu guards the fields below.
	checked  clock.Instant // the clock reading that allowed the latest op
	lowWater uint32        // half of the latest block
}

var _ replicator = (*domainReplicator)(nil)

// errAwaitingTokens keeps an acquire queued until the next block arrives.
var errAwaitingTokens = &leases.UnavailableError{Reason: "the domain is waiting for more fencing tokens"}

// NewDomain returns a lessor for the delegation ref. inherited are the leases of the delegation
// that it replaced. Config.Limits.TTL must be covered by the delegation's TTL.
func NewDomain(c Config, ref leases.Ref, delegation Delegation, inherited []*leases.Lease) *Domain {
	t := table.NewDomain(c.Rules, ref, inherited)
	le := &Lessor{cfg: c, domain: ref.Name}
	retained := cmp.Or(c.Limits.Leases, fsm.RetainedChanges) // a change takes about as much memory as a lease
	r := &domainReplicator{
		ownedTable: ownedTable{lessor: le, fsm: fsm.NewLocal(t, retained)},
		delegation: delegation, names: leases.Pattern(ref.Name + "/*"),
		epoch: t.Epoch(), lowTokens: make(chan struct{}, 1),
	}
	le.replicator = r
	return &Domain{le, r}
}

// Changes returns the domain's recent history, for watches.
func (d *Domain) Changes() *fsm.FSM { return d.r.fsm }

// AddBlock supplies more tokens (D3).
func (d *Domain) AddBlock(b table.Block) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.r.fsm.AddBlock(b)
	d.r.lowWater = b.Count / 2
}

// NeedsTokens reports whether half of the latest block is used, or it is from before epoch.
func (d *Domain) NeedsTokens(epoch uint32) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	unused, from := d.r.unused()
	return unused <= d.r.lowWater || from < epoch
}

// LowTokens returns a channel that is signaled when a grant uses up half of the latest block.
func (d *Domain) LowTokens() <-chan struct{} { return d.r.lowTokens }

// Freeze permanently stops all changes and renewals, and returns the leases (D5). If onlyEmpty is
// set and there are any, it does not stop. End the lessor's context afterwards.
func (d *Domain) Freeze(onlyEmpty bool) (held []*leases.Lease, frozen bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if onlyEmpty && d.r.count() > 0 {
		return nil, false
	}
	d.draining.reason = d.r.stoppedError()
	return d.r.all(), true
}

// QuotaUse returns the use of the domain's leases by all clients, and by each of quotas that limits
// it. The result omits the domain's name, because not every reader of a status may see it.
func (d *Domain) QuotaUse(ruleQuotas []*quotas.Quota) []quotas.Use {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.r.deadlines
	limit := d.r.maxLeases()
	flag := memoryFlag
	if limit == table.MaxDomainLeases {
		flag = "the number of domains in use"
	}

	all := []quotas.Use{{Resource: quotas.DomainLeases, Used: len(t.byName), Limit: limit, Flag: flag}}
	for _, q := range ruleQuotas {
		if d.r.limitedBy(q) && q.Match(d.domain) {
			all = append(all, q.Use(quotas.DomainLeases, t.matching(q), limit))
		}
	}
	return all
}

func (r *domainReplicator) maxLeases() int {
	return min(cmp.Or(r.lessor.cfg.Limits.Leases, table.MaxDomainLeases), table.MaxDomainLeases)
}

// limitedBy reports whether q allows only part of the domain's leases. A rule for the whole domain
// keeps all of them, because its quota of domains already leaves room for others.
func (r *domainReplicator) limitedBy(q *quotas.Quota) bool { return q.Partial() && !q.Covers(r.names) }

// checkQuota rejects a new lease beyond op's quota. Unlike checkMemory, it ignores the rule's
// acquires in flight, because those are for other tables. The caller must hold mu.
func (r *domainReplicator) checkQuota(op *table.Op) error {
	if !r.limitedBy(op.Quota) || op.Kind != table.KindAcquire || r.deadlines.byName[op.Name] != nil {
		return nil
	}
	return op.Quota.Check(quotas.DomainLeases, r.deadlines.matching(op.Quota)+1, r.maxLeases())
}

func (r *domainReplicator) unused() (n, epoch uint32) {
	r.fsm.View(func(t *table.Table) { n, epoch = t.Unused() })
	return n, epoch
}

func (r *domainReplicator) run(ctx context.Context, running *sync.WaitGroup) {
	running.Go(func() { r.expireLoop(ctx) })
}

func (r *domainReplicator) stoppedError() error {
	return &leases.UnavailableError{
		Reason: fmt.Sprintf("%s is no longer the delegate of %s", r.lessor.cfg.Node, r.lessor.domain),
	}
}

// covers reads the clock under the lock, so after the request arrived (S33).
func (r *domainReplicator) covers(ttl time.Duration) error {
	r.checked = r.lessor.cfg.Clock.Now()
	return r.delegation.Covers(r.checked, ttl)
}

func (r *domainReplicator) propose(op table.Op, callback fsm.Callback) error {
	result, err := r.apply(&op)
	if err == nil {
		callback(result, nil)
	}
	return err
}

// apply applies op if the delegation allows it. After an error, nothing has changed. The caller must
// hold mu.
func (r *domainReplicator) apply(op *table.Op) (none table.Result, err error) {
	// Ending a lease is always safe, and reading the clock is a large part of an op's cost.
	ends := op.Kind == table.KindRelease || op.Kind == table.KindExpire
	if !ends {
		if err := cmp.Or(r.covers(op.TTL), r.checkMemory(op, nil), r.checkQuota(op)); err != nil {
			return none, err
		}
	}

	op.Epoch = r.epoch
	result := r.fsm.ApplyOp(*op)
	switch {
	case ends && result.Outcome == table.Absent:
		if err := r.covers(0); err != nil { // a successor may have granted it
			return none, err
		}
	case result.Outcome == table.TokensExhausted:
		if err := r.delegation.Exhausted(); err != nil {
			return none, err
		}
		return none, errAwaitingTokens
	case result.Outcome == table.ShardFull:
		return none, &leases.ExhaustedError{
			Resource: "leases in domain " + r.lessor.domain, Limit: table.MaxDomainLeases,
		}
	}

	r.applied(op.Kind, &result)
	return result, nil
}

func (r *domainReplicator) granted(l *leases.Lease, waited bool) {
	r.track(l, r.checked, waited)
	if unused, _ := r.unused(); unused == r.lowWater {
		await.Signal(r.lowTokens)
	}
}

// confirmRead needs no quorum, because no other node serves the domain while the delegation lasts.
func (r *domainReplicator) confirmRead(context.Context, string) error {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()
	return r.checkValid()
}

// checkValid returns nil if the delegate may give a definite response. The caller must hold mu.
func (r *domainReplicator) checkValid() error {
	if err := r.lessor.checkServing(); err != nil {
		return err
	}
	return r.covers(0)
}

func (r *domainReplicator) renew(_ context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()
	if err := r.checkValid(); err != nil {
		return nil, err
	}

	results := make([]error, len(held))
	for i, h := range held {
		if l := r.find(h.Name); l != nil && l.Token == h.Token {
			results[i] = r.delegation.Covers(r.checked, l.TTL)
		}
		if results[i] == nil {
			results[i] = r.extendOne(session, h, r.checked, r.checked)
		}
	}
	return results, nil
}
