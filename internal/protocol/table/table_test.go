package table

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	levels "github.com/coordd/coordd/internal/version"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

var (
	cluster = leases.ID{0: 0xc1}
	alice   = leases.ID{0: 0xa1}
	bob     = leases.ID{0: 0xb0}
	try1    = leases.ID{15: 1}
	try2    = leases.ID{15: 2}
	noon    = time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
)

func bootstrap(epoch uint32) Op {
	return Op{Kind: KindBootstrap, Epoch: epoch, Cluster: cluster, InitialVoters: 3}
}
func bump(epoch uint32) Op { return Op{Kind: KindBump, Epoch: epoch} }

func acquire(name string, session, attempt leases.ID) Op {
	return Op{
		Kind: KindAcquire, Epoch: 1, Name: name, Session: session, Attempt: attempt, TTL: 15 * time.Second,
		Owner: leases.Owner{Label: "billing", Site: "aws", Host: "host7", PID: 12}, Attributes: []byte("v=1"),
		AcquiredAt: noon,
	}
}

func withdraw(name string, session, attempt leases.ID) Op {
	return Op{Kind: KindWithdraw, Epoch: 1, Name: name, Session: session, Attempt: attempt}
}

func release(name string, session leases.ID, token tokens.Token) Op {
	return Op{Kind: KindRelease, Epoch: 1, Name: name, Session: session, Token: token}
}

func expire(name string, token tokens.Token) Op {
	return Op{Kind: KindExpire, Epoch: 1, Name: name, Token: token}
}

func breakOp(name string, token tokens.Token) Op {
	return Op{Kind: KindBreak, Epoch: 1, Name: name, Token: token}
}

func breakNow(name string, token tokens.Token) Op {
	return with(breakOp(name, token), func(op *Op) { op.Now = true })
}

func adopt(epoch uint32, shards leases.Shards) Op {
	return Op{Kind: KindAdopt, Epoch: epoch, Shards: shards}
}

func part(epoch uint32, list ...*leases.Lease) Op {
	return Op{Kind: KindImportPart, Epoch: epoch, Leases: list}
}

func importAll(epoch, count uint32) Op {
	return Op{Kind: KindImport, Epoch: epoch, Count: count}
}

func renew(name string, session leases.ID, token tokens.Token) Op {
	return Op{Kind: KindRenew, Epoch: 1, Name: name, Session: session, Token: token}
}

// reclaim converts an acquire op into a reclaim of token.
func reclaim(of Op, token tokens.Token) Op {
	return with(of, func(op *Op) { op.Kind, op.Token = KindReclaim, token })
}

// transfer returns an op that passes session's lease to the acquire op successor.
func transfer(session leases.ID, token tokens.Token, successor Op) Op {
	return with(successor, func(op *Op) {
		op.Kind, op.Session, op.Token, op.Successor = KindTransfer, session, token, successor.Session
	})
}

// delegate returns an op that requests the domain "@d". replaces is a delegation's token, or 0.
func delegate(session leases.ID, replaces tokens.Token) Op {
	return with(acquire("@d", session, try1), func(op *Op) { op.Kind, op.Token = KindDelegate, replaces })
}

func reserve(session leases.ID, token tokens.Token, count uint32) Op {
	return Op{Kind: KindReserve, Epoch: 1, Name: "@d", Session: session, Token: token, Count: count}
}

// with returns a modified copy of op.
func with(op Op, change func(*Op)) Op {
	change(&op)
	return op
}

// token returns the nth token of epoch 1.
func token(n uint32) tokens.Token { return tokens.New(1, n) }

// apply applies ops to t and returns the last result.
func apply(t *Table, ops ...Op) (r Result) {
	for _, op := range ops {
		r = t.Apply(op)
	}
	return r
}

func encoded(t testing.TB, table *Table) []byte {
	t.Helper()
	var b bytes.Buffer
	if n, err := table.Snapshot().WriteTo(&b); err != nil || n != int64(b.Len()) {
		t.Fatalf("WriteTo: got %d, %v, want %d and no error", n, err, b.Len())
	}
	return b.Bytes()
}

// Each case checks the effect of op after the ops in before.
func TestOpOutcomes(t *testing.T) {
	held, successor := acquire("job", alice, try1), acquire("job", bob, try2)
	delegated := []Op{bootstrap(1), delegate(alice, 0)}
	notHeld := leases.EndRecord{Name: "@d", Token: token(1)}
	for _, c := range []struct {
		name   string
		before []Op
		op     Op
		want   Outcome
		block  Block
		token  tokens.Token // of Result.Lease
		end    leases.EndRecord
		field  string
	}{
		{name: "bootstrap", op: bootstrap(1), want: Bootstrapped},
		{name: "bootstrap in a chosen epoch", op: bootstrap(1025), want: Bootstrapped},
		{name: "bootstrap in epoch 0", op: bootstrap(0), want: StaleEpoch},
		{name: "bootstrap in the last epoch", op: bootstrap(tokens.MaxEpoch), want: Bootstrapped},
		{name: "bootstrap beyond the last epoch", op: bootstrap(tokens.MaxEpoch + 1), want: TokensExhausted},
		{name: "second bootstrap", before: []Op{bootstrap(1)}, op: bootstrap(2), want: StaleEpoch},
		{
			name: "bootstrap with no cluster ID", op: with(bootstrap(1), func(op *Op) { op.Cluster = leases.ID{} }),
			want: Ignored,
		},
		{
			name: "bootstrap with no voters", op: with(bootstrap(1), func(op *Op) { op.InitialVoters = 0 }),
			want: Ignored,
		},

		{name: "acquire before bootstrap", op: held, want: NotBootstrapped},
		{name: "withdraw before bootstrap", op: withdraw("job", alice, try1), want: NotBootstrapped},
		{name: "release before bootstrap", op: release("job", alice, token(1)), want: NotBootstrapped},
		{name: "expire before bootstrap", op: expire("job", token(1)), want: NotBootstrapped},
		{name: "break before bootstrap", op: breakOp("job", token(1)), want: NotBootstrapped},
		{
			name: "transfer before bootstrap", op: transfer(alice, token(1), acquire("job", bob, try2)),
			want: NotBootstrapped,
		},
		{name: "bump before bootstrap", op: bump(2), want: NotBootstrapped},

		{name: "bump", before: []Op{bootstrap(1)}, op: bump(2), want: Bumped},
		{name: "bump across many epochs", before: []Op{bootstrap(1)}, op: bump(1025), want: Bumped},
		{name: "bump to the same epoch", before: []Op{bootstrap(2)}, op: bump(2), want: StaleEpoch},
		{name: "bump back", before: []Op{bootstrap(2)}, op: bump(1), want: StaleEpoch},
		{name: "bump to the last epoch", before: []Op{bootstrap(2)}, op: bump(tokens.MaxEpoch), want: Bumped},
		{
			name: "bump beyond the last epoch", before: []Op{bootstrap(2)}, op: bump(tokens.MaxEpoch + 1),
			want: TokensExhausted,
		},

		{name: "acquire", before: []Op{bootstrap(1)}, op: held, want: Granted, token: token(1)},
		{
			name: "acquire of another name", before: []Op{bootstrap(1), held}, op: acquire("job2", bob, try2),
			want: Granted, token: token(2),
		},
		{name: "acquire from an older epoch", before: []Op{bootstrap(2)}, op: held, want: StaleEpoch},
		{
			name: "acquire from a later epoch", before: []Op{bootstrap(1)},
			op: with(held, func(op *Op) { op.Epoch = 2 }), want: StaleEpoch,
		},
		{
			name: "acquire after a bump", before: []Op{bootstrap(1), held, bump(3)},
			op: with(acquire("job2", bob, try1), func(op *Op) { op.Epoch = 3 }), want: Granted, token: tokens.New(3, 1),
		},
		{name: "retry", before: []Op{bootstrap(1), held}, op: held, want: Repeated, token: token(1)},
		{
			name: "retry after a bump", before: []Op{bootstrap(1), held, bump(2)},
			op: with(held, func(op *Op) { op.Epoch = 2 }), want: Repeated, token: token(1),
		},
		{
			name: "retry at another timestamp", before: []Op{bootstrap(1), held}, op: with(held, func(op *Op) {
				op.AcquiredAt = noon.Add(time.Second)
			}), want: Repeated, token: token(1),
		},
		{
			name: "retry with another ttl", before: []Op{bootstrap(1), held}, op: with(held,
				func(op *Op) { op.TTL = 16 * time.Second }), want: Mismatch, token: token(1), field: "ttl",
		},
		{
			name: "retry for another owner", before: []Op{bootstrap(1), held},
			op: with(held, func(op *Op) { op.Owner.PID = 13 }), want: Mismatch, token: token(1), field: "owner",
		},
		{
			name: "retry with other attributes", before: []Op{bootstrap(1), held}, op: with(held,
				func(op *Op) { op.Attributes = nil }), want: Mismatch, token: token(1), field: "attributes",
		},
		{
			name: "another attempt of the holder", before: []Op{bootstrap(1), held}, op: acquire("job", alice, try2),
			want: Rejected, token: token(1),
		},
		{
			name: "the holder's attempt by another session", before: []Op{bootstrap(1), held},
			op: acquire("job", bob, try1), want: Rejected, token: token(1),
		},
		{
			name: "another client", before: []Op{bootstrap(1), held}, op: acquire("job", bob, try2), want: Rejected,
			token: token(1),
		},
		{
			name: "the attempt again after its release", before: []Op{
				bootstrap(1), held, release("job", alice, token(1)),
			}, op: held, want: Granted, token: token(2),
		},

		{
			name: "withdraw", before: []Op{bootstrap(1), held}, op: withdraw("job", alice, try1), want: Freed,
			token: token(1), end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonWithdrawn},
		},
		{
			name: "withdraw of another attempt", before: []Op{bootstrap(1), held}, op: withdraw("job", alice, try2),
			want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "withdraw by another session", before: []Op{bootstrap(1), held}, op: withdraw("job", bob, try1),
			want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "withdraw of a free name", before: []Op{bootstrap(1)}, op: withdraw("job", alice, try1),
			want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "withdraw twice", before: []Op{bootstrap(1), held, withdraw("job", alice, try1)},
			op: withdraw("job", alice, try1), want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "withdraw from an older epoch", before: []Op{bootstrap(1), held, bump(2)},
			op: withdraw("job", alice, try1), want: StaleEpoch,
		},

		{
			name: "release", before: []Op{bootstrap(1), held}, op: release("job", alice, token(1)), want: Freed,
			token: token(1), end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased},
		},
		{
			name: "release of another token", before: []Op{bootstrap(1), held}, op: release("job", alice, token(2)),
			want: Absent, end: leases.EndRecord{Name: "job", Token: token(2)},
		},
		{
			name: "release by another session", before: []Op{bootstrap(1), held}, op: release("job", bob, token(1)),
			want: Absent, end: leases.EndRecord{Name: "job", Token: token(1)},
		},
		{
			name: "release under another name", before: []Op{bootstrap(1), held, acquire("job2", alice, try2)},
			op: release("job2", alice, token(1)), want: Absent, end: leases.EndRecord{Name: "job2", Token: token(1)},
		},
		{
			name: "release of a free name", before: []Op{bootstrap(1)}, op: release("job", alice, token(1)),
			want: Absent, end: leases.EndRecord{Name: "job", Token: token(1)},
		},
		{
			name: "release twice", before: []Op{bootstrap(1), held, release("job", alice, token(1))},
			op: release("job", alice, token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased},
		},
		{
			name: "release after the expiry", before: []Op{bootstrap(1), held, expire("job", token(1))},
			op: release("job", alice, token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired},
		},
		{
			name: "release after the next grant", before: []Op{
				bootstrap(1), held, expire("job", token(1)), acquire("job", bob, try1),
			}, op: release("job", alice, token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired, Next: token(2)},
		},
		{
			name: "release from an older epoch", before: []Op{bootstrap(1), held, bump(2)},
			op: release("job", alice, token(1)), want: StaleEpoch,
		},

		{
			name: "expire", before: []Op{bootstrap(1), held}, op: expire("job", token(1)), want: Freed,
			token: token(1), end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired},
		},
		{
			name: "expire of another token", before: []Op{bootstrap(1), held}, op: expire("job", token(2)),
			want: Absent, end: leases.EndRecord{Name: "job", Token: token(2)},
		},
		{
			name: "expire after the release", before: []Op{
				bootstrap(1), held, release("job", alice, token(1)), acquire("job", bob, try1),
			}, op: expire("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased, Next: token(2)},
		},
		{
			name: "expire from an older epoch", before: []Op{bootstrap(1), held, bump(2)}, op: expire("job", token(1)),
			want: StaleEpoch,
		},

		{name: "break", before: []Op{bootstrap(1), held}, op: breakOp("job", token(1)), want: Broken, token: token(1)},
		{
			name: "break twice", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: breakOp("job", token(1)), want: Repeated, token: token(1),
		},
		{
			name: "break of an older lease", before: []Op{
				bootstrap(1), held, release("job", alice, token(1)), successor,
			}, op: breakOp("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased, Next: token(2)},
		},
		{
			name: "break of a future lease", before: []Op{bootstrap(1), held}, op: breakOp("job", token(2)),
			want: Absent, end: leases.EndRecord{Name: "job", Token: token(2)},
		},
		{
			name: "break under another name", before: []Op{bootstrap(1), held}, op: breakOp("job2", token(1)),
			want: Absent, end: leases.EndRecord{Name: "job2", Token: token(1)},
		},
		{
			name: "break from an older epoch", before: []Op{bootstrap(1), held, bump(2)}, op: breakOp("job", token(1)),
			want: StaleEpoch,
		},
		{
			name: "break after a bump", before: []Op{bootstrap(1), held, bump(2)},
			op: with(breakOp("job", token(1)), func(op *Op) { op.Epoch = 2 }), want: Broken, token: token(1),
		},
		{
			name: "break now", before: []Op{bootstrap(1), held}, op: breakNow("job", token(1)), want: Freed,
			token: token(1), end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonBroken},
		},
		{
			name: "break now of a broken lease", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: breakNow("job", token(1)), want: Freed, token: token(1),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonBroken},
		},
		{
			name: "break now twice", before: []Op{bootstrap(1), held, breakNow("job", token(1))},
			op: breakNow("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonBroken},
		},
		{
			name: "delayed duplicate of break now", before: []Op{
				bootstrap(1), held, breakNow("job", token(1)), successor,
			}, op: breakNow("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonBroken, Next: token(2)},
		},
		{
			name: "break now of an older lease", before: []Op{bootstrap(1), held, expire("job", token(1)), successor},
			op: breakNow("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired, Next: token(2)},
		},
		{
			name: "a broken lease is still held", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: successor, want: Rejected, token: token(1),
		},
		{
			name: "retry of a broken lease's attempt", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: held, want: Repeated, token: token(1),
		},
		{
			name: "release of a broken lease", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: release("job", alice, token(1)), want: Freed, token: token(1),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased},
		},
		{
			name: "withdraw of a broken lease", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: withdraw("job", alice, try1), want: Freed, token: token(1),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonWithdrawn},
		},
		{
			name: "expire of a broken lease", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: expire("job", token(1)), want: Freed, token: token(1),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonBroken},
		},
		{
			name: "transfer of a broken lease", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: transfer(alice, token(1), successor), want: Transferred, token: token(2),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},

		{
			name: "transfer", before: []Op{bootstrap(1), held}, op: transfer(alice, token(1), successor),
			want: Transferred, token: token(2), end: leases.EndRecord{
				Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2),
			},
		},
		{
			name: "transfer to another attempt of the holder", before: []Op{bootstrap(1), held},
			op: transfer(alice, token(1), acquire("job", alice, try2)), want: Transferred, token: token(2),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},
		{
			name: "transfer twice", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: transfer(alice, token(1), successor), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},
		{
			name: "delayed duplicate of a transfer", before: []Op{
				bootstrap(1), held, transfer(alice, token(1), successor), release("job", bob, token(2)), held,
			}, op: transfer(alice, token(1), successor), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},
		{
			name: "transfer by another session", before: []Op{bootstrap(1), held}, op: transfer(bob, token(1),
				successor), want: Absent, end: leases.EndRecord{Name: "job", Token: token(1)},
		},
		{
			name: "transfer of another token", before: []Op{bootstrap(1), held}, op: transfer(alice, token(2),
				successor), want: Absent, end: leases.EndRecord{Name: "job", Token: token(2)},
		},
		{
			name: "transfer under another name", before: []Op{bootstrap(1), held}, op: transfer(alice, token(1),
				acquire("job2", bob, try2)), want: Absent, end: leases.EndRecord{Name: "job2", Token: token(1)},
		},
		{
			name: "transfer after the expiry", before: []Op{bootstrap(1), held, expire("job", token(1))},
			op: transfer(alice, token(1), successor), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired},
		},
		{
			name: "transfer after the release", before: []Op{bootstrap(1), held, release("job", alice, token(1))},
			op: transfer(alice, token(1), successor), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonReleased},
		},
		{
			name: "transfer from an older epoch", before: []Op{bootstrap(1), held, bump(2)},
			op: transfer(alice, token(1), successor), want: StaleEpoch,
		},
		{
			name: "transfer after a bump", before: []Op{bootstrap(1), held, bump(2)},
			op: with(transfer(alice, token(1), successor), func(op *Op) { op.Epoch = 2 }), want: Transferred,
			token: tokens.New(2, 1), end: leases.EndRecord{
				Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: tokens.New(2, 1),
			},
		},
		{
			name: "the successor's retry", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: successor, want: Repeated, token: token(2),
		},
		{
			name: "the successor's release", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: release("job", bob, token(2)), want: Freed, token: token(2),
			end: leases.EndRecord{Name: "job", Token: token(2), Reason: leases.ReasonReleased},
		},
		{
			name:   "the successor's withdrawal after the transfer",
			before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)}, op: withdraw("job", bob, try2),
			want: Freed, token: token(2), end: leases.EndRecord{
				Name: "job", Token: token(2), Reason: leases.ReasonWithdrawn,
			},
		},
		{
			name: "the old holder's release", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: release("job", alice, token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},
		{
			name: "the old holder's withdrawal", before: []Op{
				bootstrap(1), held, transfer(alice, token(1), successor),
			}, op: withdraw("job", alice, try1), want: Absent, end: leases.EndRecord{Name: "job"},
		},
		{
			name: "the old holder's expiry", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: expire("job", token(1)), want: Absent, end: leases.EndRecord{
				Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2),
			},
		},
		{
			name: "break of the old holder's lease", before: []Op{
				bootstrap(1), held, transfer(alice, token(1), successor),
			}, op: breakOp("job", token(1)), want: Absent,
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonTransferred, Next: token(2)},
		},
		{
			name: "the old holder retries its acquire", before: []Op{
				bootstrap(1), held, transfer(alice, token(1), successor),
			}, op: held, want: Rejected, token: token(2),
		},

		{name: "no kind", before: []Op{bootstrap(1)}, op: Op{}, want: Ignored},
		{name: "unknown kind", before: []Op{bootstrap(1)}, op: Op{Kind: KindReclaim + 1, Epoch: 1}, want: Ignored},
		{
			name: "renew, without a shard", before: []Op{bootstrap(1), held}, op: renew("job", alice, token(1)),
			want: Ignored,
		},
		{
			name: "reclaim, without a shard", before: []Op{bootstrap(2)},
			op: with(reclaim(held, token(1)), func(op *Op) { op.Epoch = 2 }), want: Ignored,
		},
		{
			name: "expire with an unchanged stamp", before: []Op{bootstrap(1), held},
			op: with(expire("job", token(1)), func(op *Op) { op.Stamp = 2 }), want: Freed, token: token(1),
			end: leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired},
		},
		{
			name: "expire with an outdated stamp", before: []Op{bootstrap(1), held},
			op: with(expire("job", token(1)), func(op *Op) { op.Stamp = 1 }), want: Rejected, token: token(1),
		},

		{
			name: "bootstrap with an arbiter", op: with(bootstrap(1), func(op *Op) {
				op.Shards = leases.Shards{Count: 1, Bytes: 1024}
			}), want: Bootstrapped,
		},
		{
			name: "bootstrap with shards that are too small", op: with(bootstrap(1), func(op *Op) {
				op.Shards = leases.Shards{Count: 1, Bytes: 1023}
			}), want: Ignored,
		},
		{name: "adopt before bootstrap", op: adopt(1, leases.Shards{Count: 1, Bytes: 1024}), want: NotBootstrapped},
		{
			name: "adopt", before: []Op{bootstrap(1), held}, op: adopt(1, leases.Shards{Count: 1, Bytes: 1024}),
			want: Adopted,
		},
		{name: "adopt no arbiter", before: []Op{bootstrap(1)}, op: adopt(1, leases.Shards{}), want: Ignored},
		{
			name: "adopt from an older epoch", before: []Op{bootstrap(1), bump(2)},
			op: adopt(1, leases.Shards{Count: 1, Bytes: 1024}), want: StaleEpoch,
		},
		{
			name: "adopt twice", before: []Op{bootstrap(1), adopt(1, leases.Shards{Count: 2, Bytes: 1024})},
			op: adopt(1, leases.Shards{Count: 2, Bytes: 1024}), want: Repeated,
		},
		{
			name: "adopt with other shards", before: []Op{
				bootstrap(1), adopt(1, leases.Shards{Count: 2, Bytes: 1024}),
			}, op: adopt(1, leases.Shards{Count: 2, Bytes: 1025}), want: Mismatch, field: "shards",
		},
		{
			name: "adopt with the bootstrap's shards", before: []Op{
				with(bootstrap(1), func(op *Op) { op.Shards = leases.Shards{Count: 2, Bytes: 1024} }),
			}, op: adopt(1, leases.Shards{Count: 2, Bytes: 1024}), want: Repeated,
		},
		{
			name: "adopt without room", before: []Op{
				bootstrap(1), acquire("a", alice, try1), acquire("b", alice, try1), acquire("c", alice, try1),
				acquire("d", alice, try1),
			}, op: adopt(1, leases.Shards{Count: 1, Bytes: 1024}), want: ShardFull,
		},
		{
			name: "adopt with a non-UTF-8 name", before: []Op{bootstrap(1), acquire("\xff", alice, try1)},
			op: adopt(1, leases.Shards{Count: 1, Bytes: 1024}), want: ShardFull,
		},
		{
			name: "break of a reserved name", before: []Op{bootstrap(1)}, op: breakNow("@domain/x", token(1)),
			want: Ignored,
		},
		{
			name: "transfer of a reserved name", before: []Op{bootstrap(1)},
			op: transfer(alice, token(1), acquire("@domain", bob, try2)), want: Ignored,
		},
		{
			name: "transfer with no successor", before: []Op{bootstrap(1), held},
			op: with(transfer(alice, token(1), successor), func(op *Op) { op.Successor = leases.ID{} }), want: Ignored,
		},
		{
			name: "transfer with no ttl", before: []Op{bootstrap(1), held},
			op: with(transfer(alice, token(1), successor), func(op *Op) { op.TTL = 0 }), want: Ignored,
		},
		{name: "reserved name", before: []Op{bootstrap(1)}, op: acquire("@domain", alice, try1), want: Ignored},
		{
			name: "@ within a name", before: []Op{bootstrap(1)}, op: acquire("me@home", alice, try1), want: Granted,
			token: token(1),
		},
		{name: "no name", before: []Op{bootstrap(1)}, op: acquire("", alice, try1), want: Ignored},
		{
			name: "longest name", before: []Op{bootstrap(1)}, op: acquire(strings.Repeat("n", 512), alice, try1),
			want: Granted, token: token(1),
		},
		{
			name: "name too long", before: []Op{bootstrap(1)}, op: acquire(strings.Repeat("n", 513), alice, try1),
			want: Ignored,
		},
		{name: "no session", before: []Op{bootstrap(1)}, op: acquire("job", leases.ID{}, try1), want: Ignored},
		{name: "no attempt", before: []Op{bootstrap(1)}, op: acquire("job", alice, leases.ID{}), want: Ignored},
		{name: "no ttl", before: []Op{bootstrap(1)}, op: with(held, func(op *Op) { op.TTL = 0 }), want: Ignored},
		{name: "no token", before: []Op{bootstrap(1), held}, op: release("job", alice, 0), want: Ignored},

		{
			name: "delegate", before: []Op{bootstrap(1)}, op: delegate(alice, 0), want: Granted, token: token(1),
			block: Block{token(2), FirstBlock, 1},
		},
		{
			name: "delegate an ordinary name", before: []Op{bootstrap(1)},
			op: with(held, func(op *Op) { op.Kind = KindDelegate }), want: Ignored,
		},
		{name: "delegate twice", before: delegated, op: delegate(alice, 0), want: Repeated, token: token(1)},
		{name: "delegate a held domain", before: delegated, op: delegate(bob, 0), want: Rejected, token: token(1)},
		{
			name: "replace", before: delegated, op: delegate(bob, token(1)), want: Transferred, token: token(4098),
			block: Block{token(4099), FirstBlock, 1},
			end:   leases.EndRecord{Name: "@d", Token: token(1), Reason: leases.ReasonTransferred, Next: token(4098)},
		},
		{
			name: "replace twice", before: append(delegated, delegate(bob, token(1))), op: delegate(bob, token(1)),
			want: Repeated, token: token(4098),
		},
		{
			name: "replace another token", before: delegated, op: delegate(bob, token(2)), want: Absent,
			end: leases.EndRecord{Name: "@d", Token: token(2)},
		},
		{
			name: "replace a free domain", before: []Op{bootstrap(1)}, op: delegate(bob, token(1)), want: Absent,
			end: notHeld,
		},
		{
			name: "replace a broken delegation", before: append(delegated, breakOp("@d", token(1))),
			op: delegate(bob, token(1)), want: Absent, end: notHeld,
		},
		{
			name: "replace with a shorter ttl", before: delegated, op: with(delegate(bob, token(1)),
				func(op *Op) { op.TTL -= time.Millisecond }), want: Mismatch, field: "ttl",
		},
		{
			name: "reserve", before: delegated, op: reserve(alice, token(1), MaxBlock), want: Reserved,
			block: Block{token(4098), MaxBlock, 1},
		},
		{name: "reserve nothing", before: delegated, op: reserve(alice, token(1), 0), want: Ignored},
		{name: "reserve too much", before: delegated, op: reserve(alice, token(1), MaxBlock+1), want: Ignored},
		{
			name: "reserve by another session", before: delegated, op: reserve(bob, token(1), 1), want: Absent,
			end: notHeld,
		},
		{name: "break of a domain", before: delegated, op: breakOp("@d", token(1)), want: Broken, token: token(1)},
		{name: "delegated name", before: delegated, op: acquire("@d/x", alice, try1), want: Ignored},
	} {
		t.Run(c.name, func(t *testing.T) {
			table := New(rules.Set{})
			apply(table, c.before...)
			revision, before := table.Revision(), encoded(t, table)
			got := table.Apply(c.op)
			if got.Outcome != c.want {
				t.Fatalf("got outcome %v, want %v", got.Outcome, c.want)
			}
			var gotToken tokens.Token
			if got.Lease != nil {
				gotToken = got.Lease.Token
			}
			if gotToken != c.token {
				t.Errorf("got a lease of token %v, want %v", gotToken, c.token)
			}
			if got.End != c.end {
				t.Errorf("got end record %+v, want %+v", got.End, c.end)
			}
			if got.Block != c.block {
				t.Errorf("got block %+v, want %+v", got.Block, c.block)
			}
			if got.Field != c.field {
				t.Errorf("got field %q, want %q", got.Field, c.field)
			}
			changes := slices.Contains([]Outcome{
				Granted, Freed, Broken, Transferred, Bootstrapped, Bumped, Adopted, Reserved,
			}, c.want)
			if changed := !bytes.Equal(before, encoded(t, table)); changed != changes {
				t.Errorf("changed the table: got %v, want %v", changed, changes)
			}
			if changes {
				revision++
			}
			if table.Revision() != revision {
				t.Errorf("got revision %d, want %d", table.Revision(), revision)
			}
		})
	}
}

func TestGrantCopiesRequestFields(t *testing.T) {
	table := New(rules.Set{})
	op := acquire("job", alice, try1)
	op.AcquiredAt = noon.Add(1234567 * time.Nanosecond).In(time.FixedZone("far", 3600))
	r := apply(table, bootstrap(1), op)
	want := leases.Lease{
		Name: "job", Session: alice, Attempt: try1, Token: token(1), TTL: 15 * time.Second,
		Owner: leases.Owner{Label: "billing", Site: "aws", Host: "host7", PID: 12}, Attributes: []byte("v=1"),
		AcquiredAt: noon.Add(time.Millisecond), Stamp: 2,
	}
	if r.Outcome != Granted || !reflect.DeepEqual(*r.Lease, want) {
		t.Errorf("got %v of %+v, want granted of %+v", r.Outcome, *r.Lease, want)
	}
	if got := r.Lease.Ref(); got != (leases.Ref{Name: "job", Token: token(1)}) {
		t.Errorf("Ref: got %+v", got)
	}
	op.Attributes[0] = 'x' // the caller may reuse its memory
	if got, _ := table.Get("job"); string(got.Attributes) != "v=1" {
		t.Errorf("the caller changed the lease's attributes to %q", got.Attributes)
	}
	if r := table.Apply(with(acquire("plain", alice, try2),
		func(op *Op) { op.Attributes = []byte{} })); r.Lease.Attributes != nil {
		t.Errorf("no attributes: got %#v, want nil, as in a restored table", r.Lease.Attributes)
	}
	if l, ok := table.Get("jo"); ok {
		t.Errorf("Get of a free name: got %+v", l)
	}
}

// A transfer takes a single revision.
func TestTransferUsesSuccessorFields(t *testing.T) {
	table := New(rules.Set{})
	op := transfer(alice, token(1), with(acquire("job", bob, try2), func(op *Op) {
		op.TTL, op.Owner, op.Attributes, op.AcquiredAt = time.Minute, leases.Owner{Label: "successor"}, []byte("v=2"),
			noon.Add(time.Hour)
	}))
	r := apply(table, bootstrap(1), acquire("job", alice, try1), breakOp("job", token(1)), op)
	want := leases.Lease{
		Name: "job", Session: bob, Attempt: try2, Token: token(2), TTL: time.Minute,
		Owner: leases.Owner{Label: "successor"}, Attributes: []byte("v=2"),
		AcquiredAt: noon.Add(time.Hour), Stamp: 4,
	}
	if r.Outcome != Transferred || !reflect.DeepEqual(*r.Lease, want) || table.Revision() != 4 || table.Len() != 1 {
		t.Errorf("got %v of %+v at revision %d, want transferred of %+v at revision 4",
			r.Outcome, *r.Lease, table.Revision(), want)
	}
	op.Attributes[0] = 'x'
	if got, _ := table.Get("job"); string(got.Attributes) != "v=2" {
		t.Errorf("the caller changed the lease's attributes to %q", got.Attributes)
	}
}

// Leases are shared with readers, so a break must not modify them.
func TestBreakChangesACopy(t *testing.T) {
	table := New(rules.Set{})
	granted := apply(table, bootstrap(1), acquire("job", alice, try1)).Lease
	snapshot := table.Snapshot()
	broken := apply(table, breakOp("job", token(1))).Lease
	if got, _ := table.Get("job"); granted.Broken || !broken.Broken || got != broken {
		t.Errorf("got the granted lease broken %v, its copy broken %v, the table's %+v",
			granted.Broken, broken.Broken, got)
	}
	want := *granted
	want.Broken = true
	if !reflect.DeepEqual(*broken, want) {
		t.Errorf("got %+v, want the same but broken: %+v", *broken, want)
	}
	if l, _ := snapshot.leases.Get(entry{name: "job"}); l.lease.Broken {
		t.Error("the break changed an earlier snapshot")
	}
	if got, _ := table.Last("job"); got != (leases.EndRecord{}) {
		t.Errorf("a broken lease that is still held has an end record: %+v", got)
	}
}

func TestFromFiltersByPrefixAndCursor(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1))
	for _, name := range []string{"a", "a/1", "a/2", "a/2/x", "a0", "b", "ä"} {
		apply(table, acquire(name, alice, try1))
	}
	for _, c := range []struct {
		prefix, after string
		want          []string
	}{
		{"", "", []string{"a", "a/1", "a/2", "a/2/x", "a0", "b", "ä"}},
		{"a", "", []string{"a", "a/1", "a/2", "a/2/x", "a0"}},
		{"a/", "", []string{"a/1", "a/2", "a/2/x"}},
		{"a/2", "", []string{"a/2", "a/2/x"}},
		{"a/2", "a/2", []string{"a/2/x"}},
		{"a/", "a/1", []string{"a/2", "a/2/x"}},
		{"a/", "a/10", []string{"a/2", "a/2/x"}}, // which is not held
		{"a/", "a", []string{"a/1", "a/2", "a/2/x"}},
		{"a/", "A", []string{"a/1", "a/2", "a/2/x"}},
		{"a/", "a/2/x", nil},
		{"a/", "b", nil},
		{"a/", "z", nil},
		{"", "b", []string{"ä"}},
		{"", "ä", nil},
		{"\xc3", "", []string{"ä"}}, // a prefix is bytes
		{"c", "", nil},
	} {
		var got []string
		for l := range table.From(c.prefix, c.after) {
			got = append(got, l.Name)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("From(%q, %q): got %q, want %q", c.prefix, c.after, got, c.want)
		}
	}
	for l := range table.From("a/", "") {
		if l.Name != "a/1" {
			t.Errorf("after an early end: got %q", l.Name)
		}
		break
	}
}

func TestAcquiredAtIsClamped(t *testing.T) {
	last := time.Date(9999, 12, 31, 23, 59, 59, 999_000_000, time.UTC)
	for _, c := range []struct{ in, want time.Time }{
		{time.Time{}, time.Time{}},
		{time.Unix(0, 0), time.Time{}},
		{time.Date(1969, 1, 1, 0, 0, 0, 0, time.UTC), time.Time{}},
		{time.Unix(0, 1_000_000), time.Unix(0, 1_000_000).UTC()},
		{noon, noon},
		{last, last},
		{last.Add(time.Hour), last},
	} {
		r := apply(New(rules.Set{}), bootstrap(1),
			with(acquire("job", alice, try1), func(op *Op) { op.AcquiredAt = c.in }))
		if r.Outcome != Granted || !r.Lease.AcquiredAt.Equal(c.want) || r.Lease.AcquiredAt.IsZero() != c.want.IsZero() {
			t.Errorf("%v: got %v, %v, want %v", c.in, r.Outcome, r.Lease.AcquiredAt, c.want)
		}
	}
}

func TestAccessorsTrackOps(t *testing.T) {
	table := New(rules.Set{})
	check := func(step string, cluster leases.ID, voters, epoch, counter uint32, revision uint64, names ...string) {
		t.Helper()
		if table.Cluster() != cluster || table.InitialVoters() != voters || table.Epoch() != epoch ||
			table.Counter() != counter || table.Revision() != revision {
			t.Errorf("%s: got cluster %v, initial voters %d, epoch %d, counter %d, revision %d, want %v, "+
				"%d, %d, %d, %d", step,
				table.Cluster(), table.InitialVoters(), table.Epoch(), table.Counter(), table.Revision(), cluster,
				voters, epoch, counter, revision)
		}
		var got []string
		for l := range table.All() {
			got = append(got, l.Name)
		}
		if !slices.Equal(got, names) || table.Len() != len(names) {
			t.Errorf("%s: got %d leases %q, want %q", step, table.Len(), got, names)
		}
	}
	check("new", leases.ID{}, 0, 0, 0, 0)
	apply(table, bootstrap(1))
	check("bootstrapped", cluster, 3, 1, 0, 1)
	apply(table, acquire("b", alice, try1), acquire("c", alice, try1), acquire("a", alice, try1),
		acquire("a", bob, try1))
	check("acquired", cluster, 3, 1, 3, 4, "a", "b", "c")
	apply(table, bump(5))
	check("bumped", cluster, 3, 5, 0, 5, "a", "b", "c")
	apply(table, with(expire("b", token(1)), func(op *Op) { op.Epoch = 5 }))
	check("expired", cluster, 3, 5, 0, 6, "a", "c")
	for range table.All() {
		break // must not panic
	}
}

func TestHistoryRecordsReasonAndNextToken(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1),
		acquire("job", alice, try1), release("job", alice, token(1)),
		acquire("job", bob, try1), expire("job", token(2)),
		acquire("job", alice, try2), withdraw("job", alice, try2),
		acquire("other", alice, try2), acquire("job", bob, try2),
		transfer(bob, token(5), acquire("job", alice, try1)), breakNow("job", token(6)),
		acquire("job", bob, try1), breakOp("job", token(7)), expire("job", token(7)))
	for _, want := range []leases.EndRecord{
		{Name: "job", Token: token(1), Reason: leases.ReasonReleased, Next: token(2)},
		{Name: "job", Token: token(2), Reason: leases.ReasonExpired, Next: token(3)},
		{Name: "job", Token: token(3), Reason: leases.ReasonWithdrawn, Next: token(5)},
		{Name: "job", Token: token(5), Reason: leases.ReasonTransferred, Next: token(6)},
		{Name: "job", Token: token(6), Reason: leases.ReasonBroken, Next: token(7)},
		{Name: "job", Token: token(7), Reason: leases.ReasonBroken},
	} {
		if got, ok := table.Ended("job", want.Token); !ok || got != want {
			t.Errorf("token %v: got %+v, %v, want %+v", want.Token, got, ok, want)
		}
		if got, ok := table.Ended("other", want.Token); ok {
			t.Errorf("token %v under another name: got %+v", want.Token, got)
		}
	}
	if got, ok := table.Last("job"); !ok || got.Token != token(7) {
		t.Errorf("Last: got %+v, %v, want token %v", got, ok, token(7))
	}
	if got, ok := table.Last("other"); ok {
		t.Errorf("Last of a name that never ended: got %+v", got)
	}
	if got, ok := table.Ended("other", token(4)); ok {
		t.Errorf("Ended of a held lease: got %+v", got)
	}
}

func TestEndRecordConvertsToNotHeldError(t *testing.T) {
	err := leases.EndRecord{Name: "job", Token: token(1), Reason: leases.ReasonExpired, Next: token(2)}.Err()
	var got *leases.NotHeldError
	if !errors.As(err, &got) || !errors.Is(err, leases.ErrNotHeld) ||
		*got != (leases.NotHeldError{Name: "job", Token: token(1), Reason: leases.ReasonExpired, Next: token(2)}) {
		t.Errorf("got %#v", err)
	}
}

func TestHistoryEvictsOldestRecord(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1))
	name := func(n int) string { return fmt.Sprintf("job%d", n%100) }
	const more = 50
	for n := 1; n <= maxEndRecords+more; n++ {
		apply(table, acquire(name(n), alice, try1), release(name(n), alice, token(uint32(n))))
	}
	for n := 1; n <= maxEndRecords+more; n++ {
		got, ok := table.Ended(name(n), token(uint32(n)))
		if want := n > more; ok != want {
			t.Fatalf("record %d of %d: got retained %v, want %v", n, maxEndRecords+more, ok, want)
		}
		var next tokens.Token
		if n+100 <= maxEndRecords+more {
			next = token(uint32(n + 100))
		}
		if ok && got.Next != next {
			t.Fatalf("end record %d: got next %v, want %v", n, got.Next, next)
		}
	}
	if got := len(table.Snapshot().ended); got != maxEndRecords {
		t.Errorf("got %d end records in a snapshot, want %d", got, maxEndRecords)
	}
	if r := table.Apply(release(name(1), alice, token(1))); r.Outcome != Absent ||
		r.End != (leases.EndRecord{Name: name(1), Token: token(1)}) {
		t.Errorf("release of an evicted lease: got %v, %+v", r.Outcome, r.End)
	}
}

// A grant of an evicted name must not update another name's record.
func TestEvictedNameHasNoHistory(t *testing.T) {
	table := newTable(2)
	apply(table, bootstrap(1), acquire("old", alice, try1), release("old", alice, token(1)))
	for n := uint32(2); n <= 3; n++ {
		if _, ok := table.Last("old"); !ok {
			t.Fatalf("before token %d: evicted too early", n)
		}
		apply(table, acquire("new", alice, try1), release("new", alice, token(n)))
	}
	if got, ok := table.Last("old"); ok {
		t.Errorf("got %+v, want it evicted", got)
	}
	apply(table, acquire("old", alice, try1))
	want := []leases.EndRecord{
		{Name: "new", Token: token(2), Reason: leases.ReasonReleased, Next: token(3)},
		{Name: "new", Token: token(3), Reason: leases.ReasonReleased},
	}
	if got := table.Snapshot().ended; !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestExhaustedCounterBlocksGrantsUntilBump(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(tokens.MaxEpoch-1))
	table.counter = tokens.MaxCounter - 1
	op := func(name string) Op {
		return with(acquire(name, alice, try1), func(op *Op) { op.Epoch = table.Epoch() })
	}
	if r := table.Apply(op("a")); r.Outcome != Granted ||
		r.Lease.Token != tokens.New(tokens.MaxEpoch-1, tokens.MaxCounter) {
		t.Errorf("the last counter: got %v", r.Outcome)
	}
	if r := table.Apply(op("b")); r.Outcome != TokensExhausted || r.Lease != nil {
		t.Errorf("beyond the last counter: got %v, %v", r.Outcome, r.Lease)
	}
	if r := table.Apply(op("a")); r.Outcome != Repeated {
		t.Errorf("a retry needs no counter: got %v", r.Outcome)
	}
	if r := apply(table, bump(tokens.MaxEpoch), op("b")); r.Outcome != StaleEpoch {
		t.Errorf("an op of the epoch before: got %v", r.Outcome)
	}
	if r := table.Apply(op("b")); r.Outcome != Granted || r.Lease.Token != tokens.New(tokens.MaxEpoch, 1) {
		t.Errorf("after the bump: got %v", r.Outcome)
	}
	table.counter = tokens.MaxCounter - 1
	if r := table.Apply(op("c")); r.Outcome != Granted || r.Lease.Token != tokens.Max {
		t.Errorf("the last token of all: got %v", r.Outcome)
	}
	if r := table.Apply(op("d")); r.Outcome != TokensExhausted {
		t.Errorf("beyond the last token of all: got %v", r.Outcome)
	}
}

func TestTransferWithExhaustedCounterReleases(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1), acquire("a", alice, try1), acquire("b", alice, try1))
	table.counter = tokens.MaxCounter - 1
	if r := table.Apply(transfer(alice, token(1), acquire("a", bob, try2))); r.Outcome != Transferred ||
		r.Lease.Token != token(tokens.MaxCounter) {
		t.Errorf("the last counter: got %v", r.Outcome)
	}
	want := leases.EndRecord{Name: "b", Token: token(2), Reason: leases.ReasonReleased}
	if r := table.Apply(transfer(alice, token(2), acquire("b", bob, try2))); r.Outcome != Freed ||
		r.Lease.Token != token(2) || r.End != want {
		t.Errorf("beyond the last counter: got %v, %+v, want freed, %+v", r.Outcome, r.End, want)
	}
	if l, ok := table.Get("b"); ok {
		t.Errorf("the name is held: %+v", l)
	}
}

func TestKindAndOutcomeStrings(t *testing.T) {
	for k, want := range map[Kind]string{
		KindBootstrap: "bootstrap", KindAcquire: "acquire", KindWithdraw: "withdraw", KindRelease: "release",
		KindExpire: "expire",
		KindBump:   "bump", KindBreak: "break", KindTransfer: "transfer", KindImportPart: "import part",
		KindImport: "import", KindAdopt: "adopt",
		KindRenew: "renew", KindReclaim: "reclaim", KindDelegate: "delegate", KindReserve: "reserve", 0: "kind 0",
		99: "kind 99",
	} {
		if got := k.String(); got != want {
			t.Errorf("kind %d: got %q, want %q", uint8(k), got, want)
		}
		if got := k.Level(); got == 0 || k.known() && got > levels.MaxLevel {
			t.Errorf("%v: got level %d, want 1 to %d", k, got, levels.MaxLevel)
		}
	}
	seen := map[string]Outcome{}
	for o := Ignored; o <= Reserved; o++ {
		if before, twice := seen[o.String()]; twice || o.String() == "" {
			t.Errorf("outcomes %d and %d: both are %q", before, o, o)
		}
		seen[o.String()] = o
	}
	if got := (Reserved + 1).String(); got != "outcome 22" {
		t.Errorf("unknown outcome: got %q", got)
	}
}

func TestOpValidate(t *testing.T) {
	held := acquire("job", alice, try1)
	given := transfer(alice, 1, acquire("job", bob, try2))
	for _, c := range []struct {
		name string
		op   Op
		want string // empty: valid
	}{
		{"all fields", held, ""},
		{"shortest ttl", with(held, func(op *Op) { op.TTL = time.Millisecond }), ""},
		{"longest ttl", with(held, func(op *Op) { op.TTL = math.MaxUint32 * time.Millisecond }), ""},
		{
			"ttl too long", with(held, func(op *Op) { op.TTL = (math.MaxUint32 + 1) * time.Millisecond }),
			`invalid ttl "1193h2m47.296s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{
			"negative ttl", with(held, func(op *Op) { op.TTL = -time.Millisecond }),
			`invalid ttl "-1ms": want whole milliseconds up to 1193h2m47.295s`,
		},
		{
			"fractional milliseconds", with(held, func(op *Op) { op.TTL = time.Second + 1 }),
			`invalid ttl "1.000000001s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{"longest label", with(held, func(op *Op) { op.Owner.Label = strings.Repeat("l", 128) }), ""},
		{
			"label too long", with(held, func(op *Op) { op.Owner.Label = strings.Repeat("l", 129) }),
			`invalid owner label "129 bytes": want 0 to 128 bytes`,
		},
		{
			"site too long", with(held, func(op *Op) { op.Owner.Site = strings.Repeat("l", 129) }),
			`invalid owner site "129 bytes": want 0 to 128 bytes`,
		},
		{
			"host too long", with(held, func(op *Op) { op.Owner.Host = strings.Repeat("l", 129) }),
			`invalid owner host "129 bytes": want 0 to 128 bytes`,
		},
		{"max attributes", with(held, func(op *Op) { op.Attributes = make([]byte, 512) }), ""},
		{
			"too many attributes", with(held, func(op *Op) { op.Attributes = make([]byte, 513) }),
			`invalid attributes "513 bytes": want 0 to 512 bytes`,
		},
		{"no name", with(held, func(op *Op) { op.Name = "" }), `invalid name "0 bytes": want 1 to 512 bytes`},
		{"unprintable name", with(held, func(op *Op) { op.Name = "\xff\x00" }), ""},
		{
			"no attempt", withdraw("job", alice, leases.ID{}),
			`invalid attempt "none": want 16 bytes that are not all zero`,
		},
		{"highest token", expire("job", tokens.Max), ""},
		{"token too high", expire("job", tokens.Max+1), `invalid token "9007199254740992": want 1 to 9007199254740991`},
		{"no session", release("job", leases.ID{}, 1), `invalid session "none": want 16 bytes that are not all zero`},
		{"break", breakOp("job", tokens.Max), ""},
		{"break with no name", breakOp("", 1), `invalid name "0 bytes": want 1 to 512 bytes`},
		{"break with no token", breakNow("job", 0), `invalid token "0": want 1 to 9007199254740991`},
		{"transfer", given, ""},
		{
			"transfer with no name", with(given, func(op *Op) { op.Name = "" }),
			`invalid name "0 bytes": want 1 to 512 bytes`,
		},
		{
			"transfer with no session", with(given, func(op *Op) { op.Session = leases.ID{} }),
			`invalid session "none": want 16 bytes that are not all zero`,
		},
		{
			"transfer with no token", with(given, func(op *Op) { op.Token = 0 }),
			`invalid token "0": want 1 to 9007199254740991`,
		},
		{
			"transfer with no successor", with(given, func(op *Op) { op.Successor = leases.ID{} }),
			`invalid successor "none": want 16 bytes that are not all zero`,
		},
		{
			"transfer to no attempt", with(given, func(op *Op) { op.Attempt = leases.ID{} }),
			`invalid attempt "none": want 16 bytes that are not all zero`,
		},
		{
			"transfer with no ttl", with(given, func(op *Op) { op.TTL = 0 }),
			`invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
		{
			"transfer with too many attributes", with(given, func(op *Op) { op.Attributes = make([]byte, 513) }),
			`invalid attributes "513 bytes": want 0 to 512 bytes`,
		},
		{"no kind", Op{}, `invalid op "kind 0": want a supported kind`},
		{
			"no initial voters", with(bootstrap(1), func(op *Op) { op.InitialVoters = 0 }),
			`invalid initial voters "0": want 1 to 4294967295`,
		},
		{"bump", bump(math.MaxUint32), ""},
		{"import", importAll(0, 0), ""},
		{"an empty part", part(2), ""},
		{"a part with a nil lease", part(2, nil), `invalid lease "none": want a lease`},
		{
			"a part with a token too high", part(2, &leases.Lease{
				Name: "n", Session: alice, Token: tokens.Max + 1, TTL: time.Second,
			}), `invalid token "9007199254740992": want 1 to 9007199254740991`,
		},
		{
			"a part with fractional milliseconds", part(2, &leases.Lease{Name: "n", Session: alice, Token: 1, TTL: 1}),
			`invalid ttl "1ns": want whole milliseconds up to 1193h2m47.295s`,
		},
		{"no shards adopted", adopt(1, leases.Shards{}), `invalid shards "0": want 1 to 4096`},
		{
			"maximum shard count and size",
			adopt(1, leases.Shards{Count: leases.MaxShards, Bytes: leases.MaxShardBytes}), "",
		},
		{"renew", renew("job", alice, 1), ""},
		{
			"renew with no session", renew("job", leases.ID{}, 1),
			`invalid session "none": want 16 bytes that are not all zero`,
		},
		{"reclaim without an attempt", reclaim(held, 1), ""},
		{
			"reclaim with no ttl", reclaim(with(held, func(op *Op) { op.TTL = 0 }), 1),
			`invalid ttl "0s": want whole milliseconds up to 1193h2m47.295s`,
		},
	} {
		err := c.op.Validate()
		switch {
		case c.want == "" && err != nil:
			t.Errorf("%s: got %v, want no error", c.name, err)
		case c.want != "" && (err == nil || err.Error() != c.want || !errors.Is(err, leases.ErrInvalid)):
			t.Errorf("%s: got %v, want %s", c.name, err, c.want)
		}
	}
}
