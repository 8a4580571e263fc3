package table

import (
	"bytes"
	"cmp"
	"encoding/json"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// model is a simple reference implementation of Table that uses linear scans.
type model struct {
	historySize   int
	cluster       leases.ID
	initialVoters uint32
	epoch         uint64
	counter       uint64
	revision      uint64
	shards        leases.Shards
	held          []leases.Lease
	ended         []leases.EndRecord
	staging       uint64 // epoch of the pending import
	staged        []leases.Lease
	shard         *modelShard // nil for a Raft table
	lastToken     uint64      // highest token granted or reserved
}

type modelShard struct {
	index  uint32
	stamp  uint64
	closed bool
}

func (m *model) find(name string) (int, bool) {
	for i, l := range m.held {
		if l.Name == name {
			return i, true
		}
	}
	return 0, false
}

// known returns the end record for a token.
func (m *model) known(name string, token tokens.Token) (leases.EndRecord, bool) {
	for _, e := range m.ended {
		if e.Name == name && e.Token == token {
			return e, true
		}
	}
	return leases.EndRecord{Name: name, Token: token}, false
}

func (m *model) last(name string) (leases.EndRecord, bool) {
	for _, e := range slices.Backward(m.ended) {
		if e.Name == name {
			return e, true
		}
	}
	return leases.EndRecord{}, false
}

// maxEncodedSize returns the maximum size of a lease in a register, including the comma.
func maxEncodedSize(l leases.Lease) uint32 {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	type owner struct {
		Label string `json:"label"`
		Site  string `json:"site"`
		Host  string `json:"host"`
		PID   uint32 `json:"pid"`
	}
	err := e.Encode(struct {
		Name       string    `json:"name"`
		Holder     leases.ID `json:"holder"`
		Token      uint64    `json:"token"`
		TTL        uint32    `json:"ttl_ms"`
		Attempt    leases.ID `json:"attempt"`
		Stamp      uint64    `json:"stamp"`
		Broken     bool      `json:"broken"`
		Owner      owner     `json:"owner"`
		Attributes []byte    `json:"attributes"`
		AcquiredAt string    `json:"acquired_at"`
	}{
		l.Name, l.Session, 1<<53 - 1, math.MaxUint32, l.Attempt, math.MaxUint64, true,
		owner{l.Owner.Label, l.Owner.Site, l.Owner.Host, math.MaxUint32},
		append([]byte{}, l.Attributes...), "2026-03-01T12:00:00.000Z",
	})
	if err != nil {
		panic(err)
	}
	return uint32(b.Len()) // the newline stands in for the comma
}

// shardSize returns the size of a shard's leases, excluding the one named except.
func shardSize(held []leases.Lease, shards leases.Shards, shard uint32, except string) (sum uint32) {
	for _, l := range held {
		if l.Name != except && shards.Of(l.Name) == shard {
			sum += maxEncodedSize(l)
		}
	}
	return sum
}

func (m *model) fits(op Op) bool {
	if m.shards.Count == 0 {
		return true
	}
	if !utf8.ValidString(op.Name + "|" + op.Owner.Label) {
		return false
	}
	l := leases.Lease{Name: op.Name, Owner: op.Owner, Attributes: op.Attributes}
	return shardSize(m.held, m.shards, m.shards.Of(op.Name), op.Name)+maxEncodedSize(l) <= m.shards.Bytes
}

// validOp reimplements Op.Validate for the ops that the generator produces.
func validOp(op Op) bool {
	name := len(op.Name) > 0 && len(op.Name) <= 512
	token := op.Token > 0 && op.Token < 1<<53
	terms := op.TTL > 0 && op.TTL%1e6 == 0 && op.TTL/1e6 < 1<<32 && len(op.Attributes) <= 512 &&
		len(op.Owner.Label) <= 128
	shards := op.Shards.Count > 0 && op.Shards.Count <= 4096 && op.Shards.Bytes >= 1024 && op.Shards.Bytes <= 256*1024
	switch op.Kind {
	case KindBootstrap:
		return op.Cluster != leases.ID{} && op.InitialVoters > 0 && (shards || op.Shards == leases.Shards{})
	case KindAcquire:
		return name && terms && op.Session != leases.ID{} && op.Attempt != leases.ID{}
	case KindWithdraw:
		return name && op.Session != leases.ID{} && op.Attempt != leases.ID{}
	case KindRelease, KindRenew:
		return name && token && op.Session != leases.ID{}
	case KindTransfer:
		return name && token && terms && op.Session != leases.ID{} && op.Successor != leases.ID{} &&
			op.Attempt != leases.ID{}
	case KindReclaim:
		return name && token && terms && op.Session != leases.ID{}
	case KindDelegate:
		return name && (token || op.Token == 0) && terms && op.Session != leases.ID{} && op.Attempt != leases.ID{}
	case KindReserve:
		return name && token && op.Session != leases.ID{} && op.Count > 0 && op.Count <= 1<<20
	case KindExpire, KindBreak:
		return name && token
	case KindAdopt:
		return shards
	case KindImportPart:
		return !slices.ContainsFunc(op.Leases, func(l *leases.Lease) bool {
			return l.Name == "" || l.Session == leases.ID{} || l.Token == 0 || l.Token >= 1<<53 || l.TTL <= 0 ||
				l.TTL%1e6 != 0 || len(l.Attributes) > 512
		})
	}
	return op.Kind == KindBump || op.Kind == KindImport
}

var domainPattern = regexp.MustCompile(`^@[\w.-]{1,63}$`)

// reservedName reports whether a name can never be replicated.
func reservedName(name string) bool { return name[0] == '@' && !domainPattern.MatchString(name) }

// appliesToName reports whether a replicated table accepts op's kind for op's name.
func appliesToName(op Op) bool {
	if domainPattern.MatchString(op.Name) {
		return op.Kind != KindAcquire && op.Kind != KindTransfer
	}
	return !reservedName(op.Name) && op.Kind != KindDelegate && op.Kind != KindReserve
}

// Kinds that apply to only one type of table.
var (
	raftKinds  = []Kind{KindBootstrap, KindBump, KindImportPart, KindImport, KindAdopt}
	shardKinds = []Kind{KindRenew, KindReclaim}
)

func (m *model) apply(op Op) Result {
	other := shardKinds
	if m.shard != nil {
		other = raftKinds
	}
	switch {
	case !validOp(op) || slices.Contains(other, op.Kind):
		return Result{Outcome: Ignored}
	case op.Kind == KindBootstrap:
		return m.bootstrap(op)
	case m.epoch == 0:
		return Result{Outcome: NotBootstrapped}
	case op.Kind == KindBump || op.Kind == KindImportPart || op.Kind == KindImport:
		return m.applyEpochOp(op)
	case uint64(op.Epoch) != m.epoch:
		return Result{Outcome: StaleEpoch}
	case op.Kind == KindAdopt:
		return m.adopt(op)
	case !appliesToName(op), m.shard != nil && m.shards.Of(op.Name) != m.shard.index:
		return Result{Outcome: Ignored}
	case op.Kind == KindAcquire:
		return m.acquire(op)
	case op.Kind == KindReclaim:
		return m.reclaim(op)
	case op.Kind == KindDelegate:
		return m.delegate(op)
	}
	return m.applyToHeld(op)
}

func (m *model) bootstrap(op Op) Result {
	switch {
	case m.epoch > 0 || op.Epoch == 0:
		return Result{Outcome: StaleEpoch}
	case op.Epoch >= 1<<21:
		return Result{Outcome: TokensExhausted}
	}
	m.cluster, m.initialVoters, m.epoch, m.shards = op.Cluster, op.InitialVoters, uint64(op.Epoch), op.Shards
	m.revision++
	return Result{Outcome: Bootstrapped}
}

func (m *model) applyEpochOp(op Op) Result {
	epoch := uint64(op.Epoch)
	switch {
	case epoch <= m.epoch:
		return Result{Outcome: StaleEpoch}
	case epoch >= 1<<21:
		return Result{Outcome: TokensExhausted}
	case op.Kind == KindImportPart:
		return m.stage(op)
	case op.Kind == KindImport && epoch < m.staging:
		return Result{Outcome: StaleEpoch}
	}
	r := Result{Outcome: Bumped}
	if op.Kind == KindImport {
		var imported []leases.Lease
		if epoch == m.staging {
			imported = m.staged
		}
		if len(imported) != int(op.Count) {
			return Result{Outcome: Mismatch, Field: "count"}
		}
		for i := range imported {
			imported[i].Stamp = m.revision + 1
		}
		m.held = imported
		m.ended = slices.DeleteFunc(m.ended, func(e leases.EndRecord) bool {
			i, held := m.find(e.Name)
			return held && e.Token >= m.held[i].Token
		})
		r.Outcome = Imported
	}
	m.epoch, m.counter = epoch, 0
	m.revision++
	if m.staging <= epoch {
		m.staging, m.staged = 0, nil
	}
	return r
}

func (m *model) stage(op Op) Result {
	for _, l := range op.Leases {
		if reservedName(l.Name) || uint64(l.Token)>>32 >= uint64(op.Epoch) {
			return Result{Outcome: Ignored}
		}
	}
	if uint64(op.Epoch) < m.staging {
		return Result{Outcome: StaleEpoch}
	}
	if uint64(op.Epoch) > m.staging {
		m.staging, m.staged = uint64(op.Epoch), nil
	}
	for _, l := range op.Leases {
		m.staged = slices.DeleteFunc(m.staged, func(other leases.Lease) bool { return other.Name == l.Name })
		kept := *l
		kept.Stamp = 0
		m.staged = append(m.staged, kept)
	}
	slices.SortFunc(m.staged, byName)
	return Result{Outcome: Staged}
}

func (m *model) adopt(op Op) Result {
	switch {
	case m.shards == op.Shards:
		return Result{Outcome: Repeated}
	case m.shards != leases.Shards{}:
		return Result{Outcome: Mismatch, Field: "shards"}
	}
	for shard := range op.Shards.Count {
		if shardSize(m.held, op.Shards, shard, "") > op.Shards.Bytes {
			return Result{Outcome: ShardFull}
		}
	}
	if slices.ContainsFunc(m.held, func(l leases.Lease) bool { return !utf8.ValidString(l.Name) }) {
		return Result{Outcome: ShardFull}
	}
	m.shards = op.Shards
	m.revision++
	return Result{Outcome: Adopted}
}

func (m *model) reclaim(op Op) Result {
	l := leases.Lease{
		Name: op.Name, Session: op.Session, Token: op.Token, TTL: op.TTL, Owner: op.Owner, Attributes: op.Attributes,
		AcquiredAt: storedTime(op.AcquiredAt), Stamp: m.shard.stamp,
	}
	at, held := m.find(op.Name)
	switch {
	case !utf8.ValidString(op.Name):
		return Result{Outcome: Ignored}
	case m.shard.closed:
		return Result{Outcome: Closed}
	case uint64(op.Token)>>32 >= m.epoch:
		return Result{Outcome: Absent, End: leases.EndRecord{Name: op.Name, Token: op.Token}}
	case !held:
		m.hold(l)
	case m.held[at].Token < op.Token:
		m.held = slices.Delete(m.held, at, at+1)
		m.hold(l)
	case m.held[at].Token > op.Token || m.held[at].Session != op.Session:
		l = m.held[at]
		return Result{Outcome: Rejected, Lease: &l}
	case m.held[at].Broken:
		return Result{
			Outcome: Absent, End: leases.EndRecord{Name: op.Name, Token: op.Token, Reason: leases.ReasonBroken},
		}
	default:
		m.held[at].Stamp = m.shard.stamp
		l = m.held[at]
	}
	m.ended = slices.DeleteFunc(m.ended, func(e leases.EndRecord) bool {
		return e.Name == l.Name && e.Token >= l.Token
	})
	m.revision++
	return Result{Outcome: Reclaimed, Lease: &l}
}

// applyToHeld applies an op that refers to a held lease.
func (m *model) applyToHeld(op Op) Result {
	at, ok := m.find(op.Name)
	if ok {
		l := m.held[at]
		switch op.Kind {
		case KindWithdraw:
			ok = l.Session == op.Session && l.Attempt == op.Attempt
		case KindRelease, KindTransfer, KindRenew, KindReserve:
			ok = l.Session == op.Session && l.Token == op.Token
		default:
			ok = l.Token == op.Token
		}
	}
	if !ok {
		e := leases.EndRecord{Name: op.Name}
		if op.Kind != KindWithdraw {
			e, _ = m.known(op.Name, op.Token)
		}
		return Result{Outcome: Absent, End: e}
	}
	l := m.held[at]
	switch {
	case op.Kind == KindExpire && op.Stamp != 0 && op.Stamp != l.Stamp:
		return Result{Outcome: Rejected, Lease: &l}
	case op.Kind == KindReserve:
		b := m.block(op.Count)
		if b.Count == 0 {
			return Result{Outcome: TokensExhausted}
		}
		m.revision++
		return Result{Outcome: Reserved, Block: b}
	case op.Kind == KindRenew && l.Broken:
		return Result{Outcome: Absent, End: leases.EndRecord{Name: l.Name, Token: l.Token, Reason: leases.ReasonBroken}}
	case op.Kind == KindBreak && !op.Now && l.Broken:
		return Result{Outcome: Repeated, Lease: &l}
	}
	m.revision++
	switch {
	case op.Kind == KindRenew:
		m.held[at].Stamp = m.shard.stamp
		l = m.held[at]
		return Result{Outcome: Renewed, Lease: &l}
	case op.Kind == KindBreak && !op.Now:
		m.held[at].Broken = true
		l = m.held[at]
		return Result{Outcome: Broken, Lease: &l}
	}
	transfers := op.Kind == KindTransfer && m.number(m.counter+1) < 1<<32 && m.fits(op)
	l, e := m.end(at, op.Kind, transfers)
	if !transfers {
		return Result{Outcome: Freed, Lease: &l, End: e}
	}
	successor := m.grant(op, op.Successor)
	e.Next = successor.Token
	return Result{Outcome: Transferred, Lease: &successor, End: e}
}

// number returns the counter of the nth token.
func (m *model) number(n uint64) uint64 {
	if m.shard != nil && n > 0 {
		return n*uint64(m.shards.Count) + uint64(m.shard.index)
	}
	return n
}

// end removes a lease and adds its end record.
func (m *model) end(at int, by Kind, transfers bool) (leases.Lease, leases.EndRecord) {
	l := m.held[at]
	m.held = slices.Delete(m.held, at, at+1)
	e := leases.EndRecord{Name: l.Name, Token: l.Token, Reason: leases.ReasonReleased}
	switch {
	case transfers:
		e.Reason = leases.ReasonTransferred
	case by == KindWithdraw:
		e.Reason = leases.ReasonWithdrawn
	case by == KindBreak || by == KindExpire && l.Broken:
		e.Reason = leases.ReasonBroken
	case by == KindExpire:
		e.Reason = leases.ReasonExpired
	}
	m.ended = append(m.ended, e)
	m.ended = m.ended[max(0, len(m.ended)-m.historySize):]
	return l, e
}

func (m *model) acquire(op Op) Result {
	if at, ok := m.find(op.Name); ok {
		l := m.held[at]
		switch {
		case l.Session != op.Session || l.Attempt != op.Attempt:
			return Result{Outcome: Rejected, Lease: &l}
		case l.TTL != op.TTL:
			return Result{Outcome: Mismatch, Lease: &l, Field: "ttl"}
		case l.Owner != op.Owner:
			return Result{Outcome: Mismatch, Lease: &l, Field: "owner"}
		case string(l.Attributes) != string(op.Attributes):
			return Result{Outcome: Mismatch, Lease: &l, Field: "attributes"}
		}
		return Result{Outcome: Repeated, Lease: &l}
	}
	switch {
	case m.number(m.counter+1) >= 1<<32:
		return Result{Outcome: TokensExhausted}
	case !m.fits(op):
		return Result{Outcome: ShardFull}
	}
	m.revision++
	l := m.grant(op, op.Session)
	return Result{Outcome: Granted, Lease: &l}
}

func (m *model) delegate(op Op) Result {
	at, held := m.find(op.Name)
	if op.Token == 0 || held && m.held[at].Session == op.Session {
		r := m.acquire(op)
		if r.Outcome == Granted {
			r.Block = m.block(4096)
		}
		return r
	}
	switch {
	case !held || m.held[at].Token != op.Token || m.held[at].Broken:
		e, _ := m.known(op.Name, op.Token)
		return Result{Outcome: Absent, End: e}
	case op.TTL < m.held[at].TTL:
		return Result{Outcome: Mismatch, Field: "ttl"}
	case m.number(m.counter+1) >= 1<<32:
		return Result{Outcome: TokensExhausted}
	case !m.fits(op):
		return Result{Outcome: ShardFull}
	}
	m.revision++
	_, e := m.end(at, op.Kind, true)
	l := m.grant(op, op.Session)
	e.Next = l.Token
	return Result{Outcome: Transferred, Lease: &l, End: e, Block: m.block(4096)}
}

// block reserves up to n tokens, one at a time, from the first three quarters of the epoch.
func (m *model) block(n uint32) (b Block) {
	first := m.number(m.counter + 1)
	stride := m.number(2) - m.number(1)
	for b.Count < n && m.number(m.counter+1) < 3<<30 && uint64(b.Count+1)*stride <= 1<<24 {
		m.counter++
		b = Block{First: tokens.Token(m.epoch<<32 + first), Count: b.Count + 1, Stride: uint32(stride)}
	}
	return b
}

// grant expects the caller to have incremented the revision.
func (m *model) grant(op Op, session leases.ID) leases.Lease {
	m.counter++
	l := leases.Lease{
		Name: op.Name, Session: session, Attempt: op.Attempt,
		Token: tokens.Token(m.epoch*(1<<32) + m.number(m.counter)), TTL: op.TTL,
		Owner: op.Owner, Attributes: op.Attributes, AcquiredAt: storedTime(op.AcquiredAt), Stamp: m.revision,
	}
	if m.shard != nil {
		m.shard.closed, l.Stamp = true, m.shard.stamp
	}
	l = m.hold(l)
	for i, e := range slices.Backward(m.ended) {
		if e.Name == op.Name {
			m.ended[i].Next = l.Token
			break
		}
	}
	return l
}

func (m *model) hold(l leases.Lease) leases.Lease {
	if len(l.Attributes) == 0 {
		l.Attributes = nil
	}
	m.held = append(m.held, l)
	slices.SortFunc(m.held, byName)
	return l
}

func byName(a, b leases.Lease) int { return cmp.Compare(a.Name, b.Name) }

// storedTime returns a timestamp as the table stores it.
func storedTime(at time.Time) time.Time {
	if at.UnixMilli() <= 0 {
		return time.Time{}
	}
	return at.UTC().Truncate(time.Millisecond)
}

var (
	someNames = mostly([]string{"a", "b", "@a"},
		[]string{"c", "d", "", "@", "@b", "@a/x", "@a b", "a@", "ä", "\x00", "\xff"})
	someIDs    = mostly([]leases.ID{{1}}, []leases.ID{{2}, {15: 1}, {}})
	someTTLs   = mostly([]time.Duration{5 * time.Second}, []time.Duration{time.Minute, time.Millisecond, 0, -1, 1})
	someOwners = mostly([]leases.Owner{{Label: "x"}}, []leases.Owner{{}, {Site: "s", Host: "h", PID: 1}})
	someBytes  = mostly([][]byte{nil}, [][]byte{{}, {1}, make([]byte, 512), make([]byte, 513)})
	someTimes  = rapid.SampledFrom([]time.Time{{}, noon, noon.Add(1234567), time.Unix(0, 0), time.Unix(-5, 0)})
	someKinds  = mostly(
		[]Kind{
			KindAcquire, KindAcquire, KindAcquire, KindWithdraw, KindRelease, KindExpire, KindBreak, KindTransfer,
			KindTransfer, KindImportPart, KindImport, KindDelegate, KindDelegate, KindReserve,
		},
		[]Kind{KindBump, KindAdopt, KindAdopt, KindBootstrap, KindRenew, KindReclaim, 0, KindReserve + 1})
	someShardKinds = mostly(
		[]Kind{
			KindAcquire, KindAcquire, KindWithdraw, KindRelease, KindExpire, KindBreak, KindTransfer, KindTransfer,
			KindRenew, KindRenew,
			KindReclaim, KindReclaim, KindReclaim, KindDelegate, KindDelegate, KindReserve,
		},
		[]Kind{KindBump, KindAdopt, KindBootstrap, KindImportPart, KindImport, 0, KindReserve + 1})
	someLimits      = rapid.SampledFrom([]uint64{1 << 32, 3 << 30}) // of the counter, for grants and blocks
	someVoterCounts = mostly([]uint32{1, 3}, []uint32{0})
	someShards      = mostly([]leases.Shards{{Count: 1, Bytes: 1024}, {Count: 2, Bytes: 1024}},
		[]leases.Shards{
			{Count: 2, Bytes: 1025},
			{},
			{Count: 0, Bytes: 1024},
			{Count: 4097, Bytes: 1024},
			{Count: 1, Bytes: 1023},
			{Count: 1, Bytes: 256*1024 + 1},
		})
)

// mostly usually draws from often, and occasionally from seldom.
func mostly[E any](often, seldom []E) *rapid.Generator[E] {
	return rapid.Custom(func(t *rapid.T) E {
		if rapid.IntRange(1, 8).Draw(t, "seldom") == 8 {
			return rapid.SampledFrom(seldom).Draw(t, "value")
		}
		return rapid.SampledFrom(often).Draw(t, "value")
	})
}

// someEpoch draws an epoch that is usually valid for kind.
func someEpoch(t *rapid.T, kind Kind, m *model) uint32 {
	now := uint32(m.epoch)
	switch kind {
	case KindImportPart, KindImport:
		if m.staging > 0 && rapid.IntRange(0, 9).Draw(t, "staged") > 0 {
			return uint32(m.staging)
		}
		fallthrough
	case KindBootstrap, KindBump:
		return rapid.SampledFrom([]uint32{
			now + 1, now + 1, now + 3, now + 1024, now, 0, 1, tokens.MaxEpoch, tokens.MaxEpoch + 1,
		}).Draw(t, "new epoch")
	}
	return now - mostly([]uint32{0}, []uint32{0, 1}).Draw(t, "epochs ago")
}

func someOp(t *rapid.T, m *model) Op {
	kinds := someKinds
	if m.shard != nil {
		kinds = someShardKinds
	}
	op := Op{
		Kind: kinds.Draw(t, "kind"), Name: someNames.Draw(t, "name"), Session: someIDs.Draw(t, "session"),
		Attempt: someIDs.Draw(t, "attempt"),
		TTL:     someTTLs.Draw(t, "ttl"), Owner: someOwners.Draw(t, "owner"),
		Attributes: someBytes.Draw(t, "attributes"),
		AcquiredAt: someTimes.Draw(t, "timestamp"),
		Successor:  someIDs.Draw(t, "successor"), Now: rapid.Bool().Draw(t, "now"), Cluster: someIDs.Draw(t, "cluster"),
		InitialVoters: someVoterCounts.Draw(t, "initial voters"),
		Shards:        someShards.Draw(t, "shards"),
	}
	op.Epoch = someEpoch(t, op.Kind, m)
	if op.Kind == KindDelegate || op.Kind == KindReserve {
		op.Name = mostly([]string{"@a"}, []string{op.Name}).Draw(t, "domain")
	}
	op.Token = someToken(t, m, op)
	switch op.Kind {
	case KindDelegate:
		op.Session = rapid.SampledFrom([]leases.ID{op.Session, {2}}).Draw(t, "delegate")
		op.Token = rapid.SampledFrom([]tokens.Token{op.Token, 0}).Draw(t, "replaces")
	case KindReserve:
		op.Count = mostly([]uint32{1, 5000}, []uint32{0, MaxBlock, MaxBlock + 1}).Draw(t, "count")
	case KindExpire:
		op.Stamp = rapid.SampledFrom(stamps(m)).Draw(t, "stamp")
	case KindImportPart:
		for range rapid.IntRange(0, 4).Draw(t, "leases") {
			op.Leases = append(op.Leases, someLease(t, m, op))
		}
	case KindImport:
		if uint64(op.Epoch) == m.staging {
			op.Count = uint32(len(m.staged))
		}
		op.Count += mostly([]uint32{0}, []uint32{1}).Draw(t, "too many")
	}
	return op
}

func someToken(t *rapid.T, m *model, op Op) tokens.Token {
	candidates := []tokens.Token{0, 1, tokens.Max, tokens.Max + 1, tokens.Token(m.lastToken + 1)}
	for _, l := range m.held {
		if l.Name == op.Name {
			candidates = []tokens.Token{l.Token, l.Token, l.Token, l.Token, l.Token - 1, l.Token + 1}
		}
	}
	for _, e := range m.ended {
		candidates = append(candidates, e.Token)
	}
	if op.Kind == KindReclaim || op.Kind == KindImportPart {
		before := tokens.Token(m.epoch << 32)
		candidates = append(candidates, before-1, before-2, before-3, before, tokens.Token(uint64(op.Epoch)<<32))
	}
	return rapid.SampledFrom(candidates).Draw(t, "token")
}

// stamps returns candidate stamps for an Expire op.
func stamps(m *model) []uint64 {
	all := []uint64{0, 0, 1, m.revision}
	for _, l := range m.held {
		all = append(all, l.Stamp)
	}
	return all
}

// someLease draws a lease for an import.
func someLease(t *rapid.T, m *model, op Op) *leases.Lease {
	op.Name = mostly([]string{"a", "b", "c", "d", "e", "f"}, []string{"@a", "@a/x", ""}).Draw(t, "name")
	op.Kind = KindImportPart
	return &leases.Lease{
		Name: op.Name, Session: mostly([]leases.ID{{1}, {2}}, []leases.ID{{}}).Draw(t, "session"),
		Attempt: someIDs.Draw(t, "attempt"), Token: someToken(t, m, op),
		TTL: mostly([]time.Duration{5 * time.Second, time.Minute}, []time.Duration{0}).Draw(t, "ttl"), Owner: op.Owner,
		Broken: rapid.Bool().Draw(t, "broken"),
		Stamp:  rapid.Uint64().Draw(t, "old stamp"),
	}
}

func equalResults(got, want Result) bool {
	if (got.Lease == nil) != (want.Lease == nil) || got.Lease != nil && !reflect.DeepEqual(*got.Lease, *want.Lease) {
		return false
	}
	return got.Outcome == want.Outcome && got.End == want.End && got.Field == want.Field && got.Block == want.Block
}

func compare(t *rapid.T, table *Table, m *model) {
	if table.Cluster() != m.cluster || table.InitialVoters() != m.initialVoters || uint64(table.Epoch()) != m.epoch ||
		uint64(table.Counter()) != m.counter || table.Revision() != m.revision || table.Len() != len(m.held) {
		t.Fatalf("got cluster %v, initial voters %d, epoch %d, counter %d, revision %d, %d leases, want %+v",
			table.Cluster(), table.InitialVoters(), table.Epoch(), table.Counter(), table.Revision(), table.Len(), *m)
	}
	var held []leases.Lease
	for l := range table.All() {
		held = append(held, *l)
	}
	if len(held)+len(m.held) > 0 && !reflect.DeepEqual(held, m.held) {
		t.Fatalf("All: got %+v, want %+v", held, m.held)
	}
	compareSums(t, table, m)
	compareFrom(t, table, m)
	for _, name := range []string{"a", "b", "c", "@a", "@a/x", "a@", "ä", "\x00", "\xff"} {
		got, ok := table.Last(name)
		want, wantOK := m.last(name)
		if got != want || ok != wantOK {
			t.Fatalf("Last(%q): got %+v, %v, want %+v, %v", name, got, ok, want, wantOK)
		}
		lease, ok := table.Get(name)
		at, wantOK := m.find(name)
		if ok != wantOK || ok && !reflect.DeepEqual(*lease, m.held[at]) {
			t.Fatalf("Get(%q): got %+v, %v, want %v", name, lease, ok, wantOK)
		}
		for _, e := range m.ended {
			got, ok := table.Ended(name, e.Token)
			if want, wantOK := m.known(name, e.Token); ok != wantOK || ok && got != want {
				t.Fatalf("Ended(%q, %v): got %+v, %v, want %+v, %v", name, e.Token, got, ok, want, wantOK)
			}
		}
	}
}

// compareSums compares the table's totals with the model.
func compareSums(t *rapid.T, table *Table, m *model) {
	var longest time.Duration
	for _, l := range m.held {
		longest = max(longest, l.TTL)
	}
	var fill []uint32
	for shard := range m.shards.Count {
		if m.shard == nil || m.shard.index == shard {
			fill = append(fill, shardSize(m.held, m.shards, shard, ""))
		}
	}
	newest := tokens.Token(m.epoch<<32 + m.number(m.counter))
	if table.MaxTTL() != longest || !slices.Equal(table.Fill(), fill) || table.Shards() != m.shards ||
		table.Newest() != newest {
		t.Fatalf("got longest ttl %v, fill %v of %v, newest token %v, want %v, %v of %v, %v",
			table.MaxTTL(), table.Fill(), table.Shards(), table.Newest(), longest, fill, m.shards, newest)
	}
}

// compareFrom compares range scans with the model.
func compareFrom(t *rapid.T, table *Table, m *model) {
	for _, prefix := range []string{"", "a", "a@", "b", "\xc3", "z"} {
		for _, after := range []string{"", "\x00", "a", "a@", "b", "bb", "z"} {
			var got, want []string
			for l := range table.From(prefix, after) {
				got = append(got, l.Name)
			}
			for _, l := range m.held {
				if len(l.Name) >= len(prefix) && l.Name[:len(prefix)] == prefix && l.Name > after {
					want = append(want, l.Name)
				}
			}
			if !slices.Equal(got, want) {
				t.Fatalf("From(%q, %q): got %q, want %q", prefix, after, got, want)
			}
		}
	}
}

// step applies a random op to the model and both tables. Valid ops go through the codec first.
func step(t *rapid.T, m *model, table, twin *Table) {
	op := someOp(t, m)
	if op.Validate() == nil {
		var err error
		if op, _, err = DecodeOp(AppendOp(nil, op)); err != nil {
			t.Fatalf("decode: %v", err)
		}
	}
	got, want := table.Apply(op), m.apply(op)
	if !equalResults(got, want) {
		t.Fatalf("%+v: got %+v (lease %+v), want %+v (lease %+v)", op, got, got.Lease, want, want.Lease)
	}
	if twin != table {
		twin.Apply(op)
	}
	if got.Outcome == Granted || got.Outcome == Transferred {
		if uint64(got.Lease.Token) <= m.lastToken {
			t.Fatalf("got token %v after %d", got.Lease.Token, m.lastToken)
		}
		m.lastToken = uint64(got.Lease.Token)
	}
	if b := got.Block; b.Count > 0 {
		if uint64(b.First) <= m.lastToken {
			t.Fatalf("got block %+v after %d", b, m.lastToken)
		}
		m.lastToken = uint64(b.First) + uint64(b.Count-1)*uint64(b.Stride)
	}
}

// This also round-trips ops and snapshots, and checks that tokens increase.
func TestTableMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const kept = 3
		m, table, twin := &model{historySize: kept}, newTable(kept), newTable(kept)
		if op := bootstrap(someEpoch(t, KindBootstrap, m)); rapid.IntRange(0, 9).Draw(t, "not bootstrapped") > 0 {
			op.Shards = rapid.SampledFrom([]leases.Shards{{}, {Count: 1, Bytes: 1024}, {Count: 2, Bytes: 1024}}).Draw(
				t, "shards",
			)
			table.Apply(op)
			twin.Apply(op)
			m.apply(op)
		}
		if m.epoch > 0 && rapid.Bool().Draw(t, "late") {
			almost := uint32(someLimits.Draw(t, "limit") - 3)
			m.counter, table.counter, twin.counter = uint64(almost), almost, almost
		}
		t.Repeat(map[string]func(*rapid.T){
			"apply": func(t *rapid.T) {
				for range 4 { // so that most steps are ops
					step(t, m, table, twin)
				}
			},
			"restore": func(t *rapid.T) {
				b := written(t, table)
				if !bytes.Equal(b, written(t, twin)) {
					t.Fatal("a table that was never restored has a different encoding")
				}
				restored := newTable(kept)
				if err := restored.read(bytes.NewReader(b)); err != nil {
					t.Fatalf("read: %v", err)
				}
				table = restored
				if !bytes.Equal(written(t, table), b) {
					t.Fatal("the restored table has a different encoding")
				}
			},
			"": func(t *rapid.T) { compare(t, table, m) },
		})
	})
}

// This also round-trips ops and the register, and moves the shard to later epochs.
func TestShardMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shards := rapid.SampledFrom([]leases.Shards{
			{Count: 1, Bytes: 1024}, {Count: 2, Bytes: 1024}, {Count: 3, Bytes: 2048},
		}).Draw(t, "shards")
		m := &model{
			historySize: maxEndRecords, shards: shards, shard: &modelShard{
				index: rapid.Uint32Range(0, shards.Count-1).Draw(t, "index"), stamp: 1,
			},
		}
		if rapid.Bool().Draw(t, "moved") {
			m.epoch = 2
			if rapid.Bool().Draw(t, "late") {
				m.counter = (someLimits.Draw(t, "limit")-1)/uint64(shards.Count) - 3
			}
		}
		open := func(s Shard) *Table { return OpenShard(rules.Set{}, s, m.shard.index, shards, m.shard.stamp) }
		table := open(Shard{Epoch: uint32(m.epoch), Counter: uint32(m.counter)})
		reopen := func(move func(Shard) Shard) {
			s := table.Shard()
			b := EncodeShard(s)
			decoded, err := DecodeShard(b)
			if err != nil || !reflect.DeepEqual(decoded, s) {
				t.Fatalf("%s: got %+v, %v, want %+v", b, decoded, err, s)
			}
			if limit := table.Fill()[0] + 96; uint32(len(b)) > limit {
				t.Fatalf("%s: %d bytes, want at most %d", b, len(b), limit)
			}
			m.shard.stamp++
			m.revision, m.ended = 0, nil
			table = open(move(decoded))
		}
		t.Repeat(map[string]func(*rapid.T){
			"apply": func(t *rapid.T) {
				for range 4 { // so that most steps are ops
					step(t, m, table, table)
				}
			},
			"write": func(*rapid.T) { reopen(func(s Shard) Shard { return s }) },
			"move": func(t *rapid.T) {
				raft := m.epoch - min(m.epoch, rapid.Uint64Range(0, 1).Draw(t, "raft epochs ago"))
				if m.shard.closed = m.epoch > raft; !m.shard.closed {
					m.held = nil
				}
				m.epoch, m.counter = m.epoch+rapid.Uint64Range(1, 3).Draw(t, "epochs"), 0
				reopen(func(s Shard) Shard { return MoveShard(rules.Set{}, s, uint32(m.epoch), uint32(raft)) })
			},
			"": func(t *rapid.T) {
				if table.Shard().Closed != m.shard.closed {
					t.Fatalf("closed: got %v, want %v", table.Shard().Closed, m.shard.closed)
				}
				compare(t, table, m)
			},
		})
	})
}

func written(t *rapid.T, table *Table) []byte {
	var b bytes.Buffer
	if _, err := table.Snapshot().WriteTo(&b); err != nil {
		t.Fatalf("write: %v", err)
	}
	return b.Bytes()
}

// Tokens increase across all names, for any sequence of grants, expiries and bumps.
func TestTokensStrictlyIncrease(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		table := New(rules.Set{})
		table.Apply(bootstrap(rapid.Uint32Range(1, 1000).Draw(t, "first epoch")))
		var last tokens.Token
		for _, step := range rapid.SliceOfN(rapid.IntRange(0, 9), 1, 200).Draw(t, "steps") {
			name := string(rune('a' + step%3))
			l, held := table.Get(name)
			switch {
			case step == 9:
				table.Apply(bump(table.Epoch() + 1))
			case held:
				table.Apply(with(expire(name, l.Token), func(op *Op) { op.Epoch = table.Epoch() }))
			default:
				r := table.Apply(with(acquire(name, alice, try1), func(op *Op) { op.Epoch = table.Epoch() }))
				if r.Outcome != Granted || r.Lease.Token <= last || r.Lease.Token.Epoch() != table.Epoch() {
					t.Fatalf("got %v of %+v in epoch %d, after token %v", r.Outcome, r.Lease, table.Epoch(), last)
				}
				last = r.Lease.Token
			}
		}
	})
}

func TestLargestRequestIsValidOp(t *testing.T) {
	op := Op{
		Kind: KindAcquire, Epoch: 1, Name: strings.Repeat("n", leases.MaxName), Session: alice, Attempt: try1,
		TTL: leases.MaxTTL, Attributes: make([]byte, leases.MaxAttributes),
		Owner: leases.Owner{
			Label: strings.Repeat("l", leases.MaxLabel), Site: strings.Repeat("s", leases.MaxLabel),
			Host: strings.Repeat("h", leases.MaxLabel), PID: math.MaxUint32,
		},
	}
	c := leases.AcquireRequest{
		Name: op.Name, Attempt: op.Attempt, TTL: op.TTL, Owner: op.Owner, Attributes: op.Attributes,
	}
	if err := c.Validate(); err != nil {
		t.Errorf("request: got %v", err)
	}
	if err := op.Validate(); err != nil {
		t.Errorf("op: got %v", err)
	}
	if _, _, err := DecodeOp(AppendOp(nil, op)); err != nil {
		t.Errorf("decode: got %v", err)
	}
}
