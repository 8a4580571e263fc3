package items_test

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/items"
)

const ownToken tokens.Token = 7

// script is a Store and Fence with scripted responses. It records the requests.
type script struct {
	item  items.Item // returned by Load once loads is empty
	loads []items.Item
	// swaps holds the response to each swap in turn. The last one repeats.
	swaps   []func(items.Swap) error
	loadErr error
	fence   tokens.Token // returned by Read
	readErr error
	raised  func(tokens.Token) (tokens.Token, error)

	requests []items.Swap
	loaded   int
}

func (s *script) Load(ctx context.Context, _ string) (items.Item, error) {
	s.loaded++
	if len(s.loads) > 0 {
		current := s.loads[0]
		s.loads = s.loads[1:]
		return current, nil
	}
	return s.item, errors.Join(s.loadErr, ctx.Err())
}

func (s *script) Swap(_ context.Context, w items.Swap) (string, error) {
	resp := s.swaps[min(len(s.requests), len(s.swaps)-1)]
	s.requests = append(s.requests, w)
	return "v", resp(w)
}

func (s *script) Raise(_ context.Context, t tokens.Token) (tokens.Token, error) {
	if s.raised != nil {
		return s.raised(t)
	}
	return t, nil
}

func (s *script) Read(context.Context) (tokens.Token, error) { return s.fence, s.readErr }

var errLost = errors.New("no response")

func saved(items.Swap) error         { return nil }
func noResponse(items.Swap) error    { return errLost }
func fenceMismatch(items.Swap) error { return items.ErrFenceMismatch }
func rejected(items.Swap) error      { return fmt.Errorf("%w: too large", items.ErrRejected) }
func throttled(items.Swap) error     { return errBusy }
func unreachable(items.Swap) error   { return errDial }

// changedTo reports a conflict with the given item. An empty write ID stands for the swap's own.
func changedTo(current items.Item) func(items.Swap) error {
	return func(s items.Swap) error {
		if current.Exists && current.WriteID == "" {
			current.WriteID = s.Next.WriteID
		}
		return &items.ConflictError{Current: &current}
	}
}

// bareConflict reports a conflict without the current item.
func bareConflict(items.Swap) error { return &items.ConflictError{} }

// retried marks a response as following a retry by the client library.
func retried(resp func(items.Swap) error) func(items.Swap) error {
	return func(s items.Swap) error { return fmt.Errorf("%w (%w)", resp(s), items.ErrRetried) }
}

func storedItem(t tokens.Token, write string) items.Item {
	return items.Item{
		Meta: items.Meta{Scope: "s", Token: t, WriteID: write}, Exists: true, Version: "v-" + write,
		Data: []byte(write),
	}
}

func holder(t *testing.T) context.Context {
	return guard.With(t.Context(), guard.Fence{Scope: "s", Token: ownToken})
}

func put(ctx context.Context, g *items.Documents) error { return g.Put(ctx, "k", []byte("new")) }

func update(ctx context.Context, g *items.Documents) error {
	return g.Update(ctx, "k", func(old []byte) ([]byte, error) { return append(old, '+'), nil })
}

func TestWriteOutcomeForEachResponseSequence(t *testing.T) {
	type responses = []func(items.Swap) error
	before, other, newer := storedItem(5, "before"), storedItem(ownToken, "other"), storedItem(9, "newer")
	claimed := storedItem(ownToken, "claim-x")
	for _, tt := range []struct {
		name      string
		call      func(context.Context, *items.Documents) error
		swaps     responses
		loads     []items.Item // results of Load after the first
		want      []error      // nil: saved
		not       []error
		sent      int
		resent    bool // the second request equals the first
		fenced    bool
		fence     tokens.Token
		readErr   error
		loadErr   error
		writeOnce bool
	}{
		{name: "saved", call: put, swaps: responses{saved}, sent: 1},
		{name: "conflict", call: put, swaps: responses{changedTo(storedItem(6, "racer")), saved}, sent: 2},
		{
			name: "bare conflict", call: put, swaps: responses{bareConflict, saved},
			loads: []items.Item{storedItem(6, "racer")}, sent: 2,
		},
		{
			name: "conflict during update", call: update, swaps: responses{changedTo(other), saved},
			loads: []items.Item{other}, sent: 2,
		},
		{name: "no response, then saved", call: put, swaps: responses{noResponse, saved}, sent: 2, resent: true},
		{
			name: "no response, then own write ID", call: update,
			swaps: responses{noResponse, changedTo(storedItem(ownToken, ""))}, sent: 2, resent: true,
		},
		{
			name: "no response, then another write with the token", call: put,
			swaps: responses{noResponse, changedTo(other), saved}, sent: 3, resent: true,
		},
		{
			name: "no response to update, then another write with the token", call: update,
			swaps: responses{noResponse, changedTo(other)}, want: []error{guard.ErrUnknown},
			not: []error{guard.ErrStale}, sent: 2, resent: true,
		},
		{
			name: "no response, then a claim with the token", call: update,
			swaps: responses{noResponse, changedTo(claimed), saved}, loads: []items.Item{claimed}, sent: 3,
			resent: true,
		},
		{
			name: "no response, then a lower token", call: update, swaps: responses{
				noResponse, changedTo(storedItem(6, "racer")), saved,
			}, loads: []items.Item{storedItem(6, "racer")}, sent: 3, resent: true,
		},
		{
			name: "no response, then a higher token", call: put, swaps: responses{noResponse, changedTo(newer)},
			want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 2, resent: true,
		},
		{
			name: "higher token", call: put, swaps: responses{changedTo(newer)}, want: []error{guard.ErrStale},
			not: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "all responses lost", call: put, swaps: responses{noResponse},
			want: []error{guard.ErrUnknown, errLost}, not: []error{guard.ErrStale}, sent: 6, resent: true,
		},
		{name: "throttled", call: put, swaps: responses{throttled, saved}, sent: 2},
		{
			name: "no response, then throttled", call: update, swaps: responses{noResponse, throttled, saved}, sent: 3,
			resent: true,
		},
		{
			name: "unreachable", call: put, swaps: responses{unreachable}, want: []error{guard.ErrNotSent},
			not: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "no response, then unreachable", call: put, swaps: responses{noResponse, unreachable, saved},
			sent: 3, resent: true,
		},
		{
			name: "rejected", call: put, swaps: responses{rejected}, want: []error{items.ErrRejected},
			not: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "no response, then rejected", call: put, swaps: responses{noResponse, rejected},
			want: []error{items.ErrRejected, guard.ErrUnknown}, sent: 2, resent: true,
		},
		{
			name: "rejected after SDK retries", call: put, swaps: responses{retried(rejected)},
			want: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "conflict after SDK retries", call: update, swaps: responses{retried(changedTo(other))},
			want: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "own write ID after SDK retries", call: update,
			swaps: responses{retried(changedTo(storedItem(ownToken, "")))}, sent: 1,
		},
		{
			name: "higher token after SDK retries", call: put, swaps: responses{retried(changedTo(newer))},
			want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 1,
		},
		{
			name: "unreachable after SDK retries", call: put, swaps: responses{retried(unreachable), saved}, sent: 2,
			resent: true,
		},
		{
			name: "conflict, read fails", call: put, swaps: responses{bareConflict}, loadErr: errLost,
			want: []error{errLost}, not: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "no response, conflict, read fails", call: put, swaps: responses{noResponse, bareConflict},
			loadErr: errLost, want: []error{errLost, guard.ErrUnknown}, sent: 2, resent: true,
		},
		{
			name: "endless conflicts", call: put, swaps: responses{changedTo(storedItem(6, "racer"))},
			want: []error{guard.ErrBusy}, not: []error{guard.ErrUnknown}, sent: 100,
		},
		{
			name: "write-once, no response", call: put, writeOnce: true,
			swaps: responses{noResponse, changedTo(storedItem(ownToken, ""))}, sent: 2, resent: true,
		},
		{
			name: "write-once, conflict", call: put, writeOnce: true, swaps: responses{changedTo(other)},
			want: []error{guard.ErrAlreadyWritten}, not: []error{guard.ErrUnknown}, sent: 1,
		},
		// no higher token is cached
		{
			name: "item rolled back", call: put, swaps: responses{changedTo(storedItem(4, "back"))}, sent: 100,
			want: []error{guard.ErrBusy},
		},
		{
			name: "fence moved", call: put, fenced: true, fence: 9, swaps: responses{fenceMismatch},
			want: []error{guard.ErrStale}, not: []error{guard.ErrUnknown}, sent: 1,
		},
		{
			name: "no response, then fence moved", call: put, fenced: true, fence: 9,
			swaps: responses{noResponse, fenceMismatch}, loads: []items.Item{newer},
			want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 2, resent: true,
		},
		{
			name: "fence moved, unreadable", call: put, fenced: true, readErr: errLost,
			swaps: responses{fenceMismatch}, want: []error{guard.ErrStale}, sent: 1,
		},
		{
			name: "fence deleted", call: put, fenced: true, fence: 0, swaps: responses{fenceMismatch},
			want: []error{guard.ErrFenceLost}, not: []error{guard.ErrStale}, sent: 1,
		},
		{
			name: "fence lowered", call: put, fenced: true, fence: 6, swaps: responses{fenceMismatch},
			want: []error{guard.ErrFenceLost}, sent: 1,
		},
		{
			name: "shared fence, no response, then an item without a token", call: update, fenced: true,
			fence: ownToken, swaps: responses{
				noResponse, changedTo(items.Item{Exists: true, Meta: items.Meta{WriteID: "theirs"}}),
			}, want: []error{guard.ErrUnknown}, sent: 2, resent: true,
		},
		{
			name: "shared fence, no response, then a missing item", call: update, fenced: true, fence: ownToken,
			swaps: responses{noResponse, changedTo(items.Item{})}, want: []error{guard.ErrUnknown}, sent: 2,
			resent: true,
		},
		{
			name: "no response, then fence changed and restored", call: update, fenced: true, fence: ownToken,
			swaps: responses{noResponse, fenceMismatch}, loads: []items.Item{other}, want: []error{guard.ErrUnknown},
			sent: 2, resent: true,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s := &script{
					item: before, loads: append([]items.Item{before}, tt.loads...), swaps: tt.swaps,
					loadErr: tt.loadErr, fence: tt.fence, readErr: tt.readErr,
				}
				c := items.Config{Scope: "s", Store: s, WriteOnce: tt.writeOnce}
				if tt.fenced {
					c.Fence = s
				}
				err := tt.call(holder(t), items.New(c))
				checkError(t, err, tt.want, tt.not)
				if len(s.requests) != tt.sent {
					t.Fatalf("sent %d requests, want %d", len(s.requests), tt.sent)
				}
				if len(s.requests) > 1 && reflect.DeepEqual(s.requests[0], s.requests[1]) != tt.resent {
					t.Errorf("sent %+v and %+v, want equal = %v", s.requests[0], s.requests[1], tt.resent)
				}
			})
		})
	}
}

func checkError(t *testing.T, err error, want, not []error) {
	t.Helper()
	if want == nil && err != nil {
		t.Errorf("got %v, want success", err)
	}
	for _, w := range want {
		if !errors.Is(err, w) {
			t.Errorf("got %v, want %q", err, w)
		}
	}
	for _, n := range not {
		if errors.Is(err, n) {
			t.Errorf("got %v, which matches %q", err, n)
		}
	}
}

func TestCancellationStopsRetries(t *testing.T) {
	cause := errors.New("the lease is lost")
	for _, tt := range []struct {
		name      string
		respond   func(items.Swap) error
		want, not []error
	}{
		{"no response", noResponse, []error{guard.ErrUnknown, cause, errLost}, []error{guard.ErrNotSent}},
		{"conflict", changedTo(storedItem(6, "racer")), []error{guard.ErrBusy, cause}, []error{guard.ErrUnknown}},
		{"throttled", throttled, []error{guard.ErrBusy, cause}, []error{guard.ErrUnknown}},
	} {
		bubble.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancelCause(holder(t))
			s := &script{item: storedItem(5, "before")}
			s.swaps = []func(items.Swap) error{func(w items.Swap) error {
				if len(s.requests) == 3 {
					cancel(cause)
				}
				return tt.respond(w)
			}}
			g := items.New(items.Config{Scope: "s", Store: s})
			checkError(t, put(ctx, g), tt.want, tt.not)
			sent := len(s.requests)
			checkError(t, put(ctx, g), []error{guard.ErrNotSent, cause}, []error{guard.ErrUnknown})
			_, err := g.Get(ctx, "k")
			checkError(t, err, []error{guard.ErrNotSent, cause}, nil)
			if len(s.requests) != sent {
				t.Errorf("%s: sent a request after cancellation", tt.name)
			}
		})
	}
}

func TestStaleContextCauseLeavesOutcomeUnknown(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cause := &guard.StaleError{Scope: "s", Offered: ownToken, Seen: 9}
		ctx, cancel := context.WithCancelCause(holder(t))
		s := &script{item: storedItem(5, "before"), swaps: []func(items.Swap) error{func(items.Swap) error {
			cancel(cause)
			return fmt.Errorf("send: %w", context.Cause(ctx))
		}}}
		checkError(t, put(ctx, items.New(items.Config{Scope: "s", Store: s})), []error{guard.ErrUnknown}, nil)
	})
}

func TestBackoffIsLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := &script{item: storedItem(5, "before"), swaps: []func(items.Swap) error{changedTo(storedItem(6, "racer"))}}
		began := time.Now()
		if err := put(holder(t), items.New(items.Config{Scope: "s", Store: s})); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("got %v, want ErrBusy", err)
		}
		if took := time.Since(began); took < time.Second || took > 20*time.Second {
			t.Errorf("100 attempts took %v, want 1 to 20 s", took)
		}
	})
}

func TestOptimisticPutSkipsRead(t *testing.T) {
	s := &script{swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s, Optimistic: true})
	for range 2 {
		if err := put(holder(t), g); err != nil {
			t.Fatal(err)
		}
	}
	if s.loaded != 0 || s.requests[0].Prev.Exists || s.requests[1].Prev.WriteID != s.requests[0].Next.WriteID {
		t.Errorf("got %d loads and swaps %+v; want no loads, a create and a replace", s.loaded, s.requests)
	}
	s.item = s.requests[1].Next
	ctx := guard.With(t.Context(), guard.Fence{Scope: "s", Token: ownToken + 1})
	if err := put(ctx, g); err != nil || s.loaded != 1 || !s.requests[2].Prev.Exists {
		t.Errorf("higher token: got %v, %d loads; want 1 load", err, s.loaded)
	}
	s = &script{swaps: []func(items.Swap) error{saved}}
	if err := update(holder(t), items.New(items.Config{Scope: "s", Store: s, Optimistic: true})); err != nil ||
		s.loaded != 1 {
		t.Errorf("update: got %v, %d loads; want 1 load", err, s.loaded)
	}
}

func TestOptimisticPutChecksConflictingItem(t *testing.T) {
	for name, tt := range map[string]struct {
		now  items.Item
		want error
	}{
		"without a token": {storedItem(0, "legacy"), guard.ErrCorruptToken},
		"a lower token":   {storedItem(5, "before"), nil},
		"a higher token":  {storedItem(9, "newer"), guard.ErrStale},
	} {
		s := &script{swaps: []func(items.Swap) error{changedTo(tt.now), saved}}
		g := items.New(items.Config{Scope: "s", Store: s, Optimistic: true, RejectUnfenced: true})
		if err := put(holder(t), g); !errors.Is(err, tt.want) || s.loaded != 0 {
			t.Errorf("%s: got %v after %d loads, want %v after none", name, err, s.loaded, tt.want)
		}
		if tt.want == nil && s.requests[1].Prev.WriteID != tt.now.WriteID {
			t.Errorf("%s: %+v was replaced, want %+v", name, s.requests[1].Prev, tt.now)
		}
	}
}

func TestCachedItemNeedsNoRead(t *testing.T) {
	s := &script{item: storedItem(5, "before"), swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s})
	for range 3 {
		if err := put(holder(t), g); err != nil {
			t.Fatal(err)
		}
	}
	if s.loaded != 1 || s.requests[2].Prev.Version != "v" || s.requests[2].Prev.WriteID != s.requests[1].Next.WriteID {
		t.Errorf("got %d loads, last swap replaces %+v; want 1 and the previous write", s.loaded, s.requests[2].Prev)
	}
}

func TestRolledBackItemIsFenceLost(t *testing.T) {
	s := &script{
		item: storedItem(5, "before"), swaps: []func(items.Swap) error{saved, changedTo(storedItem(5, "before"))},
	}
	g := items.New(items.Config{Scope: "s", Store: s})
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	for name, err := range map[string]error{
		"put": put(holder(t), g), "update": update(holder(t), g), "highest": highestTokenErr(t, g),
	} {
		var lost *guard.FenceLostError
		if !errors.As(err, &lost) || lost.Claimed != ownToken || lost.Found != 5 {
			t.Errorf("%s: got %v, want FenceLostError with Found 5, Claimed %v", name, err, ownToken)
		}
	}
}

func highestTokenErr(t *testing.T, g *items.Documents) error {
	_, err := g.HighestToken(t.Context(), "k")
	return err
}

func TestClaimRetriesRaise(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n := 0
		s := &script{raised: func(current tokens.Token) (tokens.Token, error) {
			if n++; n < 4 {
				return 0, []error{errLost, errBusy, errLost}[n-1]
			}
			return current, nil
		}}
		g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
		if err := g.Claim(holder(t)); err != nil || n != 4 {
			t.Errorf("got %v after %d attempts, want success after 4", err, n)
		}
		if err := g.Claim(holder(t)); err != nil || n != 4 {
			t.Errorf("second Claim: got %v after %d attempts, want no new attempt", err, n)
		}
		s.raised = func(tokens.Token) (tokens.Token, error) { return 0, errLost }
		ctx := guard.With(t.Context(), guard.Fence{Scope: "s", Token: ownToken + 1})
		s.fence = ownToken
		if err := g.Claim(ctx); errors.Is(err, guard.ErrBusy) || !errors.Is(err, errLost) {
			t.Errorf("all responses lost: got %v, want the cause and not ErrBusy", err)
		}
		s.raised = func(tokens.Token) (tokens.Token, error) { return 0, errBusy }
		if err := g.Claim(ctx); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("always throttled: got %v, want ErrBusy", err)
		}
	})
}

func TestRescopeRejectsStaleToken(t *testing.T) {
	s := &script{
		item: items.Item{Meta: items.Meta{Scope: "old", Token: 50, WriteID: "w"}, Exists: true}, fence: 9,
		swaps: []func(items.Swap) error{fenceMismatch},
	}
	g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
	if err := g.Rescope(holder(t), "old", "k"); !errors.Is(err, guard.ErrStale) {
		t.Errorf("got %v, want ErrStale", err)
	}
}

func TestRescopeReportsUnknownOutcome(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for name, swaps := range map[string][]func(items.Swap) error{
			"resent by the guard":           {noResponse, fenceMismatch},
			"retried by the client library": {retried(fenceMismatch)},
		} {
			s := &script{
				item: items.Item{Meta: items.Meta{Scope: "old", Token: 50, WriteID: "w"}, Exists: true}, fence: 9,
				swaps: swaps,
			}
			g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
			err := g.Rescope(holder(t), "old", "k")
			if !errors.Is(err, guard.ErrStale) || !errors.Is(err, guard.ErrUnknown) {
				t.Errorf("%s: got %v, want ErrStale and ErrUnknown", name, err)
			}
		}
	})
}

// A token that Rescope lowered is not a lost fence.
func TestRescopeLowersCachedToken(t *testing.T) {
	s := &script{item: items.Item{Meta: items.Meta{Token: 50}, Exists: true}, swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s})
	if err := put(holder(t), g); !errors.Is(err, guard.ErrStale) {
		t.Fatalf("got %v, want ErrStale", err)
	}
	if err := g.Rescope(holder(t), "", "k"); err != nil {
		t.Fatal(err)
	}
	s.item = s.requests[0].Next
	if err := update(holder(t), g); err != nil {
		t.Errorf("after the move: got %v, want success", err)
	}
}

// This must hold even if the store returns nil data for both.
func TestEmptyDataDiffersFromMissing(t *testing.T) {
	for name, i := range map[string]items.Item{
		"empty": {Exists: true}, "nothing": {}, "deleted": {Exists: true, Deleted: true},
	} {
		i.Meta = items.Meta{Scope: "s", Token: ownToken, WriteID: "w"}
		if !i.Exists {
			i.Meta = items.Meta{}
		}
		s := &script{item: i, swaps: []func(items.Swap) error{saved}}
		g := items.New(items.Config{Scope: "s", Store: s})
		exists := name == "empty"
		err := g.Update(holder(t), "k", func(old []byte) ([]byte, error) {
			if (old != nil) != exists {
				t.Errorf("%s: Update was given %#v", name, old)
			}
			return old, nil
		})
		if err != nil {
			t.Errorf("%s: Update: %v", name, err)
		}
		if got, err := g.Get(holder(t), "k"); (got != nil) != exists || (err == nil) != exists {
			t.Errorf("%s: Get: got %#v, %v", name, got, err)
		}
	}
}

func TestConfigIsValidated(t *testing.T) {
	fault := errors.New("a bad option")
	s := &script{swaps: []func(items.Swap) error{saved}}
	for name, c := range map[string]items.Config{
		"no scope": {}, "long scope": {Scope: strings.Repeat("s", 513)}, "invalid UTF-8 scope": {Scope: "\xff"},
		"fault": {Scope: "s", Err: fault},
	} {
		c.Store = s
		g := items.New(c)
		_, err := g.Get(t.Context(), "k")
		for _, err := range []error{
			put(t.Context(), g), err, g.Claim(t.Context(), "k"), highestTokenErr(t, g),
			g.Rescope(t.Context(), "old", "k"),
		} {
			if c.Err == nil && !errors.Is(err, guard.ErrInvalid) || c.Err != nil && err != fault {
				t.Errorf("%s: got %v, want ErrInvalid or Config.Err", name, err)
			}
		}
	}
	g := items.New(items.Config{Scope: "s", Store: s, MaxKey: 3, MaxData: 2})
	if err := g.Put(holder(t), "long", nil); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("key: got %v, want ErrInvalid", err)
	}
	if err := g.Put(holder(t), "k", []byte("abc")); !errors.Is(err, guard.ErrInvalid) {
		t.Errorf("data: got %v, want ErrInvalid", err)
	}
	if len(s.requests) > 0 {
		t.Error("sent a request")
	}
}

func TestLateResponseDoesNotLowerCachedToken(t *testing.T) {
	s := &script{item: storedItem(5, "before")}
	g := items.New(items.Config{Scope: "s", Store: s})
	newer := guard.With(t.Context(), guard.Fence{Scope: "s", Token: ownToken + 1})
	s.swaps = []func(items.Swap) error{
		func(items.Swap) error { return put(newer, g) }, // applied second, acknowledged first
		saved,
		changedTo(storedItem(ownToken, "back")),
	}
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	lost, ok := errors.AsType[*guard.FenceLostError](put(newer, g))
	if !ok || lost.Claimed != ownToken+1 || lost.Found != ownToken {
		t.Errorf("got %+v, want Found %v, Claimed %v", lost, ownToken, ownToken+1)
	}
}

func TestWithStoreSharesCache(t *testing.T) {
	first := &script{swaps: []func(items.Swap) error{saved}}
	second := &script{item: storedItem(5, "before"), swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: first, WriteOnce: true})
	clone := g.WithStore(second)
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	if err := highestTokenErr(t, clone); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("got %v, want ErrFenceLost", err)
	}
	if err := put(holder(t), clone); !errors.Is(err, guard.ErrAlreadyWritten) || len(second.requests) > 0 {
		t.Errorf("got %v, want ErrAlreadyWritten", err)
	}
	newer := guard.With(t.Context(), guard.Fence{Scope: "s", Token: ownToken + 1})
	second.item = storedItem(ownToken, "mine")
	if err := put(newer, clone); err != nil || len(second.requests) != 1 || len(first.requests) != 1 {
		t.Errorf("got %v, %d and %d swaps, want one per store", err, len(first.requests), len(second.requests))
	}
	if err := put(holder(t), g); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("first guard with an empty store: got %v, want ErrFenceLost", err)
	}
}

// Another call may cancel ctx with its own ErrNotSent, as an errgroup does.
func TestNotSentContextCauseLeavesOutcomeUnknown(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancelCause(holder(t))
		s := &script{item: storedItem(5, "before"), swaps: []func(items.Swap) error{func(items.Swap) error {
			cancel(errDial)
			return fmt.Errorf("send: %w", context.Cause(ctx))
		}}}
		checkError(t, put(ctx, items.New(items.Config{Scope: "s", Store: s})), []error{guard.ErrUnknown}, nil)
	})
}
