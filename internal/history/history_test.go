package history

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type manualClock struct{ now clock.Instant }

func (m *manualClock) Now() clock.Instant { return m.now }

// op is a scripted request and its outcome. Times are seconds and must be unique in a history.
type op struct {
	from, to float64
	client   byte
	kind     Kind
	attempt  byte // for Acquire and Withdraw
	token    tokens.Token
	now      bool   // for Break
	epoch    uint32 // for Reclaim
	outcome  Outcome
	name     string // default "x"
}

// hold is a scripted Hold.
type hold struct {
	from, until, deadline float64
	client                byte
	token                 tokens.Token
}

func instant(s float64) clock.Instant { return clock.Instant(s * float64(time.Second)) }

// record replays a script through a Recorder.
func record(ops []op, holds []hold) History {
	var now manualClock
	r := NewRecorder(&now)
	type moment struct {
		at float64
		do func()
	}
	var moments []moment
	for _, o := range ops {
		e := Event{
			Kind: o.kind, Client: string(o.client), Session: leases.ID{o.client}, Name: cmp.Or(o.name, "x"),
			Now: o.now, Epoch: o.epoch,
		}
		if o.attempt != 0 {
			e.Attempt = leases.ID{o.client, o.attempt}
		}
		if o.kind != Acquire && o.kind != Withdraw {
			e.Token = o.token
		}
		var end func(Outcome, tokens.Token, error)
		moments = append(moments, moment{o.from, func() { end = r.Begin(e) }},
			moment{o.to, func() { end(o.outcome, o.token, nil) }})
	}
	for _, b := range holds {
		var h *ActiveHold
		deadline := func() clock.Instant { return instant(b.deadline) }
		moments = append(moments, moment{b.from, func() { h = r.BeginHold(string(b.client), "x", b.token, deadline) }},
			moment{b.until, func() { h.End() }})
	}
	slices.SortStableFunc(moments, func(a, b moment) int { return cmp.Compare(a.at, b.at) })
	for _, m := range moments {
		now.now = instant(m.at)
		m.do()
	}
	return r.History()
}

func TestCheckAcceptsOnlyValidHistories(t *testing.T) {
	// A gets token 5 and holds it until its deadline at 10.
	aHas5 := []op{{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done}}
	aHolds := hold{from: 1, until: 10, deadline: 10, client: 'A', token: 5}
	// A stops at 3 to release.
	aStops := hold{from: 1, until: 3, deadline: 10, client: 'A', token: 5}
	aReleases := op{from: 3, to: 3.5, client: 'A', kind: Release, token: 5, outcome: Done}
	// A stops at 3 and transfers its lease to the waiting B.
	aTransfers := op{from: 3, to: 3.5, client: 'A', kind: Transfer, token: 5, outcome: Done}
	bWaits := op{from: 2, to: 4, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}
	// An operator breaks A's lease, and A's next renewal is rejected.
	broken := op{from: 2, to: 3, client: 'O', kind: Break, token: 5, outcome: Done}
	brokenNow := op{from: 2, to: 3, client: 'O', kind: Break, token: 5, now: true, outcome: Done}
	aIsRejected := op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: NotHeld}
	// A reclaims its lease after a takeover.
	aReclaims := op{from: 2, to: 3, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done}
	aHoldsLonger := hold{from: 1, until: 12, deadline: 12, client: 'A', token: 5}
	bHas6 := op{from: 3.2, to: 3.8, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}

	for _, test := range []struct {
		name  string
		ops   []op
		holds []hold
		want  string // substring of the error; empty for a valid history
	}{
		{name: "empty history"},
		{
			name: "sequential holders",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aStops, {from: 5, until: 14, deadline: 14, client: 'B', token: 6}},
		},
		{
			name: "waiter is granted a released lease",
			ops: append(aHas5, aReleases,
				op{from: 2, to: 3.2, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aStops, {from: 3.2, until: 12, deadline: 12, client: 'B', token: 6}},
		},
		{
			name: "rejected, renewed, expired, granted again",
			ops: append(aHas5,
				op{from: 2, to: 3, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done},
				op{from: 11, to: 14.5, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done},
				op{from: 15, to: 16, client: 'A', kind: Renew, token: 5, outcome: NotHeld},
				op{from: 17, to: 18, client: 'A', kind: Release, token: 5, outcome: NotHeld}),
			holds: []hold{
				{from: 1, until: 14, deadline: 14, client: 'A', token: 5},
				{from: 14.5, until: 20, deadline: 20, client: 'B', token: 6},
			},
		},
		{
			name: "retry gets the same token",
			ops: []op{
				{from: 0, to: 2, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
				{from: 3, to: 4, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
				{from: 3.1, to: 4.1, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
			},
			holds: []hold{{from: 4, until: 10, deadline: 10, client: 'A', token: 5}},
		},
		{
			name: "acquire with unknown outcome takes effect late",
			ops: []op{
				{from: 0, to: 2, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
				{from: 3, to: 4, client: 'B', kind: Acquire, attempt: 1, token: 5, outcome: Done},
				{from: 5, to: 6, client: 'B', kind: Release, token: 5, outcome: Done},
				{from: 7, to: 8, client: 'B', kind: Acquire, attempt: 2, outcome: Held},
				{from: 9, to: 9.5, client: 'B', kind: Acquire, attempt: 3, token: 7, outcome: Done},
			},
		},
		{
			name: "rejected while another acquire is in flight",
			ops: []op{
				{from: 0, to: 4, client: 'A', kind: Acquire, attempt: 1, outcome: NoEffect},
				{from: 1, to: 2, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
			},
		},
		{
			name: "release with unknown outcome takes effect late and once",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'A', kind: Release, token: 5, outcome: Unknown},
				op{from: 5, to: 6, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 7, to: 8, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done},
				op{from: 8.5, to: 9, client: 'A', kind: Release, token: 5, outcome: NotHeld}),
			holds: []hold{aStops, {from: 8, until: 20, deadline: 20, client: 'B', token: 6}},
		},
		{
			name: "release with unknown outcome never takes effect",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'A', kind: Release, token: 5, outcome: Unknown},
				op{from: 5, to: 9, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
		},
		{
			name: "a withdrawn grant frees the name",
			ops: append(aHas5,
				op{from: 2, to: 3, client: 'A', kind: Withdraw, attempt: 1, outcome: Unknown},
				op{from: 4, to: 5, client: 'A', kind: Withdraw, attempt: 1, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{{from: 1, until: 2, deadline: 10, client: 'A', token: 5}},
		},
		{
			name: "orphan is replaced by a new grant",
			ops:  append(aHas5, op{from: 2, to: 3, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
		},
		{
			name: "names are independent",
			ops: append(aHas5,
				op{name: "y", from: 0.1, to: 1.1, client: 'A', kind: Acquire, attempt: 2, token: 4, outcome: Done},
				op{name: "y", from: 2, to: 3, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aHolds},
		},
		{
			name: "transfer to a waiter while a third client acquires",
			ops: append(aHas5, aTransfers, bWaits,
				op{from: 3.1, to: 3.9, client: 'C', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops, {from: 4, until: 14, deadline: 14, client: 'B', token: 6}},
		},
		{
			name: "transfer with unknown outcome takes effect and its retry is rejected",
			ops: append(aHas5, op{from: 3, to: 3.5, client: 'A', kind: Transfer, token: 5, outcome: Unknown}, bWaits,
				op{from: 4.5, to: 5, client: 'A', kind: Transfer, token: 5, outcome: NotHeld},
				op{from: 6, to: 7, client: 'A', kind: Renew, token: 5, outcome: NotHeld}),
			holds: []hold{aStops, {from: 4, until: 14, deadline: 14, client: 'B', token: 6}},
		},
		{
			name: "transfer with unknown outcome never takes effect",
			ops: append(aHas5, op{from: 3, to: 3.5, client: 'A', kind: Transfer, token: 5, outcome: Unknown},
				op{from: 5, to: 9, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
		},

		{
			name: "broken, renewal rejected, released, granted again",
			ops: append(aHas5, broken, aIsRejected,
				op{from: 6, to: 7, client: 'A', kind: Release, token: 5, outcome: Done},
				op{from: 3.5, to: 7.5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{
				{from: 1, until: 6, deadline: 10, client: 'A', token: 5},
				{from: 7.5, until: 17, deadline: 17, client: 'B', token: 6},
			},
		},
		{
			name: "broken lease is held until its deadline",
			ops: append(aHas5, broken, aIsRejected,
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 8, to: 11, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done}),
			holds: []hold{aHolds, {from: 11, until: 21, deadline: 21, client: 'B', token: 6}},
		},
		{
			name:  "renewal concurrent with a break",
			ops:   append(aHas5, broken, op{from: 2.5, to: 4, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 12, deadline: 12, client: 'A', token: 5}},
		},
		{
			name: "two breaks, an immediate break and a rejected break",
			ops: append(aHas5, broken, op{from: 3.1, to: 3.2, client: 'O', kind: Break, token: 5, outcome: Done},
				op{from: 3.3, to: 3.4, client: 'O', kind: Break, token: 5, now: true, outcome: Done},
				op{from: 3.5, to: 3.6, client: 'O', kind: Break, token: 5, outcome: NotHeld},
				op{from: 5, to: 6, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aStops},
		},
		{
			name: "immediate break allows an overlap",
			ops: append(aHas5, brokenNow, bHas6, aIsRejected,
				op{from: 6, to: 7, client: 'A', kind: Release, token: 5, outcome: NotHeld}),
			holds: []hold{
				{from: 1, until: 5, deadline: 10, client: 'A', token: 5},
				{from: 3.8, until: 13, deadline: 13, client: 'B', token: 6},
			},
		},
		{
			name: "break with unknown outcome takes effect",
			ops: append(aHas5, op{from: 2, to: 3, client: 'O', kind: Break, token: 5, now: true, outcome: Unknown},
				op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aHolds, {from: 7, until: 17, deadline: 17, client: 'B', token: 6}},
		},
		{
			name: "break with unknown outcome never takes effect",
			ops: append(aHas5, op{from: 2, to: 3, client: 'O', kind: Break, token: 5, outcome: Unknown},
				op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Release, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 6, deadline: 14, client: 'A', token: 5}},
		},
		{
			name: "broken before its holder knew of the grant",
			ops: []op{
				{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
				broken,
				{from: 3.5, to: 3.6, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
				aIsRejected,
			},
			holds: []hold{{from: 3.6, until: 5, deadline: 10, client: 'A', token: 5}},
		},
		{
			name: "orphan is broken",
			ops: []op{
				{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
				broken, bHas6,
				{from: 4, to: 5, client: 'B', kind: Renew, token: 6, outcome: Done},
			},
			holds: []hold{{from: 3.8, until: 14, deadline: 14, client: 'B', token: 6}},
		},
		{
			name: "a break of an older lease",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 6, to: 7, client: 'O', kind: Break, token: 5, now: true, outcome: NotHeld},
				op{from: 8, to: 9, client: 'B', kind: Renew, token: 6, outcome: Done}),
			holds: []hold{aStops, {from: 5, until: 18, deadline: 18, client: 'B', token: 6}},
		},

		{
			name: "reclaimed, renewed, released, granted again",
			ops: append(aHas5, aReclaims, op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Release, token: 5, outcome: Done},
				op{from: 6.5, to: 8, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{
				{from: 1, until: 6, deadline: 14, client: 'A', token: 5},
				{from: 8, until: 18, deadline: 18, client: 'B', token: 6},
			},
		},
		{
			name: "reclaimed twice, in two epochs",
			ops: append(aHas5, aReclaims,
				op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 4, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aHoldsLonger},
		},
		{
			name: "reclaim with unknown outcome takes effect",
			ops: append(aHas5, op{from: 2, to: 3, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Unknown},
				op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 14, deadline: 14, client: 'A', token: 5}},
		},
		{
			name: "unreclaimed lease is granted again after its deadline",
			ops: append(aHas5, op{from: 9, to: 10.5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Unknown},
				op{from: 11, to: 12, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 13, to: 14, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld}),
			holds: []hold{aHolds, {from: 12, until: 21, deadline: 21, client: 'B', token: 6}},
		},
		{
			name: "takeover loses a break",
			ops: append(aHas5, broken,
				op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 16, deadline: 16, client: 'A', token: 5}},
		},
		{
			name: "handover preserves a break",
			ops: append(aHas5, broken,
				op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld},
				op{from: 5.5, to: 6, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 6.5, to: 7, client: 'A', kind: Release, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
		},
		{
			name: "lease broken after a reclaim cannot be reclaimed again",
			ops: append(aHas5, aReclaims, op{from: 4, to: 5, client: 'O', kind: Break, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld}),
			holds: []hold{{from: 1, until: 7, deadline: 12, client: 'A', token: 5}},
		},
		{
			name: "takeover loses an immediate break",
			ops: append(aHas5, brokenNow,
				op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{{from: 1, until: 14, deadline: 14, client: 'A', token: 5}},
		},
		{
			name: "both leases are reclaimed after an immediate break and a new grant",
			ops: append(aHas5, brokenNow, bHas6,
				op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Reclaim, token: 6, epoch: 2, outcome: Done},
				op{from: 7.5, to: 8, client: 'A', kind: Renew, token: 5, outcome: NotHeld},
				op{from: 8.5, to: 9, client: 'B', kind: Renew, token: 6, outcome: Done}),
			holds: []hold{
				{from: 1, until: 8, deadline: 14, client: 'A', token: 5},
				{from: 3.8, until: 18, deadline: 18, client: 'B', token: 6},
			},
		},
		{
			name: "a reclaim that arrives after the release leaves an orphan",
			ops: append(aHas5, op{from: 2, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				aReleases,
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 8, to: 12, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done}),
			holds: []hold{aStops, {from: 12, until: 18, deadline: 18, client: 'B', token: 6}},
		},
		{
			name: "late reclaim with unknown outcome leaves an orphan",
			ops: append(aHas5, op{from: 2, to: 3, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Unknown},
				op{from: 3.1, to: 3.5, client: 'A', kind: Release, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 8, to: 12, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done}),
			holds: []hold{aStops, {from: 12, until: 18, deadline: 18, client: 'B', token: 6}},
		},
		{
			name: "reclaimed lease has no attempt",
			ops: append(aHas5, aReclaims, op{from: 4, to: 5, client: 'A', kind: Acquire, attempt: 1, outcome: Held},
				op{from: 5.5, to: 6, client: 'A', kind: Withdraw, attempt: 1, outcome: Done},
				op{from: 7, to: 8, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aHoldsLonger},
		},

		{
			name: "reclaim after a newer grant",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 6, to: 7, client: 'B', kind: Release, token: 6, outcome: Done},
				op{from: 8, to: 9, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done}),
			holds: []hold{aStops, {from: 5, until: 6, deadline: 15, client: 'B', token: 6}},
			want:  "a lease was reclaimed after a newer grant",
		},
		{
			name: "a reclaim during another grant",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 6, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 5, to: 7, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done}),
			holds: []hold{aStops, {from: 6, until: 15, deadline: 15, client: 'B', token: 6}},
			want:  "not linearizable",
		},
		{
			name: "grant while a reclaimed lease is held",
			ops: append(aHas5, op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				op{from: 8, to: 11, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{
				{from: 1, until: 14, deadline: 14, client: 'A', token: 5},
				{from: 11, until: 18, deadline: 18, client: 'B', token: 6},
			},
			want: "two clients held one lease at once",
		},
		{
			name: "grant before the deadline of an abandoned reclaimed lease",
			ops: append(aHas5, op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
				op{from: 8, to: 11, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{{from: 1, until: 7, deadline: 14, client: 'A', token: 5}},
			want:  "not linearizable",
		},
		{
			name:  "reclaim of a lease that was never granted",
			ops:   append(aHas5, op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 6, epoch: 2, outcome: Done}),
			holds: []hold{aHolds},
			want:  "a lease was reclaimed but never granted",
		},
		{
			name: "a forged reclaim",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Reclaim, token: 5, epoch: 2, outcome: Done}),
			holds: []hold{aStops},
			want:  "a lease was reclaimed but never granted",
		},
		{
			name:  "a reclaim in the token's own epoch",
			ops:   append(aHas5, op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, outcome: Done}),
			holds: []hold{aHolds},
			want:  "a lease of epoch 0 was reclaimed in epoch 0",
		},
		{
			name:  "reclaim rejected before the holder's deadline",
			ops:   append(aHas5, op{from: 4, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld}),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
			want:  "a lease was lost before its holder's deadline",
		},
		{
			name: "a reclaim in the epoch in which it was broken",
			ops: append(aHas5, aReclaims, op{from: 4, to: 5, client: 'O', kind: Break, token: 5, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done}),
			holds: []hold{{from: 1, until: 16, deadline: 16, client: 'A', token: 5}},
			want:  "not linearizable",
		},
		{
			name: "older lease is reclaimed after the newer one",
			ops: append(aHas5, brokenNow, bHas6,
				op{from: 4, to: 5, client: 'B', kind: Reclaim, token: 6, epoch: 2, outcome: Done},
				op{from: 6, to: 7, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done}),
			holds: []hold{
				{from: 1, until: 7, deadline: 14, client: 'A', token: 5},
				{from: 3.8, until: 18, deadline: 18, client: 'B', token: 6},
			},
			want: "not linearizable",
		},
		{
			name: "rejected reclaim does not explain a rejected acquire",
			ops: append(aHas5, op{from: 2, to: 5, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld},
				aReleases,
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name: "forged reclaim does not explain a rejected acquire",
			ops: append(aHas5, op{from: 2, to: 5, client: 'C', kind: Reclaim, token: 5, epoch: 2, outcome: Unknown},
				aReleases,
				op{from: 6, to: 7, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name: "later reclaim does not explain the renewal of a released lease",
			ops: append(aHas5, aReleases, op{from: 5, to: 6, client: 'A', kind: Renew, token: 5, outcome: Done},
				op{from: 6.5, to: 7, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Unknown}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},

		{
			name:  "holder continues after a transfer",
			ops:   append(aHas5, aTransfers, bWaits),
			holds: []hold{aHolds, {from: 4, until: 14, deadline: 14, client: 'B', token: 6}},
			want:  "two clients held one lease at once",
		},
		{
			name:  "renewal after a transfer",
			ops:   append(aHas5, aTransfers, op{from: 5, to: 6, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name:  "acquire rejected after a transfer freed the name",
			ops:   append(aHas5, aTransfers, op{from: 5, to: 6, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name:  "a forged transfer",
			ops:   append(aHas5, op{from: 3, to: 3.5, client: 'C', kind: Transfer, token: 5, outcome: Done}, bWaits),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name: "a transfer without effect",
			ops: append(aHas5, op{from: 3, to: 3.5, client: 'A', kind: Transfer, token: 5, outcome: NoEffect},
				bWaits),
			holds: []hold{aStops},
			want:  "not linearizable",
		},

		{
			name:  "plain break does not end the lease",
			ops:   append(aHas5, broken, bHas6),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name:  "plain break does not allow an overlap",
			ops:   append(aHas5, broken, bHas6),
			holds: []hold{aHolds, {from: 3.8, until: 13, deadline: 13, client: 'B', token: 6}},
			want:  "two clients held one lease at once",
		},
		{
			name:  "renewal after a break",
			ops:   append(aHas5, broken, op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 14, deadline: 14, client: 'A', token: 5}},
			want:  "not linearizable",
		},
		{
			name: "renewal after a break that preceded the grant response",
			ops: []op{
				{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
				broken,
				{from: 3.5, to: 3.6, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
				{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done},
			},
			want: "not linearizable",
		},
		{
			name:  "renewal after an immediate break",
			ops:   append(aHas5, brokenNow, op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{{from: 1, until: 14, deadline: 14, client: 'A', token: 5}},
			want:  "not linearizable",
		},
		{
			name:  "release rejected after a plain break",
			ops:   append(aHas5, broken, op{from: 4, to: 5, client: 'A', kind: Release, token: 5, outcome: NotHeld}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name:  "renewal rejected before the break",
			ops:   append(aHas5, op{from: 6, to: 7, client: 'O', kind: Break, token: 5, outcome: Done}, aIsRejected),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
			want:  "a lease was lost before its holder's deadline",
		},
		{
			name:  "renewal rejected after a break of another lease",
			ops:   append(aHas5, op{from: 2, to: 3, client: 'O', kind: Break, token: 4, outcome: Done}, aIsRejected),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
			want:  "a lease was lost before its holder's deadline",
		},
		{
			name: "renewal rejected after a failed break",
			ops: append(aHas5, op{from: 2, to: 3, client: 'O', kind: Break, token: 5, outcome: NoEffect},
				aIsRejected),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
			want:  "a lease was lost before its holder's deadline",
		},
		{
			name:  "break rejected although the lease was held",
			ops:   append(aHas5, op{from: 2, to: 3, client: 'O', kind: Break, token: 5, outcome: NotHeld}),
			holds: []hold{aHolds},
			want:  "not linearizable",
		},
		{
			name: "an overlap from before the break",
			ops: append(aHas5, bWaits,
				op{from: 5, to: 6, client: 'O', kind: Break, token: 5, now: true, outcome: Done}),
			holds: []hold{aHolds, {from: 4, until: 14, deadline: 14, client: 'B', token: 6}},
			want:  "two clients held one lease at once",
		},
		{
			name: "overlap between later holders after a break",
			ops: append(aHas5, brokenNow, bHas6,
				op{from: 5, to: 6, client: 'C', kind: Acquire, attempt: 1, token: 7, outcome: Done}),
			holds: []hold{
				aHolds,
				{from: 3.8, until: 13, deadline: 13, client: 'B', token: 6},
				{from: 6, until: 16, deadline: 16, client: 'C', token: 7},
			},
			want: "two clients held one lease at once",
		},
		{
			name: "a break of an older lease frees nothing",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 6, to: 7, client: 'O', kind: Break, token: 5, now: true, outcome: Done},
				op{from: 8, to: 9, client: 'C', kind: Acquire, attempt: 1, token: 7, outcome: Done}),
			holds: []hold{aStops, {from: 5, until: 5.5, deadline: 15, client: 'B', token: 6}},
			want:  "not linearizable",
		},

		{
			name:  "overlap",
			ops:   append(aHas5, op{from: 2, to: 3, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aHolds, {from: 3, until: 12, deadline: 12, client: 'B', token: 6}},
			want:  "two clients held one lease at once",
		},
		{
			name: "long hold overlaps several others",
			ops: append(aHas5, op{from: 2, to: 3, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 5, to: 6, client: 'C', kind: Acquire, attempt: 1, token: 7, outcome: Done}),
			holds: []hold{
				aHolds,
				{from: 3, until: 4, deadline: 12, client: 'B', token: 6},
				{from: 6, until: 8, deadline: 14, client: 'C', token: 7},
			},
			want: "C held",
		},
		{
			name:  "grant before an unreleased lease expires",
			ops:   append(aHas5, op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aStops},
			want:  `the responses for "x" are not linearizable`,
		},
		{
			name: "token decreases",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 4, outcome: Done}),
			holds: []hold{aStops},
			want:  "a token decreased",
		},
		{
			name: "duplicate token for one name",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 5, outcome: Done}),
			want: "a token was granted twice",
		},
		{
			name: "duplicate token for two names",
			ops: append(aHas5,
				op{name: "y", from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, token: 5, outcome: Done}),
			want: "a token was granted twice",
		},
		{
			name: "no token",
			ops:  []op{{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, outcome: Done}},
			want: "a grant without a token",
		},
		{
			name: "a released attempt is granted again under its old token",
			ops: append(aHas5, aReleases,
				op{from: 4, to: 5, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done}),
			want: "not linearizable",
		},
		{
			name:  "a lost grant",
			ops:   append(aHas5, op{from: 4, to: 5, client: 'A', kind: Renew, token: 5, outcome: NotHeld}),
			holds: []hold{{from: 1, until: 5, deadline: 10, client: 'A', token: 5}},
			want:  "a lease was lost before its holder's deadline",
		},
		{
			name: "release rejected while the lease was held",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'A', kind: Release, token: 5, outcome: NotHeld}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name: "a forged release",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'B', kind: Release, token: 5, outcome: Done},
				op{from: 11, to: 12, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aHolds},
			want:  "not linearizable",
		},
		{
			name: "forged release with unknown outcome frees nothing",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'B', kind: Release, token: 5, outcome: Unknown},
				op{from: 5, to: 6, client: 'C', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aHolds},
			want:  "not linearizable",
		},
		{
			name: "a forged withdrawal",
			ops: append(aHas5,
				op{from: 3, to: 4, client: 'B', kind: Withdraw, attempt: 1, outcome: Done},
				op{from: 5, to: 6, client: 'C', kind: Acquire, attempt: 1, token: 6, outcome: Done}),
			holds: []hold{aHolds},
			want:  "not linearizable",
		},
		{
			name: "a release of an older lease does not free the next",
			ops: append(aHas5, op{from: 3, to: 4, client: 'A', kind: Release, token: 5, outcome: Unknown},
				op{from: 5, to: 6, client: 'B', kind: Acquire, attempt: 1, token: 6, outcome: Done},
				op{from: 7, to: 8, client: 'C', kind: Acquire, attempt: 1, token: 7, outcome: Done}),
			holds: []hold{aStops, {from: 6, until: 6.5, deadline: 15, client: 'B', token: 6}},
			want:  "not linearizable",
		},
		{
			name: "acquire of a free name is rejected",
			ops: append(aHas5, aReleases,
				op{from: 5, to: 6, client: 'B', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name: "retry by the holder is rejected",
			ops: append(aHas5,
				op{from: 5, to: 6, client: 'A', kind: Acquire, attempt: 1, outcome: Held}),
			holds: []hold{aHolds},
			want:  "not linearizable",
		},
		{
			name:  "renewal after a release",
			ops:   append(aHas5, aReleases, op{from: 5, to: 6, client: 'A', kind: Renew, token: 5, outcome: Done}),
			holds: []hold{aStops},
			want:  "not linearizable",
		},
		{
			name:  "hold without a grant",
			ops:   aHas5,
			holds: []hold{{from: 1, until: 10, deadline: 10, client: 'B', token: 5}},
			want:  "a lease was held but never granted",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			err := record(test.ops, test.holds).Check(time.Minute)
			switch {
			case test.want == "" && err != nil:
				t.Errorf("got %v, want nil", err)
			case test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)):
				t.Errorf("got %v, want an error containing %q", err, test.want)
			}
		})
	}
}

func TestViolationNamesTheEvents(t *testing.T) {
	err := record([]op{
		{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
		{from: 2, to: 3, client: 'B', kind: Acquire, attempt: 2, token: 6, outcome: Done},
	}, []hold{{from: 1, until: 10, deadline: 10, client: 'A', token: 5}}).Check(time.Minute)
	const want = `the responses for "x" are not linearizable
	end of the longest valid order:
	[0s–1s] A: acquire "x" attempt 41010000 token 5: done
	none of these can come next:
	[2s–3s] B: acquire "x" attempt 42020000 token 6: done`
	if err == nil || err.Error() != want {
		t.Errorf("got:\n%v\nwant:\n%v", err, want)
	}
	var v *Violation
	if !errors.As(err, &v) {
		t.Error("error is not a *Violation")
	}
}

func TestCheckThatTimesOutFails(t *testing.T) {
	// The checker chooses at random between its timer and a finished name, so the test needs many names.
	h := simulate(1, 4000, 64)
	if err := h.Check(time.Nanosecond); err == nil || !strings.Contains(err.Error(), "timed out after 1ns") {
		t.Errorf("got %v, want a timeout", err)
	}
}

func TestCountsTallyEvents(t *testing.T) {
	h := record([]op{
		{from: 0, to: 1, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
		{from: 2, to: 3, client: 'A', kind: Acquire, attempt: 1, token: 5, outcome: Done},
		{from: 3.1, to: 3.2, client: 'A', kind: Acquire, attempt: 1, outcome: Unknown},
		{from: 4, to: 5, client: 'B', kind: Acquire, attempt: 1, outcome: Held},
		{from: 6, to: 7, client: 'A', kind: Renew, token: 5, outcome: Done},
		{from: 8, to: 9, client: 'A', kind: Release, token: 5, outcome: Done},
		{from: 10, to: 11, client: 'A', kind: Transfer, token: 6, outcome: Done},
		{from: 12, to: 13, client: 'O', kind: Break, token: 7, outcome: Done},
		{from: 14, to: 15, client: 'O', kind: Break, token: 8, now: true, outcome: NotHeld},
		{from: 16, to: 17, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: Done},
		{from: 18, to: 19, client: 'A', kind: Reclaim, token: 5, epoch: 2, outcome: NotHeld},
	}, nil)
	want := Counts{
		Events: 11, Grants: 1, Rejections: 1, Renewals: 1, Releases: 1, Transfers: 1, Breaks: 1, Reclaims: 1,
		NoResponse: 1,
	}
	if got := h.Counts(); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

// fakeBackend is a leases.Backend and leases.Session with preset responses.
type fakeBackend struct {
	leases.Reader
	leases.Session
	grant  leases.Grant
	err    error
	renews []error
	on     func(leases.Event)
}

func (a *fakeBackend) Open(
	_ context.Context, _ leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	a.on = on
	return a, nil
}

func (a *fakeBackend) Acquire(context.Context, leases.AcquireRequest) (leases.Grant, error) {
	return a.grant, a.err
}
func (a *fakeBackend) Withdraw(context.Context, string, leases.ID) error { return a.err }
func (a *fakeBackend) Release(context.Context, leases.Ref) error         { return a.err }
func (a *fakeBackend) Transfer(context.Context, leases.Ref, leases.ID) (bool, error) {
	return a.err == nil, a.err
}

func (a *fakeBackend) Renew(context.Context, []leases.Ref) ([]error, error) { return a.renews, a.err }

func (a *fakeBackend) Reclaim(context.Context, uint32, []leases.ReclaimRequest) ([]error, error) {
	return a.renews, a.err
}

func TestBackendRecordsEveryRequest(t *testing.T) {
	var now manualClock
	r := NewRecorder(&now)
	a := &fakeBackend{grant: leases.Grant{Token: 7}}
	events := 0
	s, err := r.Backend("A", a).Open(t.Context(), leases.ID{1}, "", func(leases.Event) { events++ })
	if err != nil {
		t.Fatal(err)
	}
	now.now = instant(1)
	s.Acquire(t.Context(), leases.AcquireRequest{Name: "x", Attempt: leases.ID{2}, TTL: time.Second})
	if passed, err := s.Transfer(t.Context(), leases.Ref{Name: "z", Token: 9}, leases.ID{4}); !passed || err != nil {
		t.Errorf("transfer: got %v, %v", passed, err)
	}
	a.renews = []error{nil, &leases.NotHeldError{Name: "y"}}
	s.Renew(t.Context(), []leases.Ref{{Name: "x", Token: 7}, {Name: "y", Token: 8}})
	reclaimed := []leases.ReclaimRequest{{Ref: leases.Ref{Name: "x", Token: 7}}, {Ref: leases.Ref{Name: "y", Token: 8}}}
	s.Reclaim(t.Context(), 3, reclaimed)
	a.renews = []error{&leases.GraceError{Epoch: 5}, leases.ErrUnavailable}
	s.Renew(t.Context(), []leases.Ref{{Name: "x", Token: 7}, {Name: "y", Token: 8}})
	s.Reclaim(t.Context(), 3, reclaimed)
	a.err = errors.Join(leases.ErrUnknownOutcome, context.Canceled)
	s.Reclaim(t.Context(), 3, reclaimed[:1])
	s.Renew(t.Context(), []leases.Ref{{Name: "x", Token: 7}})
	s.Release(t.Context(), leases.Ref{Name: "x", Token: 7})
	if passed, err := s.Transfer(t.Context(), leases.Ref{Name: "x", Token: 7}, leases.ID{3}); passed || err != a.err {
		t.Errorf("transfer: got %v, %v, want %v", passed, err, a.err)
	}
	a.err = &leases.UnavailableError{Reason: "testing"}
	s.Withdraw(t.Context(), "x", leases.ID{2})
	a.err = &leases.HeldError{Name: "x"}
	s.Acquire(t.Context(), leases.AcquireRequest{Name: "x", Attempt: leases.ID{3}})
	a.on(leases.Queued{Name: "x", Attempt: leases.ID{3}, Position: 1})
	a.on(leases.Ended{Ref: leases.Ref{Name: "x", Token: 7}, Err: &leases.NotHeldError{Name: "x"}})
	a.on(leases.Breaking{Ref: leases.Ref{Name: "x", Token: 7}})
	if events != 3 {
		t.Errorf("got %d events, want 3", events)
	}

	type row struct {
		kind    Kind
		name    string
		token   tokens.Token
		outcome Outcome
	}
	want := []row{
		{Acquire, "x", 7, Done},
		{Transfer, "z", 9, Done},
		{Renew, "x", 7, Done},
		{Renew, "y", 8, NotHeld},
		{Reclaim, "x", 7, Done},
		{Reclaim, "y", 8, NotHeld},
		{Renew, "x", 7, NoEffect},
		{Renew, "y", 8, NoEffect},
		{Reclaim, "x", 7, NoEffect},
		{Reclaim, "y", 8, Unknown},
		{Reclaim, "x", 7, Unknown},
		{Renew, "x", 7, Unknown},
		{Release, "x", 7, Unknown},
		{Transfer, "x", 7, Unknown},
		{Withdraw, "x", 0, NoEffect},
		{Acquire, "x", 0, Held},
		{Renew, "x", 7, NotHeld},
	}
	var got []row
	for _, e := range r.History().Events {
		got = append(got, row{e.Kind, e.Name, e.Token, e.Outcome})
		if e.Client != "A" || e.Session != (leases.ID{1}) || e.Invoke != instant(1) {
			t.Errorf("%v: got session %v", e, e.Session)
		}
		if (e.Kind == Reclaim) != (e.Epoch == 3) {
			t.Errorf("%v: got epoch %d, want 3 for reclaims only", e, e.Epoch)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestBreakIsRecorded(t *testing.T) {
	var now manualClock
	r := NewRecorder(&now)
	rejected := &leases.NotHeldError{Name: "x", Token: 7}
	for i, response := range []error{nil, rejected, leases.ErrUnknownOutcome} {
		now.now = instant(float64(i))
		err := r.Break("x", 7, i == 0, func() error {
			now.now = instant(float64(i) + 0.5)
			return response
		})
		if err != response {
			t.Errorf("got %v, want %v", err, response)
		}
	}
	for i, e := range r.History().Events {
		want := Event{
			Kind: Break, Client: "operator", Name: "x", Token: 7, Now: i == 0,
			Outcome: []Outcome{Done, NotHeld, Unknown}[i],
			Invoke:  instant(float64(i)), Return: instant(float64(i) + 0.5),
			Err:     []error{nil, rejected, leases.ErrUnknownOutcome}[i],
			invoked: 2*i + 1, returned: 2*i + 2,
		}
		if *e != want {
			t.Errorf("got %+v, want %+v", *e, want)
		}
	}
	first := r.History().Events[0]
	if got, want := first.String(), `[0s–500ms] operator: break "x" token 7 now: done`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
