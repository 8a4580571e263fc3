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

// Delegation is this node's lease on a domain, which limits what it may grant there. Its methods are
// called with the lessor's mutex held, so they must not block or call the lessor.
type Delegation interface {
	// Covers returns an error matching leases.ErrUnavailable unless the delegation stays valid for
	// ttl after now (D2).
	Covers(now clock.Instant, ttl time.Duration) error
	// Exhausted returns an error if no further block of tokens is coming.
	Exhausted() error
}

// Domain is the lessor for the names in one domain, such as "@jobs/42" in "@jobs" (section 9 of
// docs/design/protocol.md). This node, the delegate, holds the domain's name as an ordinary
// replicated lease, the delegation. No other node serves the domain meanwhile, so Domain keeps its
// table in memory and applies each op at once, without a round trip or a change of goroutine.
//
// Two rules make that safe although the table can be lost at any time:
//   - A lease is granted or renewed only if the delegation outlasts it. The next delegate can
//     therefore start with an empty table (D2).
//   - Fencing tokens come from blocks that the delegate has reserved in the cluster's table, so the
//     next delegate's tokens are higher (D3).
type Domain struct {
	*Lessor
	local *domainReplicator // Lessor.replicator, with its concrete type
}

// domainReplicator keeps a domain's leases in memory only.
type domainReplicator struct {
	ownedTable
	delegation Delegation
	names      quotas.Pattern // matches every name in the domain
	epoch      uint32         // of the table; constant
	lowTokens  chan struct{}  // see Domain.LowTokens; capacity 1

	// Lessor.mu guards the fields below.
	checkedAt clock.Instant // the clock reading of the latest checkCoverage; new TTLs count from it
	lowWater  uint32        // with this many unused tokens, it is time to reserve another block
}

var _ replicator = (*domainReplicator)(nil)

// errAwaitingTokens keeps an acquire queued until the next block arrives.
var errAwaitingTokens = &leases.UnavailableError{Reason: "the domain is waiting for more fencing tokens"}

// NewDomain returns a lessor for the delegation ref. inherited are the leases of the delegation
// that it replaced. Config.Limits.TTL must be covered by the delegation's TTL.
func NewDomain(cfg Config, ref leases.Ref, delegation Delegation, inherited []*leases.Lease) *Domain {
	t := table.NewDomain(cfg.Rules, ref, inherited)
	le := &Lessor{cfg: cfg, domain: ref.Name}

	// A change that is kept for watchers takes about as much memory as a lease.
	retained := cmp.Or(cfg.Limits.Leases, fsm.RetainedChanges)

	r := &domainReplicator{
		ownedTable: ownedTable{lessor: le, fsm: fsm.NewLocal(t, retained)},
		delegation: delegation,
		names:      quotas.Pattern(ref.Name + "/*"),
		epoch:      t.Epoch(),
		lowTokens:  make(chan struct{}, 1),
	}
	le.replicator = r
	return &Domain{Lessor: le, local: r}
}

// Changes returns the domain's recent history, for watches.
func (d *Domain) Changes() *fsm.FSM { return d.local.fsm }

// AddBlock supplies a block of reserved tokens (D3).
func (d *Domain) AddBlock(block table.Block) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.local.fsm.AddBlock(block)
	d.local.lowWater = block.Count / 2
}

// NeedsTokens reports whether half of the latest block is used, or it is from before epoch. The
// cluster's epoch is the high part of each token, so a new block lets the domain's tokens rise with
// it.
func (d *Domain) NeedsTokens(epoch uint32) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	unused, blockEpoch := d.local.unusedTokens()
	return unused <= d.local.lowWater || blockEpoch < epoch
}

// LowTokens returns a channel that is signaled when a grant uses up half of the latest block.
func (d *Domain) LowTokens() <-chan struct{} { return d.local.lowTokens }

// Freeze permanently stops all changes and renewals, and returns the leases, so that a successor
// can inherit them (D5). If onlyEmpty is set and there are any, it does not stop. After it has
// stopped, end the lessor's context.
func (d *Domain) Freeze(onlyEmpty bool) (held []*leases.Lease, frozen bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if onlyEmpty && d.local.count() > 0 {
		return nil, false
	}

	d.draining.reason = d.local.stoppedError() // checkServing returns this from now on
	return d.local.all(), true
}

// QuotaUse returns the use of the domain's leases by all clients, and by each of ruleQuotas that
// limits it. The result omits the domain's name, because not every reader of a status may see it.
func (d *Domain) QuotaUse(ruleQuotas []*quotas.Quota) []quotas.Use {
	d.mu.Lock()
	defer d.mu.Unlock()

	// Flag tells an operator what to change in order to get more leases.
	limit := d.local.maxLeases()
	flag := memoryFlag
	if limit == table.MaxDomainLeases {
		flag = "the number of domains in use"
	}

	tracked := &d.local.deadlines
	uses := []quotas.Use{{Resource: quotas.DomainLeases, Used: len(tracked.byName), Limit: limit, Flag: flag}}
	for _, quota := range ruleQuotas {
		if d.local.limitedBy(quota) && quota.Match(d.domain) {
			uses = append(uses, quota.Use(quotas.DomainLeases, tracked.matching(quota), limit))
		}
	}
	return uses
}

// maxLeases returns how many leases the domain may hold.
func (r *domainReplicator) maxLeases() int {
	limit := r.lessor.cfg.Limits.Leases
	if limit == 0 {
		return table.MaxDomainLeases
	}
	return min(limit, table.MaxDomainLeases)
}

// limitedBy reports whether quota allows only part of the domain's leases. A policy rule for the
// whole domain may use all of them, because its quota of domains already leaves room for others.
func (r *domainReplicator) limitedBy(quota *quotas.Quota) bool {
	return quota.Partial() && !quota.Covers(r.names)
}

// checkQuota rejects a new lease beyond op's quota. Unlike checkMemory, it ignores the rule's
// acquires in flight, because those are for other tables. The caller must hold mu.
func (r *domainReplicator) checkQuota(op *table.Op) error {
	if !r.limitedBy(op.Quota) || !r.addsLease(op) {
		return nil
	}

	needed := r.deadlines.matching(op.Quota) + 1
	return op.Quota.Check(quotas.DomainLeases, needed, r.maxLeases())
}

// unusedTokens returns how many reserved tokens are left, and the epoch of the latest block.
func (r *domainReplicator) unusedTokens() (n, epoch uint32) {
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

// validNow is the ttl with which checkCoverage asks only whether the delegation is still valid.
const validNow time.Duration = 0

// checkCoverage returns an error unless the delegation stays valid for ttl from now. The caller
// must hold mu. The clock is thus read after the request arrived, as it must be: after a pause, an
// earlier reading could hide the delegation's end (S33).
func (r *domainReplicator) checkCoverage(ttl time.Duration) error {
	r.checkedAt = r.lessor.cfg.Clock.Now()
	return r.delegation.Covers(r.checkedAt, ttl)
}

// propose applies op, and calls callback before it returns.
func (r *domainReplicator) propose(op table.Op, callback fsm.Callback) error {
	result, err := r.apply(&op)
	if err != nil {
		return err
	}

	callback(result, nil)
	return nil
}

// apply applies op if the delegation allows it. After an error, nothing has changed. The caller must
// hold mu.
func (r *domainReplicator) apply(op *table.Op) (table.Result, error) {
	// Ending a lease is always safe, and reading the clock is a large part of an op's cost.
	endsLease := op.Kind == table.KindRelease || op.Kind == table.KindExpire
	if !endsLease {
		if err := r.checkAllowed(op); err != nil {
			return table.Result{}, err
		}
	}

	op.Epoch = r.epoch
	result := r.fsm.ApplyOp(*op)

	switch {
	case endsLease && result.Outcome == table.Absent:
		// "Not held" is true only while the delegation lasts. Later, a successor may have granted it.
		if err := r.checkCoverage(validNow); err != nil {
			return table.Result{}, err
		}

	case result.Outcome == table.TokensExhausted:
		if err := r.delegation.Exhausted(); err != nil {
			return table.Result{}, err
		}
		return table.Result{}, errAwaitingTokens

	case result.Outcome == table.ShardFull:
		return table.Result{}, &leases.ExhaustedError{
			Resource: "leases in domain " + r.lessor.domain,
			Limit:    table.MaxDomainLeases,
		}
	}

	r.applied(op.Kind, &result)
	return result, nil
}

// checkAllowed returns an error unless the delegation covers op and there is room for any lease that
// it adds. The caller must hold mu.
func (r *domainReplicator) checkAllowed(op *table.Op) error {
	if err := r.checkCoverage(op.TTL); err != nil {
		return err
	}
	if err := r.checkMemory(op, nil); err != nil { // no quota, because checkQuota applies that
		return err
	}
	return r.checkQuota(op)
}

// granted starts the lease's deadline at the clock reading that allowed it, and asks for more
// tokens if they run low.
func (r *domainReplicator) granted(l *leases.Lease, waited bool) {
	r.track(l, r.checkedAt, waited)

	unused, _ := r.unusedTokens()
	if unused == r.lowWater {
		await.Signal(r.lowTokens)
	}
}

// confirmRead needs no quorum, because no other node serves the domain while the delegation lasts.
func (r *domainReplicator) confirmRead(context.Context, string) error {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()

	return r.checkValid()
}

// checkValid returns nil if this node still serves the domain, and may therefore give a definite
// response such as "not held". The caller must hold mu.
func (r *domainReplicator) checkValid() error {
	if err := r.lessor.checkServing(); err != nil {
		return err
	}
	return r.checkCoverage(validNow)
}

// renew extends each lease that the delegation covers for another TTL. One clock reading serves the
// whole request.
func (r *domainReplicator) renew(_ context.Context, session leases.ID, held []leases.Ref) ([]error, error) {
	r.lessor.mu.Lock()
	defer r.lessor.mu.Unlock()

	if err := r.checkValid(); err != nil {
		return nil, err
	}

	results := make([]error, len(held))
	for i, ref := range held {
		results[i] = r.renewOne(session, ref)
	}
	return results, nil
}

// renewOne renews a lease as of checkedAt. The caller must hold mu.
func (r *domainReplicator) renewOne(session leases.ID, ref leases.Ref) error {
	// If there is no such lease, extendOne explains why.
	if l := r.find(ref.Name); l != nil && l.Token == ref.Token {
		if err := r.delegation.Covers(r.checkedAt, l.TTL); err != nil {
			return err
		}
	}

	// One reading is both the start of the new TTL and the time at which the lease must still be
	// held.
	return r.extendOne(session, ref, r.checkedAt, r.checkedAt)
}
