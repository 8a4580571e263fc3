// Package table implements the deterministic state machine that stores leases, and its encodings for
// the Raft log, snapshots and arbiter registers. Applications use packages client and node instead.
package table

import (
	"bytes"
	"iter"
	"strings"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Table holds the leases of a Raft group (New), one shard (OpenShard) or one domain (NewDomain). The
// same sequence of ops always produces the same state and results. It uses no clock, randomness or
// I/O: the caller decides when a lease expires and applies an Expire op.
//
// Apply, AddBlock and Snapshot require exclusive access. The other methods may run concurrently.
type Table struct {
	rules         rules.Set
	cluster       leases.ID // zero before bootstrap and in a shard
	initialVoters uint32
	epoch         uint32 // 0 before bootstrap
	counter       uint32 // number of tokens granted or reserved in this epoch
	revision      uint64
	held          leaseSet
	staged        staging
	ended         history
	shard         *openShard    // nil unless it is a shard
	domain        *domainTokens // nil unless it is a domain
}

// New returns an empty Raft table that awaits a Bootstrap op. The zero rules.Set enables all rules.
func New(set rules.Set) *Table {
	t := newTable(maxEndRecords)
	t.rules = set
	return t
}

func newTable(historySize int) *Table {
	return &Table{held: newLeaseSet(), ended: newHistory(historySize)}
}

// Apply executes op and returns the result. It does not retain op's slices or pointers.
func (t *Table) Apply(op Op) Result {
	r := t.apply(&op)
	switch r.Outcome {
	case Granted, Freed, Broken, Transferred, Bootstrapped, Bumped, Imported, Adopted, Renewed, Reclaimed, Reserved:
		t.revision++
	}
	return r
}

func (t *Table) apply(op *Op) Result {
	if op.invalid() != nil || !t.accepts(op.Kind) {
		return Result{Outcome: Ignored}
	}

	switch op.Kind {
	case KindBootstrap:
		return t.bootstrap(op)
	case KindBump, KindImportPart, KindImport:
		return t.applyEpochOp(op)
	}

	anyEpoch := !t.rules.On(rules.ReclaimEpoch) && op.Kind == KindReclaim
	switch {
	case t.epoch == 0:
		return Result{Outcome: NotBootstrapped}
	case op.Epoch != t.epoch && !anyEpoch: // an op, even a reclaim, applies only in the epoch that it names (S13)
		return Result{Outcome: StaleEpoch}
	case op.Kind == KindAdopt:
		return t.adopt(op)
	case !t.stores(op):
		return Result{Outcome: Ignored}
	}

	switch op.Kind {
	case KindAcquire:
		return t.acquire(op)
	case KindWithdraw:
		return t.withdraw(op)
	case KindRelease:
		return t.release(op)
	case KindBreak:
		return t.breakLease(op)
	case KindTransfer:
		return t.transfer(op)
	case KindRenew:
		return t.renew(op)
	case KindReclaim:
		return t.reclaim(op)
	case KindDelegate:
		return t.delegate(op)
	case KindReserve:
		return t.reserve(op)
	default:
		return t.expire(op)
	}
}

// accepts reports whether kind k applies to this type of table.
func (t *Table) accepts(k Kind) bool {
	switch k {
	case KindBootstrap, KindBump, KindImportPart, KindImport, KindAdopt:
		return t.shard == nil && t.domain == nil
	case KindDelegate, KindReserve:
		return t.domain == nil
	case KindRenew, KindReclaim:
		return t.shard != nil
	default:
		return true
	}
}

func (t *Table) bootstrap(op *Op) Result {
	switch {
	case t.epoch != 0 || op.Epoch == 0:
		return Result{Outcome: StaleEpoch}
	case op.Epoch > tokens.MaxEpoch:
		return Result{Outcome: TokensExhausted}
	}
	t.cluster = op.Cluster
	t.initialVoters = op.InitialVoters
	t.epoch = op.Epoch
	t.held.setShards(op.Shards)
	return Result{Outcome: Bootstrapped}
}

// applyEpochOp applies an op that starts or prepares a higher epoch.
func (t *Table) applyEpochOp(op *Op) Result {
	rule := rules.ImportGreater
	if op.Kind == KindBump {
		rule = rules.BumpGreater
	}

	switch {
	case t.epoch == 0:
		return Result{Outcome: NotBootstrapped}
	case op.Epoch == 0:
		return Result{Outcome: StaleEpoch}
	case t.rules.On(rule) && op.Epoch <= t.epoch: // the epoch only increases (S16, S17)
		return Result{Outcome: StaleEpoch}
	case op.Epoch > tokens.MaxEpoch:
		return Result{Outcome: TokensExhausted}
	}

	switch op.Kind {
	case KindImportPart:
		return t.importPart(op)
	case KindImport:
		return t.importAll(op)
	default:
		t.advance(op.Epoch)
		return Result{Outcome: Bumped}
	}
}

// advance starts an epoch and discards any pending import that it makes obsolete.
func (t *Table) advance(epoch uint32) {
	t.epoch = epoch
	t.counter = 0
	if t.staged.epoch <= epoch {
		t.staged = staging{}
	}
}

func (t *Table) acquire(op *Op) Result {
	l, ok := t.Get(op.Name)
	switch {
	case ok:
		return t.acquireHeld(l, op)
	case t.tokensExhausted():
		return Result{Outcome: TokensExhausted}
	case !t.held.fits(op, nil), t.domain != nil && t.Len() >= MaxDomainLeases:
		return Result{Outcome: ShardFull}
	}
	return Result{Outcome: Granted, Lease: t.grant(op, op.Session)}
}

func (t *Table) tokensExhausted() bool {
	if t.domain != nil {
		return len(t.domain.blocks) == 0
	}
	return t.tokenCounter(uint64(t.counter)+1) > uint64(tokens.MaxCounter)
}

// grant creates the lease for session. The name must be free and a token must be available.
func (t *Table) grant(op *Op, session leases.ID) *leases.Lease {
	if t.domain != nil {
		t.domain.advance()
	} else {
		t.counter++
	}

	l := leaseOf(op, session)
	l.Token, l.Stamp = t.Newest(), t.stamp(nil)
	t.held.put(l)
	t.ended.granted(l.Name, l.Token)
	if t.shard != nil {
		t.shard.granted(t.rules)
	}
	return l
}

// acquireHeld handles an acquire of the held lease l, which may be a retry by its holder.
func (t *Table) acquireHeld(l *leases.Lease, op *Op) Result {
	r := Result{Outcome: Repeated, Lease: l}
	switch {
	case l.Session != op.Session:
		r.Outcome = Rejected
	case t.rules.On(rules.AttemptMatches) && l.Attempt != op.Attempt: // leases are not reentrant (S21)
		r.Outcome = Rejected
	case l.TTL != op.TTL:
		r.Outcome = Mismatch
		r.Field = "ttl"
	case l.Owner != op.Owner:
		r.Outcome = Mismatch
		r.Field = "owner"
	case !bytes.Equal(l.Attributes, op.Attributes):
		r.Outcome = Mismatch
		r.Field = "attributes"
	}
	return r
}

func (t *Table) withdraw(op *Op) Result {
	l, ok := t.Get(op.Name)
	if !ok || l.Session != op.Session || l.Attempt != op.Attempt {
		return Result{Outcome: Absent, End: leases.EndRecord{Name: op.Name}}
	}
	return t.end(l, leases.ReasonWithdrawn)
}

func (t *Table) release(op *Op) Result {
	l, ok := t.Get(op.Name)
	if !ok || l.Session != op.Session || l.Token != op.Token {
		return t.absent(op)
	}
	return t.end(l, leases.ReasonReleased)
}

// expire ends a lease, unless its stamp shows that it has been renewed.
func (t *Table) expire(op *Op) Result {
	l, ok := t.Get(op.Name)
	switch {
	case !ok || l.Token != op.Token:
		return t.absent(op)
	case op.Stamp != 0 && l.Stamp != op.Stamp:
		return Result{Outcome: Rejected, Lease: l}
	case l.Broken:
		return t.end(l, leases.ReasonBroken)
	}
	return t.end(l, leases.ReasonExpired)
}

// breakLease changes a copy, because leases are immutable.
func (t *Table) breakLease(op *Op) Result {
	l, ok := t.Get(op.Name)
	switch {
	case !ok || l.Token != op.Token:
		return t.absent(op)
	case op.Now:
		return t.end(l, leases.ReasonBroken)
	case l.Broken:
		return Result{Outcome: Repeated, Lease: l}
	}

	broken := *l
	broken.Broken = true
	t.held.replace(&broken)
	return Result{Outcome: Broken, Lease: &broken}
}

// transfer ends the lease and grants the name to the successor. If tokens or shard space are
// exhausted, it only releases the lease (W8).
func (t *Table) transfer(op *Op) Result {
	l, ok := t.Get(op.Name)
	switch {
	case !ok || l.Session != op.Session || l.Token != op.Token:
		return t.absent(op)
	case t.tokensExhausted() || !t.held.fits(op, l):
		return t.end(l, leases.ReasonReleased)
	}
	r := t.end(l, leases.ReasonTransferred)
	r.Outcome, r.Lease = Transferred, t.grant(op, op.Successor)
	r.End.Next = r.Lease.Token
	return r
}

func (t *Table) end(l *leases.Lease, reason leases.EndReason) Result {
	t.held.remove(l)
	e := leases.EndRecord{Name: l.Name, Token: l.Token, Reason: reason}
	t.ended.add(e)
	return Result{Outcome: Freed, Lease: l, End: e}
}

func (t *Table) absent(op *Op) Result {
	e, ok := t.ended.find(op.Name, op.Token)
	if !ok {
		e = leases.EndRecord{Name: op.Name, Token: op.Token}
	}
	return Result{Outcome: Absent, End: e}
}

// Get returns the held lease with the given name.
func (t *Table) Get(name string) (*leases.Lease, bool) {
	return t.held.get(name)
}

// Last returns the name's most recently ended lease, if it is in the history.
func (t *Table) Last(name string) (leases.EndRecord, bool) { return t.ended.last(name) }

// Ended returns the end record for a name and token, if it is in the history.
func (t *Table) Ended(name string, token tokens.Token) (leases.EndRecord, bool) {
	return t.ended.find(name, token)
}

// All iterates over the held leases, sorted by name. The table must not change during iteration.
func (t *Table) All() iter.Seq[*leases.Lease] { return t.From("", "") }

// From is like All, for the names that start with prefix and are greater than after.
func (t *Table) From(prefix, after string) iter.Seq[*leases.Lease] {
	return func(yield func(*leases.Lease) bool) {
		t.held.leases.AscendGreaterOrEqual(entry{name: max(prefix, after)}, func(e entry) bool {
			return e.name == after || strings.HasPrefix(e.name, prefix) && yield(e.lease)
		})
	}
}

// Len returns the number of held leases.
func (t *Table) Len() int { return t.held.leases.Len() }

// MaxTTL returns the longest TTL of any held lease, or 0.
func (t *Table) MaxTTL() time.Duration { return t.held.maxTTL() }

// Epoch returns the current epoch, or 0 before bootstrap.
func (t *Table) Epoch() uint32 { return t.epoch }

// Counter returns the number of tokens that this table has granted or reserved in this epoch.
func (t *Table) Counter() uint32 { return t.counter }

// Newest returns the last token granted or reserved in this epoch. Its counter is 0 if there was
// none. For a domain it is the last token granted, or else the delegation's.
func (t *Table) Newest() tokens.Token {
	if t.domain != nil {
		return t.domain.last
	}
	n := min(t.tokenCounter(uint64(t.counter)), uint64(tokens.MaxCounter))
	return tokens.New(t.epoch, uint32(n))
}

// Revision returns the number of ops that have changed the table. A shard counts from OpenShard.
func (t *Table) Revision() uint64 { return t.revision }

// Cluster returns the cluster ID. It is zero before bootstrap and in a shard.
func (t *Table) Cluster() leases.ID { return t.cluster }

// InitialVoters returns the number of members that the cluster was bootstrapped with.
func (t *Table) InitialVoters() uint32 { return t.initialVoters }

// Shards returns the shard configuration, which is zero without an arbiter.
func (t *Table) Shards() leases.Shards { return t.held.shards }

// Fill returns the bytes reserved in each shard, or nil without an arbiter. For a shard's table it
// has one element. The slice is read-only and changes with the table.
func (t *Table) Fill() []uint32 { return t.held.fill }
