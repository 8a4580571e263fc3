package delegation

import (
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

const (
	ttl      = 30 * time.Second
	interval = time.Second
	retry    = interval / 10
)

// driver runs a Machine that always needs tokens, in virtual time.
type driver struct {
	*Machine
	t   *testing.T
	now clock.Instant
}

func newDriver(t *testing.T) *driver {
	return &driver{Machine: New(Config{Domain: "@d", TTL: ttl, RenewInterval: interval, NewID: leases.NewID}), t: t}
}

// expect checks that the next request has the given kind and is due after exactly wait. It responds
// with err.
func (d *driver) expect(kind table.Kind, wait time.Duration, err error) table.Op {
	d.t.Helper()
	start := d.now
	r, at := d.Next(d.now, true)
	for r == nil && d.now.Before(at) {
		d.now = at
		r, at = d.Next(d.now, true)
	}
	if r == nil || r.Op.Kind != kind || d.now.Sub(start) != wait {
		d.t.Fatalf("got %+v after %v (error %v), want %v after %v", r, d.now.Sub(start), d.Err(), kind, wait)
	}
	d.Handle(r, Response{Grant: leases.Grant{Token: tokens.New(1, 1)}, Err: err}, d.now)
	return r.Op
}

func (d *driver) expectEnd(want error) {
	d.t.Helper()
	if r, _ := d.Next(d.now.Add(interval), true); r != nil || !errors.Is(d.Err(), want) {
		d.t.Errorf("got request %+v and error %v, want none and %v", r, d.Err(), want)
	}
}

func TestGivesUpAfterRefusal(t *testing.T) {
	for _, err := range []error{leases.ErrHeld, leases.ErrNotHeld, leases.ErrInvalid, leases.ErrExhausted} {
		d := newDriver(t)
		d.expect(table.KindDelegate, 0, err)
		d.expectEnd(err)
	}
}

func TestRetriesOneAttemptForTTL(t *testing.T) {
	d := newDriver(t)
	first := d.expect(table.KindDelegate, 0, leases.ErrUnknownOutcome)
	for range ttl/retry + 1 {
		if op := d.expect(table.KindDelegate, retry, leases.ErrNoQuorum); op.Session != first.Session ||
			op.Attempt != first.Attempt {
			t.Fatalf("got %+v, want the IDs of %+v", op, first)
		}
	}
	d.expectEnd(leases.ErrNoQuorum)
}

func TestBlocksGrowAfterSuccess(t *testing.T) {
	d := newDriver(t)
	d.expect(table.KindDelegate, 0, nil)
	if r, at := d.Next(d.now, false); r != nil || at != d.now.Add(interval) {
		t.Errorf("with enough tokens: got %+v, %v, want to wait for the renewal", r, at)
	}
	for _, want := range []uint32{1 << 14, 1 << 16, 1 << 18, table.MaxBlock, table.MaxBlock} {
		failed := d.expect(table.KindReserve, 0, leases.ErrUnavailable)
		if op := d.expect(table.KindReserve, retry, nil); failed.Count != want || op.Count != want {
			t.Errorf("requested %d and then %d tokens, want %d", failed.Count, op.Count, want)
		}
	}
}

func TestExhaustionDelaysReserveButNotRenewal(t *testing.T) {
	d := newDriver(t)
	d.expect(table.KindDelegate, 0, nil)
	d.expect(table.KindReserve, 0, errors.Join(leases.ErrUnknownOutcome, leases.ErrExhausted))
	if err := d.Exhausted(); err != nil {
		t.Errorf("after an unknown outcome: got %v", err)
	}
	d.expect(table.KindReserve, retry, leases.ErrExhausted)
	d.expect(table.KindRenew, interval-retry, nil)
	if !errors.Is(d.Exhausted(), leases.ErrExhausted) || d.Covers(d.now, ttl/2) != nil {
		t.Errorf("got %v and coverage %v, want an exhausted, valid delegation", d.Exhausted(), d.Covers(d.now, ttl/2))
	}
	d.expect(table.KindReserve, retry, nil)
	if err := d.Exhausted(); err != nil {
		t.Errorf("after a new block: got %v", err)
	}
}

func TestRetriesArePacedDuringTakeover(t *testing.T) {
	d := newDriver(t)
	d.expect(table.KindDelegate, 0, nil)
	d.now = d.now.Add(interval)
	grace := &leases.GraceError{Epoch: 2}
	d.expect(table.KindRenew, 0, leases.ErrNoQuorum)
	d.expect(table.KindRenew, retry, grace)
	d.expect(table.KindReclaim, 0, grace) // the same epoch again must not cause a busy loop
	d.expect(table.KindRenew, retry, grace)
	d.expect(table.KindReclaim, 0, nil)
	d.now = d.now.Add(interval)
	d.expect(table.KindRenew, 0, leases.ErrNotHeld)
	d.expectEnd(leases.ErrLost)
}
