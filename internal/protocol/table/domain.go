package table

import (
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Block is a reserved range of tokens: First, First+Stride, and so on. The zero value is empty.
type Block struct {
	First  tokens.Token
	Count  uint32
	Stride uint32 // 1 in Raft mode, and the number of shards in fallback mode
}

const (
	// FirstBlock is the number of tokens that a Delegate op reserves. It is small, because an idle
	// domain wastes them.
	FirstBlock = 1 << 12
	// MaxBlock is the largest number of tokens that a Reserve op may request.
	MaxBlock = 1 << 20
	// MaxDomainLeases is the number of leases that one domain can hold.
	MaxDomainLeases = 1 << 16

	// domainCounterLimit keeps the last quarter of an epoch's tokens for ordinary leases.
	domainCounterLimit = 3 << 30
	// maxBlockSpan is how far one block may advance the token counter. Without it, a single block
	// could use up a shard.
	maxBlockSpan = 1 << 24
)

// delegate grants a domain with its first block (D1, D3). If op has a token, it replaces exactly
// that delegation (D5).
func (t *Table) delegate(op *Op) Result {
	old, held := t.Get(op.Name)
	switch {
	case held && (op.Token == 0 || old.Session == op.Session):
		return t.acquireHeld(old, op)
	case t.rules.On(rules.ReplaceToken) && op.Token != 0 && (!held || old.Token != op.Token || old.Broken):
		return t.absent(op)
	case t.rules.On(rules.ReplaceTTL) && held && op.TTL < old.TTL:
		return Result{Outcome: Mismatch, Field: "ttl"}
	case t.tokensExhausted():
		return Result{Outcome: TokensExhausted}
	case !t.held.fits(op, old):
		return Result{Outcome: ShardFull}
	}

	r := Result{Outcome: Granted}
	if held {
		r = Result{Outcome: Transferred, End: t.end(old, leases.ReasonTransferred).End}
	}

	r.Lease = t.grant(op, op.Session)
	r.Block = t.reserveBlock(FirstBlock)
	if held {
		r.End.Next = r.Lease.Token
	}
	return r
}

// reserve gives the holder of a domain another block (D3).
func (t *Table) reserve(op *Op) Result {
	l, ok := t.Get(op.Name)
	if !ok || l.Session != op.Session || l.Token != op.Token {
		return t.absent(op)
	}
	b := t.reserveBlock(op.Count)
	if b.Count == 0 {
		return Result{Outcome: TokensExhausted}
	}
	return Result{Outcome: Reserved, Block: b}
}

// reserveBlock advances the counter by up to n grants.
func (t *Table) reserveBlock(n uint32) Block {
	first := t.tokenCounter(uint64(t.counter) + 1)
	if first >= domainCounterLimit {
		return Block{}
	}
	stride := t.tokenCounter(uint64(t.counter)+2) - first
	n = uint32(min(uint64(n), maxBlockSpan/stride, (domainCounterLimit-first+stride-1)/stride))
	t.counter += n
	return Block{First: tokens.New(t.epoch, uint32(first)), Count: n, Stride: uint32(stride)}
}

// domainTokens is the additional state of a Table that holds a domain's leases.
type domainTokens struct {
	name    string
	last    tokens.Token // the last token granted, or the delegation's
	highest tokens.Token // the end of the latest block, or the delegation's token
	blocks  []Block      // unused tokens, in order
}

// NewDomain returns the table for the names under one delegation. inherited are the leases of the
// delegation that it replaced. The table grants tokens only from the blocks passed to AddBlock.
//
// Its epoch and first revision derive from the delegation's token, so a watch position from another
// delegation is never mistaken for one of its own. Each token causes at most three revisions.
func NewDomain(set rules.Set, delegation leases.Ref, inherited []*leases.Lease) *Table {
	t := New(set)
	t.epoch, t.revision = delegation.Token.Epoch(), uint64(delegation.Token.Counter())<<20
	t.domain = &domainTokens{name: delegation.Name, last: delegation.Token, highest: delegation.Token}
	if set.On(rules.ReplaceInherits) {
		for _, l := range inherited {
			t.held.put(l)
		}
	}
	return t
}

// AddBlock gives a domain's table more tokens. It ignores a block that does not exceed all earlier
// ones (S32). A block from a later epoch replaces the unused tokens, so that an operator can raise
// the tokens of delegated names too.
func (t *Table) AddBlock(b Block) {
	d := t.domain
	if b.Count == 0 {
		return
	}
	if t.rules.On(rules.BlockOrder) && b.First <= d.highest {
		return
	}
	if b.First.Epoch() > d.highest.Epoch() {
		d.blocks = nil
	}
	d.blocks, d.highest = append(d.blocks, b), b.First+tokens.Token(b.Count-1)*tokens.Token(b.Stride)
}

// Unused returns the number of tokens that a domain's table has left, and their latest epoch.
func (t *Table) Unused() (n uint32, epoch uint32) {
	for _, b := range t.domain.blocks {
		n += b.Count
	}
	return n, t.domain.highest.Epoch()
}

// advance uses the next token. One must be left.
func (d *domainTokens) advance() {
	b := &d.blocks[0]
	d.last = b.First
	b.First += tokens.Token(b.Stride)
	b.Count--
	if b.Count == 0 {
		d.blocks = d.blocks[1:]
	}
}

// stores reports whether op's name belongs in this table. Names in a domain exist only at its
// delegate, and only Delegate can grant the domain itself (D1).
func (t *Table) stores(op *Op) bool {
	domain := leases.DomainOf(op.Name)
	switch {
	case t.domain != nil:
		return domain == t.domain.name
	case t.shard != nil && t.held.shards.Of(op.Name) != t.shard.index:
		return false
	case domain != "":
		return !t.rules.On(rules.DomainNames)
	case op.Name[0] == '@':
		return leases.IsDomain(op.Name) && op.Kind != KindAcquire && op.Kind != KindTransfer
	}
	return op.Kind != KindDelegate && op.Kind != KindReserve
}

// replicable reports whether a Raft table or shard may hold a lease with this name.
func replicable(name string) bool { return name[0] != '@' || leases.IsDomain(name) }
