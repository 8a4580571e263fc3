package table

import (
	"reflect"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func TestChangeOfMapsOutcomesToEvents(t *testing.T) {
	held, successor := acquire("job", alice, try1), acquire("job", bob, try2)
	successor.TTL, successor.Owner, successor.Attributes, successor.AcquiredAt = time.Minute,
		leases.Owner{Label: "successor"}, []byte("v=2"), noon.Add(time.Hour)
	for _, c := range []struct {
		name   string
		before []Op
		op     Op
		kind   leases.ChangeKind // zero: no change
		token  tokens.Token
		next   tokens.Token
		free   bool
		of     Op // the op that acquired the reported lease
	}{
		{name: "bootstrap", op: bootstrap(1)},
		{name: "bump", before: []Op{bootstrap(1), held}, op: bump(2)},
		{name: "ignored", before: []Op{bootstrap(1)}, op: acquire("@job", alice, try1)},
		{name: "not bootstrapped", op: held},
		{name: "stale epoch", before: []Op{bootstrap(2)}, op: held},
		{name: "rejected", before: []Op{bootstrap(1), held}, op: successor},
		{name: "repeated", before: []Op{bootstrap(1), held}, op: held},
		{name: "mismatch", before: []Op{bootstrap(1), held}, op: with(held, func(op *Op) { op.TTL++ })},
		{name: "absent", before: []Op{bootstrap(1)}, op: release("job", alice, token(1))},

		{name: "granted", before: []Op{bootstrap(1)}, op: held, kind: leases.ChangeGranted, token: token(1), of: held},
		{
			name: "released", before: []Op{bootstrap(1), held}, op: release("job", alice, token(1)),
			kind: leases.ChangeReleased, token: token(1), free: true, of: held,
		},
		{
			name: "expired", before: []Op{bootstrap(1), held}, op: expire("job", token(1)), kind: leases.ChangeExpired,
			token: token(1), free: true, of: held,
		},
		{
			name: "withdrawn", before: []Op{bootstrap(1), held}, op: withdraw("job", alice, try1),
			kind: leases.ChangeWithdrawn, token: token(1), free: true, of: held,
		},
		{
			name: "broken", before: []Op{bootstrap(1), held}, op: breakOp("job", token(1)), kind: leases.ChangeBroken,
			token: token(1), of: held,
		},
		{
			name: "broken again", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: breakOp("job", token(1)),
		},
		{
			name: "broken now", before: []Op{bootstrap(1), held}, op: breakNow("job", token(1)),
			kind: leases.ChangeBroken, token: token(1), free: true, of: held,
		},
		{
			name: "broken and expired", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: expire("job", token(1)), kind: leases.ChangeBroken, token: token(1), free: true, of: held,
		},
		{
			name: "broken and released", before: []Op{bootstrap(1), held, breakOp("job", token(1))},
			op: release("job", alice, token(1)), kind: leases.ChangeReleased, token: token(1), free: true, of: held,
		},
		{
			name: "transferred", before: []Op{bootstrap(1), held}, op: transfer(alice, token(1), successor),
			kind: leases.ChangeTransferred, token: token(1), next: token(2), of: successor,
		},
		{
			name: "transferred twice", before: []Op{bootstrap(1), held, transfer(alice, token(1), successor)},
			op: transfer(alice, token(1), successor),
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			table := New(rules.Set{})
			apply(table, c.before...)
			before := table.Revision()
			r := table.Apply(c.op)
			got, ok := ChangeOf(r, table.Revision())
			if c.kind == 0 {
				if ok || !reflect.DeepEqual(got, leases.Change{}) {
					t.Errorf("%v: got %+v, %v, want no change", r.Outcome, got, ok)
				}
				return
			}
			want := leases.Change{
				Revision: before + 1, Kind: c.kind, Name: "job", Token: c.token, Next: c.next, Free: c.free,
				Owner: c.of.Owner, TTL: c.of.TTL, Attributes: c.of.Attributes, AcquiredAt: c.of.AcquiredAt,
			}
			if !ok || !reflect.DeepEqual(got, want) {
				t.Errorf("%v: got %+v, %v, want %+v", r.Outcome, got, ok, want)
			}
			if _, held := table.Get("job"); held == got.Free {
				t.Errorf("got free %v while it is held %v", got.Free, held)
			}
		})
	}
}

func TestChangeOfReportsFailedTransferAsRelease(t *testing.T) {
	table := New(rules.Set{})
	apply(table, bootstrap(1), acquire("job", alice, try1))
	table.counter = tokens.MaxCounter
	r := table.Apply(transfer(alice, token(1), acquire("job", bob, try2)))
	if c, ok := ChangeOf(r, 3); !ok || c.Kind != leases.ChangeReleased || !c.Free || c.Token != token(1) ||
		c.Next != 0 {
		t.Errorf("got %+v, %v, want a release of token %v", c, ok, token(1))
	}
}
