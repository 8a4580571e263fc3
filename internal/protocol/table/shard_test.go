package table

import (
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// The test shard is in epoch 3 and is about to be written as version 9.
const (
	fallback = 3
	version  = 9
)

var oneShard = leases.Shards{Count: 1, Bytes: leases.MinShardBytes}

// inFallback sets each op's epoch to the test shard's.
func inFallback(ops ...Op) []Op {
	for i := range ops {
		ops[i].Epoch = fallback
	}
	return ops
}

// reclaimed returns alice's lease with token 5 after a reclaim.
func reclaimed(version uint64) *leases.Lease {
	return &leases.Lease{
		Name: "job", Session: alice, Token: token(5), TTL: 15 * time.Second,
		Owner:      leases.Owner{Label: "billing", Site: "aws", Host: "host7", PID: 12},
		Attributes: []byte("v=1"), AcquiredAt: noon, Stamp: version,
	}
}

// Each case checks the effect of op after the ops in before.
func TestShardOpOutcomes(t *testing.T) {
	req, successor := acquire("job", alice, try1), acquire("job", bob, try2)
	five := reclaim(req, token(5))
	first := tokens.New(fallback, 1)
	for _, c := range []struct {
		name   string
		before []Op
		op     Op
		want   Outcome
		token  tokens.Token // of Result.Lease
		end    leases.EndRecord
		closed bool // afterwards
	}{
		{name: "bootstrap", op: bootstrap(4), want: Ignored},
		{name: "bump", op: bump(4), want: Ignored},
		{name: "part", op: part(4), want: Ignored},
		{name: "import", op: importAll(4, 0), want: Ignored},
		{name: "adopt", op: adopt(3, oneShard), want: Ignored},
		{name: "reserved name", op: acquire("@job", alice, try1), want: Ignored},
		{name: "a non-UTF-8 name", op: acquire("\xff", alice, try1), want: ShardFull},
		{name: "reclaim of a non-UTF-8 name", op: reclaim(acquire("\xff", alice, try1), token(5)), want: Ignored},

		{name: "acquire", op: req, want: Granted, token: first, closed: true},
		{name: "retry", before: []Op{req}, op: req, want: Repeated, token: first, closed: true},
		{name: "acquire of a held lease", before: []Op{five}, op: successor, want: Rejected, token: token(5)},
		{name: "retry of an attempt that was reclaimed", before: []Op{five}, op: req, want: Rejected, token: token(5)},
		{
			name: "withdraw of an attempt that was reclaimed", before: []Op{five}, op: withdraw("job", alice, try1),
			want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "withdraw", before: []Op{req}, op: withdraw("job", alice, try1), want: Freed, token: first,
			end: leases.EndRecord{Name: "job", Token: first, Reason: leases.ReasonWithdrawn}, closed: true,
		},
		{
			name: "release", before: []Op{req}, op: release("job", alice, first), want: Freed, token: first,
			end: leases.EndRecord{Name: "job", Token: first, Reason: leases.ReasonReleased}, closed: true,
		},
		{
			name: "release of a reclaimed lease", before: []Op{five}, op: release("job", alice, token(5)), want: Freed,
			token: token(5), end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonReleased},
		},
		{
			name: "release of an unknown lease", op: release("job", alice, token(5)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5)},
		},
		{name: "break", before: []Op{five}, op: breakOp("job", token(5)), want: Broken, token: token(5)},
		{
			name: "break now", before: []Op{five}, op: breakNow("job", token(5)), want: Freed, token: token(5),
			end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonBroken},
		},
		{
			name: "transfer", before: []Op{five}, op: transfer(alice, token(5), successor), want: Transferred,
			token: first, end: leases.EndRecord{
				Name: "job", Token: token(5), Reason: leases.ReasonTransferred, Next: first,
			}, closed: true,
		},
		{
			name: "transfer twice", before: []Op{five, transfer(alice, token(5), successor)},
			op: transfer(alice, token(5), successor), want: Absent, end: leases.EndRecord{
				Name: "job", Token: token(5), Reason: leases.ReasonTransferred, Next: first,
			}, closed: true,
		},
		{
			name: "expire", before: []Op{five}, op: expire("job", token(5)), want: Freed, token: token(5),
			end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonExpired},
		},
		{
			name: "expire with an unchanged stamp", before: []Op{five},
			op: with(expire("job", token(5)), func(op *Op) { op.Stamp = version }), want: Freed, token: token(5),
			end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonExpired},
		},
		{
			name: "expire with an outdated stamp", before: []Op{five}, op: with(expire("job", token(5)),
				func(op *Op) { op.Stamp = version - 1 }), want: Rejected, token: token(5),
		},

		{name: "renew", before: []Op{req}, op: renew("job", alice, first), want: Renewed, token: first, closed: true},
		{
			name: "renew of a reclaimed lease", before: []Op{five}, op: renew("job", alice, token(5)), want: Renewed,
			token: token(5),
		},
		{
			name: "renew of another token", before: []Op{req}, op: renew("job", alice, token(5)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5)}, closed: true,
		},
		{
			name: "renew by another session", before: []Op{five}, op: renew("job", bob, token(5)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5)},
		},
		{
			name: "renew of an unknown lease", op: renew("job", alice, token(5)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5)},
		},
		{
			name: "renew after the release", before: []Op{req, release("job", alice, first)},
			op: renew("job", alice, first), want: Absent,
			end: leases.EndRecord{Name: "job", Token: first, Reason: leases.ReasonReleased}, closed: true,
		},
		{
			name: "renew of a broken lease", before: []Op{five, breakOp("job", token(5))},
			op: renew("job", alice, token(5)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonBroken},
		},

		{name: "reclaim", op: five, want: Reclaimed, token: token(5)},
		{
			name: "reclaim of a former fallback's lease", op: reclaim(req, tokens.New(2, 7)), want: Reclaimed,
			token: tokens.New(2, 7),
		},
		{
			name: "reclaim of this epoch's token", op: reclaim(req, tokens.New(fallback, 7)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: tokens.New(fallback, 7)},
		},
		{
			name: "reclaim of a later epoch's token", op: reclaim(req, tokens.New(fallback+1, 7)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: tokens.New(fallback+1, 7)},
		},
		{name: "reclaim twice", before: []Op{five}, op: five, want: Reclaimed, token: token(5)},
		{
			name: "reclaim with another ttl", before: []Op{five},
			op: with(five, func(op *Op) { op.TTL = time.Minute }), want: Reclaimed, token: token(5),
		},
		{
			name: "reclaim of a broken lease", before: []Op{five, breakOp("job", token(5))}, op: five, want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(5), Reason: leases.ReasonBroken},
		},
		{
			name: "reclaim of a lower token", before: []Op{five}, op: reclaim(successor, token(4)), want: Rejected,
			token: token(5),
		},
		{
			name: "reclaim of the same token by another session", before: []Op{five}, op: reclaim(successor, token(5)),
			want: Rejected, token: token(5),
		},
		{
			name: "reclaim of a higher token", before: []Op{five}, op: reclaim(successor, token(6)), want: Reclaimed,
			token: token(6),
		},
		{
			name: "reclaim of a higher token over a broken lease", before: []Op{five, breakOp("job", token(5))},
			op: reclaim(successor, token(6)), want: Reclaimed, token: token(6),
		},
		{
			name: "reclaim of a higher token by the same holder", before: []Op{five}, op: reclaim(req, token(6)),
			want: Reclaimed, token: token(6),
		},
		{
			name: "reclaim after a grant", before: []Op{acquire("other", bob, try1)}, op: five, want: Closed,
			closed: true,
		},
		{
			name: "reclaim after a grant and its release", before: []Op{successor, release("job", bob, first)},
			op: five, want: Closed, closed: true,
		},
		{
			name: "reclaim after a transfer", before: []Op{
				five, transfer(alice, token(5), successor), release("job", bob, first),
			}, op: five, want: Closed, closed: true,
		},
		{
			name: "reclaim of a held lease after a grant", before: []Op{five, acquire("other", bob, try1)}, op: five,
			want: Closed, closed: true,
		},
		{
			name: "renew of a reclaimed lease after a grant", before: []Op{five, acquire("other", bob, try1)},
			op: renew("job", alice, token(5)), want: Renewed, token: token(5), closed: true,
		},
		// A late reclaim restores a lease that nobody holds, which is an accepted cost (V10).
		{
			name: "reclaim after a release", before: []Op{five, release("job", alice, token(5))}, op: five,
			want: Reclaimed, token: token(5),
		},
		{name: "reclaim with no ttl", op: with(five, func(op *Op) { op.TTL = 0 }), want: Ignored},
		{name: "reclaim of a reserved name", op: reclaim(acquire("@job/x", alice, try1), token(5)), want: Ignored},
		{name: "reclaim of a domain", op: reclaim(delegate(alice, 0), token(5)), want: Reclaimed, token: token(5)},
		{name: "delegate", op: delegate(alice, 0), want: Granted, token: first, closed: true},
		{
			name: "reserve after a reclaim", before: []Op{reclaim(delegate(alice, 0), token(5))},
			op: reserve(alice, token(5), 1), want: Reserved,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			table := OpenShard(rules.Set{}, Shard{Epoch: fallback}, 0, oneShard, version)
			apply(table, inFallback(c.before...)...)
			revision, before := table.Revision(), table.Shard()
			op := c.op
			if op.Kind != KindBootstrap && op.Kind != KindBump && op.Kind != KindImportPart && op.Kind != KindImport {
				op.Epoch = fallback
			}
			got := table.Apply(op)
			if got.Outcome != c.want || got.End != c.end {
				t.Fatalf("got %v, %+v, want %v, %+v", got.Outcome, got.End, c.want, c.end)
			}
			var gotToken tokens.Token
			if got.Lease != nil {
				gotToken = got.Lease.Token
			}
			if gotToken != c.token || table.Shard().Closed != c.closed {
				t.Errorf("got a lease of token %v, closed %v, want %v, %v",
					gotToken, table.Shard().Closed, c.token, c.closed)
			}
			if slices.Contains([]Outcome{Granted, Freed, Broken, Transferred, Renewed, Reclaimed, Reserved}, c.want) {
				revision++
			} else if after := table.Shard(); !reflect.DeepEqual(after, before) {
				t.Errorf("got %+v, want no change of %+v", after, before)
			}
			if table.Revision() != revision {
				t.Errorf("got revision %d, want %d", table.Revision(), revision)
			}
			if r := table.Apply(with(op, func(op *Op) { op.Epoch++ })); r.Outcome != StaleEpoch &&
				r.Outcome != Ignored {
				t.Errorf("the op of another epoch: got %v", r.Outcome)
			}
		})
	}
}

// Only grants, renewals and reclaims set the stamp. Leases returned earlier never change.
func TestStampIsVersionOfLastRenewal(t *testing.T) {
	s := Shard{Epoch: fallback}
	open := func(version uint64, ops ...Op) *leases.Lease {
		table := OpenShard(rules.Set{}, s, 0, oneShard, version)
		for _, op := range inFallback(ops...) {
			if r := table.Apply(op); r.Outcome == Ignored || r.Outcome == Absent {
				t.Fatalf("%v: got %v", op.Kind, r.Outcome)
			}
		}
		s = table.Shard()
		l, _ := table.Get("job")
		return l
	}
	got := open(7, reclaim(acquire("job", alice, try1), token(5)))
	if want := reclaimed(7); !reflect.DeepEqual(got, want) {
		t.Errorf("reclaimed: got %+v, want %+v", got, want)
	}
	before := got
	for _, c := range []struct {
		version uint64
		op      Op
		want    uint64
	}{
		{8, acquire("other", bob, try1), 7},
		{9, renew("job", alice, token(5)), 9},
		{10, acquire("job", bob, try1), 9}, // rejected
		{11, breakOp("job", token(5)), 9},
		{12, transfer(alice, token(5), acquire("job", bob, try2)), 12},
	} {
		if got := open(c.version, c.op); got.Stamp != c.want {
			t.Errorf("%v with version %d: got stamp %d, want %d", c.op.Kind, c.version, got.Stamp, c.want)
		}
	}
	if want := reclaimed(7); !reflect.DeepEqual(before, want) {
		t.Errorf("lease returned earlier: got %+v, want %+v", before, want)
	}
}

func TestUnwrittenShardRejectsOps(t *testing.T) {
	table := OpenShard(rules.Set{}, Shard{}, 0, oneShard, 1)
	for _, op := range []Op{
		acquire("job", alice, try1), reclaim(acquire("job", alice, try1), token(5)), renew("job", alice, token(5)),
	} {
		op.Epoch = 0
		if r := table.Apply(op); r.Outcome != NotBootstrapped {
			t.Errorf("%v: got %v, want %v", op.Kind, r.Outcome, NotBootstrapped)
		}
	}
	defer func() {
		if got, want := recover(), "table: shard index 1 out of range for 1 shards"; got != want {
			t.Errorf("got %v, want the panic %s", got, want)
		}
	}()
	OpenShard(rules.Set{}, Shard{}, 1, oneShard, 1)
}

func TestEachNameBelongsToOneShard(t *testing.T) {
	shards := leases.Shards{Count: 4, Bytes: leases.MinShardBytes}
	for n := range 40 {
		name := fmt.Sprintf("job%d", n)
		var owners []uint32
		for index := range shards.Count {
			table := OpenShard(rules.Set{}, Shard{Epoch: 1}, index, shards, 1)
			if r := table.Apply(acquire(name, alice, try1)); r.Outcome == Granted {
				owners = append(owners, index)
			} else if r.Outcome != Ignored {
				t.Errorf("%s in shard %d: got %v", name, index, r.Outcome)
			}
		}
		if !slices.Equal(owners, []uint32{shards.Of(name)}) {
			t.Errorf("%s: got shards %v, want %d", name, owners, shards.Of(name))
		}
	}
}

// Each shard's tokens also increase until the counter is exhausted.
func TestTokensAreUniqueAcrossShards(t *testing.T) {
	name := func(shards leases.Shards, index uint32) string {
		for n := 0; ; n++ {
			if name := fmt.Sprintf("job%d", n); shards.Of(name) == index {
				return name
			}
		}
	}
	for _, count := range []uint32{1, 3, 256, leases.MaxShards} {
		shards := leases.Shards{Count: count, Bytes: leases.MinShardBytes}
		seen := map[tokens.Token]bool{}
		for _, index := range slices.Compact([]uint32{0, count / 2, count - 1}) {
			last := (math.MaxUint32 - index) / count // counter of the shard's last grant
			for _, from := range []uint32{0, last - 3} {
				table := OpenShard(rules.Set{}, Shard{Epoch: tokens.MaxEpoch, Counter: from}, index, shards, 1)
				job, newest := name(shards, index), table.Newest()
				for c := from + 1; c <= from+4; c++ {
					r := table.Apply(with(acquire(job, alice, try1), func(op *Op) { op.Epoch = tokens.MaxEpoch }))
					if c > last {
						if r.Outcome != TokensExhausted {
							t.Errorf("shard %d of %d, grant %d: got %v, want %v",
								index, count, c, r.Outcome, TokensExhausted)
						}
						break
					}
					want := tokens.New(tokens.MaxEpoch, c*count+index)
					if r.Outcome != Granted || r.Lease.Token != want || table.Newest() != want || want <= newest ||
						table.Counter() != c {
						t.Fatalf("shard %d of %d, grant %d: got %v of %+v, want token %v",
							index, count, c, r.Outcome, r.Lease, want)
					}
					if seen[want] {
						t.Errorf("duplicate token %v", want)
					}
					seen[want], newest = true, want
					apply(table, with(release(job, alice, want), func(op *Op) { op.Epoch = tokens.MaxEpoch }))
				}
			}
		}
	}
	if last := tokens.New(tokens.MaxEpoch, math.MaxUint32); last != tokens.Max {
		t.Errorf("the last token of the last shard: got %v, want %v", last, tokens.Max)
	}
}

// With an exhausted or out-of-range counter, grants fail. A transfer becomes a release and leaves
// the shard open.
func TestExhaustedShardStopsGranting(t *testing.T) {
	for _, counter := range []uint32{math.MaxUint32 / 2, math.MaxUint32} {
		table := OpenShard(rules.Set{}, Shard{
			Epoch: fallback, Counter: counter, Leases: []*leases.Lease{reclaimed(3)},
		}, leases.Shards{Count: 2, Bytes: 1024}.Of("job"), leases.Shards{Count: 2, Bytes: 1024}, version)
		if got := table.Newest(); got.Epoch() != fallback || counter == math.MaxUint32 &&
			got.Counter() != math.MaxUint32 {
			t.Errorf("counter %d: got newest token %v", counter, got)
		}
		r := apply(table, inFallback(transfer(alice, token(5), acquire("job", bob, try2)))...)
		if r.Outcome != Freed || r.End.Reason != leases.ReasonReleased || table.Shard().Closed {
			t.Errorf("counter %d: got %v, %+v, closed %v, want a plain release",
				counter, r.Outcome, r.End, table.Shard().Closed)
		}
		if r := apply(table, inFallback(acquire("job", bob, try2))...); r.Outcome != TokensExhausted {
			t.Errorf("counter %d: got %v, want %v", counter, r.Outcome, TokensExhausted)
		}
	}
}

// The limit applies to both Raft and shard tables. Reclaims and renewals are exempt (W9).
func TestGrantsRespectShardLimit(t *testing.T) {
	names := []string{"a", "b", "c", "d"}
	full := acquire("job", alice, try1)
	each := cost("a", full.Owner, full.Attributes)
	if each*3 > leases.MinShardBytes || each*4 <= leases.MinShardBytes {
		t.Fatalf("a lease costs %d bytes: the test wants room for three in %d", each, leases.MinShardBytes)
	}
	raft := New(rules.Set{})
	apply(raft, with(bootstrap(1), func(op *Op) { op.Shards = oneShard }))
	for what, table := range map[string]*Table{
		"raft": raft, "shard": OpenShard(rules.Set{}, Shard{Epoch: 1}, 0, oneShard, 1),
	} {
		for i, name := range names {
			want := Granted
			if i == 3 {
				want = ShardFull
			}
			if r := table.Apply(acquire(name, alice, try1)); r.Outcome != want ||
				want == ShardFull && (r.Lease != nil || table.Counter() != 3) {
				t.Errorf("%s: acquire %s: got %v, want %v", what, name, r.Outcome, want)
			}
		}
		if r := table.Apply(acquire("a", alice, try1)); r.Outcome != Repeated {
			t.Errorf("%s: a retry needs no room: got %v", what, r.Outcome)
		}
		same, longer := acquire("a", bob, try2), acquire("b", bob, try2)
		longer.Attributes = make([]byte, 100)
		if r := table.Apply(transfer(alice, token(1), same)); r.Outcome != Transferred || table.Fill()[0] != 3*each {
			t.Errorf("%s: transfer of the same size: got %v, %d bytes", what, r.Outcome, table.Fill()[0])
		}
		r := table.Apply(transfer(alice, token(2), longer))
		if r.Outcome != Freed ||
			r.End != (leases.EndRecord{Name: "b", Token: token(2), Reason: leases.ReasonReleased}) ||
			table.Fill()[0] != 2*each {
			t.Errorf("%s: a transfer that needs more: got %v, %+v, want a plain release", what, r.Outcome, r.End)
		}
		if r := table.Apply(acquire("d", alice, try1)); r.Outcome != Granted {
			t.Errorf("%s: grant into freed space: got %v", what, r.Outcome)
		}
	}
	table := OpenShard(rules.Set{}, Shard{Epoch: fallback}, 0, oneShard, 1)
	for i, name := range names {
		if r := apply(table,
			inFallback(reclaim(acquire(name, alice, try1), token(uint32(i+1))))...); r.Outcome != Reclaimed {
			t.Errorf("reclaim %s: got %v", name, r.Outcome)
		}
	}
	if r := apply(table, inFallback(renew("d", alice, token(4)))...); r.Outcome != Renewed ||
		table.Fill()[0] != 4*each {
		t.Errorf("a renewal: got %v, %d bytes", r.Outcome, table.Fill()[0])
	}
	for i, want := range []Outcome{ShardFull, Granted} { // the shard is still full after the first release
		if r := apply(table,
			inFallback(release(names[i], alice, token(uint32(i+1))), acquire("e", bob, try1))...); r.Outcome != want {
			t.Errorf("a grant after %d releases: got %v, want %v", i+1, r.Outcome, want)
		}
	}
}

func TestShardLimitIsExact(t *testing.T) {
	for _, more := range []int{0, 1} {
		table := OpenShard(rules.Set{}, Shard{Epoch: 1}, 0, oneShard, 1)
		apply(table, acquire("a", alice, try1), acquire("b", alice, try1))
		last := acquire("c", alice, try1)
		left := leases.MinShardBytes - int(table.Fill()[0]+cost(last.Name, last.Owner, last.Attributes))
		last.Name += strings.Repeat("c", left+more)
		want, fill := Granted, uint32(leases.MinShardBytes)
		if more > 0 {
			want, fill = ShardFull, table.Fill()[0]
		}
		if r := table.Apply(last); r.Outcome != want || table.Fill()[0] != fill {
			t.Errorf("%d bytes over the limit: got %v, %d bytes, want %v, %d",
				more, r.Outcome, table.Fill()[0], want, fill)
		}
	}
}

func TestMoveShardKeepsOnlyCurrentLeases(t *testing.T) {
	job := []*leases.Lease{reclaimed(3)}
	for _, c := range []struct {
		name        string
		shard       Shard
		epoch, raft uint32
		want        Shard
	}{
		{"never written, at bootstrap", Shard{}, 1, 0, Shard{Epoch: 1}},
		{"never written", Shard{}, 2, 1, Shard{Epoch: 2}},
		{"fallback before the last Raft epoch (S12)", Shard{2, true, 7, job}, 5, 3, Shard{Epoch: 5}},
		{"sealed by the last completed import (S12)", Shard{3, true, 0, job}, 5, 3, Shard{Epoch: 5}},
		{"Raft epoch before a bump", Shard{3, true, 0, job}, 6, 5, Shard{Epoch: 6}},
		{"sealing an open fallback shard (F2)", Shard{2, false, 0, job}, 3, 1, Shard{3, true, 0, job}},
		{"sealing a closed fallback shard", Shard{2, true, 7, job}, 3, 1, Shard{3, true, 0, job}},
		{"not sealed by a superseded import (S11)", Shard{2, true, 7, job}, 4, 1, Shard{4, true, 0, job}},
		{"sealed by a superseded import (S11)", Shard{3, true, 0, job}, 4, 1, Shard{4, true, 0, job}},
		{"sealed by the import before this one", Shard{3, true, 0, job}, 5, 1, Shard{5, true, 0, job}},
		{"empty fallback shard (S14)", Shard{2, false, 0, nil}, 4, 1, Shard{4, true, 0, nil}},
		{"at that epoch", Shard{4, false, 7, job}, 4, 1, Shard{4, false, 7, job}},
		{"beyond that epoch", Shard{5, false, 7, job}, 4, 4, Shard{5, false, 7, job}},
	} {
		if got := MoveShard(rules.Set{}, c.shard, c.epoch, c.raft); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: got %+v, want %+v", c.name, got, c.want)
		}
	}
}

// Each case must show a violation if and only if its rule is disabled.
func TestDisabledRulesCauseViolations(t *testing.T) {
	five := reclaim(acquire("job", alice, try1), token(5))
	bob1 := acquire("job", bob, try1)
	grantAndRelease := inFallback(bob1, release("job", bob, tokens.New(fallback, 1)))
	for _, c := range []struct {
		rule     rules.Rule
		violated func(set rules.Set) bool
	}{
		{rules.ShardCloses, func(set rules.Set) bool { // a superseded lease is restored
			table := OpenShard(set, Shard{Epoch: fallback}, 0, oneShard, version)
			apply(table, grantAndRelease...)
			return apply(table, inFallback(five)...).Outcome == Reclaimed
		}},
		{rules.KeptShardCloses, func(set rules.Set) bool { // the same, after a grant by a node in an old epoch
			granted := apply(OpenShard(set, Shard{Epoch: fallback - 1}, 0, oneShard, version),
				with(bob1, func(op *Op) { op.Epoch = fallback - 1 }))
			s := Shard{Epoch: fallback - 1, Closed: true, Counter: 1, Leases: []*leases.Lease{granted.Lease}}
			table := OpenShard(set, MoveShard(set, s, fallback, 1), 0, oneShard, version)
			apply(table, inFallback(release("job", bob, granted.Lease.Token))...)
			return apply(table, inFallback(five)...).Outcome == Reclaimed
		}},
		{rules.MoveByRaftEpoch, func(set rules.Set) bool { // a lease that ended under Raft is restored
			return len(MoveShard(set, Shard{Epoch: 2, Leases: []*leases.Lease{reclaimed(3)}}, 5, 4).Leases) > 0
		}},
		{rules.StampUnique, func(set rules.Set) bool { // a lease expires despite a renewal
			seen := apply(OpenShard(set, Shard{Epoch: fallback}, 0, oneShard, 5), inFallback(five)...).Lease.Stamp
			table := OpenShard(set, Shard{Epoch: fallback}, 0, oneShard, 9) // a later fallback
			return apply(table,
				inFallback(five, with(expire("job", token(5)), func(op *Op) { op.Stamp = seen }))...).Outcome == Freed
		}},
		{rules.ImportGreater, func(set rules.Set) bool { // a token is issued twice
			table := New(set)
			job := with(acquire("job", alice, try1), func(op *Op) { op.Epoch = 2 })
			twice := []Op{part(2, imported("other", bob, token(1))), importAll(2, 1)}
			first := apply(table, append([]Op{bootstrap(1)}, append(twice, job)...)...).Lease
			again := apply(table, append(twice, job)...)
			return again.Outcome == Granted && again.Lease.Token == first.Token
		}},
		{rules.BumpGreater, func(set rules.Set) bool { // the same
			table := New(set)
			first := apply(table, bootstrap(1), acquire("a", alice, try1)).Lease
			again := apply(table, bump(1), acquire("b", bob, try1)).Lease
			return again.Token == first.Token
		}},
		{rules.ReclaimEpoch, func(set rules.Set) bool { // a reclaim from an earlier takeover is accepted
			table := OpenShard(set, Shard{Epoch: fallback}, 0, oneShard, version)
			return table.Apply(with(five, func(op *Op) { op.Epoch = fallback - 1 })).Outcome == Reclaimed
		}},
	} {
		if c.violated(rules.Set{}) {
			t.Errorf("rule %d: violation with all rules enabled", c.rule)
		}
		if !c.violated(rules.Without(c.rule)) {
			t.Errorf("rule %d: no violation with the rule disabled", c.rule)
		}
	}
}

func TestLateReclaimDropsEndRecord(t *testing.T) {
	table := OpenShard(rules.Set{}, Shard{Epoch: 1}, 0, leases.Shards{Count: 1, Bytes: 1024}, 1)
	for _, kind := range []Kind{KindReclaim, KindRelease, KindReclaim} {
		table.Apply(Op{Kind: kind, Epoch: 1, Name: "a", Session: leases.ID{1}, Token: 1, TTL: time.Second})
		if _, ended := table.Ended("a", 1); ended != (kind == KindRelease) {
			t.Errorf("after %v: got ended = %v", kind, ended)
		}
	}
}
