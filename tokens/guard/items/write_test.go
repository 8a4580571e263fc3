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

const mine tokens.Token = 7

// script is a Store and a Fence whose answers are given; it notes what it is asked.
type script struct {
	item  items.Item // what Load finds, unless loads says another
	loads []items.Item
	// swaps answers each swap in turn, and the last of them all that follow.
	swaps   []func(items.Swap) error
	loadErr error
	fence   tokens.Token // what Read finds
	readErr error
	raised  func(tokens.Token) (tokens.Token, error)

	asked  []items.Swap
	loaded int
}

func (s *script) Load(ctx context.Context, _ string) (items.Item, error) {
	s.loaded++
	if len(s.loads) > 0 {
		now := s.loads[0]
		s.loads = s.loads[1:]
		return now, nil
	}
	return s.item, errors.Join(s.loadErr, ctx.Err())
}

func (s *script) Swap(_ context.Context, w items.Swap) (string, error) {
	answer := s.swaps[min(len(s.asked), len(s.swaps)-1)]
	s.asked = append(s.asked, w)
	return "v", answer(w)
}

func (s *script) Raise(_ context.Context, t tokens.Token) (tokens.Token, error) {
	if s.raised != nil {
		return s.raised(t)
	}
	return t, nil
}

func (s *script) Read(context.Context) (tokens.Token, error) { return s.fence, s.readErr }

var errLost = errors.New("no answer")

func saved(items.Swap) error       { return nil }
func unanswered(items.Swap) error  { return errLost }
func fenceAway(items.Swap) error   { return items.ErrFenceMismatch }
func refusal(items.Swap) error     { return fmt.Errorf("%w: too large", items.ErrRejected) }
func throttled(items.Swap) error   { return errBusy }
func unreachable(items.Swap) error { return errDial }

// changedTo refuses, since now is there; an item that names no write has that of the swap.
func changedTo(now items.Item) func(items.Swap) error {
	return func(s items.Swap) error {
		if now.Exists && now.WriteID == "" {
			now.WriteID = s.Next.WriteID
		}
		return &items.ConflictError{Current: &now}
	}
}

// untold refuses without saying what is there.
func untold(items.Swap) error { return &items.ConflictError{} }

// repeated is an answer to a request that the client library has sent before.
func repeated(answer func(items.Swap) error) func(items.Swap) error {
	return func(s items.Swap) error { return fmt.Errorf("%w (%w)", answer(s), items.ErrRetried) }
}

func there(t tokens.Token, write string) items.Item {
	return items.Item{Meta: items.Meta{Scope: "s", Token: t, WriteID: write}, Exists: true, Version: "v-" + write, Data: []byte(write)}
}

func holder(t *testing.T) context.Context {
	return guard.With(t.Context(), guard.Fence{Scope: "s", Token: mine})
}

func put(ctx context.Context, g *items.Documents) error { return g.Put(ctx, "k", []byte("new")) }

func update(ctx context.Context, g *items.Documents) error {
	return g.Update(ctx, "k", func(old []byte) ([]byte, error) { return append(old, '+'), nil })
}

// TestOutcomes is the rule for what has become of a write, one row for each case.
func TestOutcomes(t *testing.T) {
	type answers = []func(items.Swap) error
	before, other, newer := there(5, "before"), there(mine, "other"), there(9, "newer")
	claimed := there(mine, "claim-x")
	for _, tt := range []struct {
		name      string
		call      func(context.Context, *items.Documents) error
		swaps     answers
		loads     []items.Item // after the first, which finds before
		want      []error      // nil: saved
		not       []error
		sent      int
		resent    bool // the second request is the first one again
		fenced    bool
		fence     tokens.Token
		readErr   error
		loadErr   error
		writeOnce bool
	}{
		{name: "saved", call: put, swaps: answers{saved}, sent: 1},
		{name: "lost race", call: put, swaps: answers{changedTo(there(6, "racer")), saved}, sent: 2},
		{name: "lost race, untold", call: put, swaps: answers{untold, saved}, loads: []items.Item{there(6, "racer")}, sent: 2},
		{name: "lost race of an update", call: update, swaps: answers{changedTo(other), saved}, loads: []items.Item{other}, sent: 2},
		{name: "no answer, then saved", call: put, swaps: answers{unanswered, saved}, sent: 2, resent: true},
		{name: "no answer, then one's own id", call: update, swaps: answers{unanswered, changedTo(there(mine, ""))}, sent: 2, resent: true},
		{name: "no answer, then another of the token", call: put, swaps: answers{unanswered, changedTo(other), saved}, sent: 3, resent: true},
		{name: "no answer, then another of the token, for an update", call: update, swaps: answers{unanswered, changedTo(other)}, want: []error{guard.ErrUnknown}, not: []error{guard.ErrStale}, sent: 2, resent: true},
		{name: "no answer, then a claim of the token", call: update, swaps: answers{unanswered, changedTo(claimed), saved}, loads: []items.Item{claimed}, sent: 3, resent: true},
		{name: "no answer, then a lower token", call: update, swaps: answers{unanswered, changedTo(there(6, "racer")), saved}, loads: []items.Item{there(6, "racer")}, sent: 3, resent: true},
		{name: "no answer, then a greater token", call: put, swaps: answers{unanswered, changedTo(newer)}, want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 2, resent: true},
		{name: "greater token", call: put, swaps: answers{changedTo(newer)}, want: []error{guard.ErrStale}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "never an answer", call: put, swaps: answers{unanswered}, want: []error{guard.ErrUnknown, errLost}, not: []error{guard.ErrStale}, sent: 6, resent: true},
		{name: "throttled", call: put, swaps: answers{throttled, saved}, sent: 2},
		{name: "throttled in doubt", call: update, swaps: answers{unanswered, throttled, saved}, sent: 3, resent: true},
		{name: "unreachable", call: put, swaps: answers{unreachable}, want: []error{guard.ErrNotSent}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "unreachable in doubt", call: put, swaps: answers{unanswered, unreachable, saved}, sent: 3, resent: true},
		{name: "refused", call: put, swaps: answers{refusal}, want: []error{items.ErrRejected}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "refused in doubt", call: put, swaps: answers{unanswered, refusal}, want: []error{items.ErrRejected, guard.ErrUnknown}, sent: 2, resent: true},
		{name: "refused after silent repeats", call: put, swaps: answers{repeated(refusal)}, want: []error{guard.ErrUnknown}, sent: 1},
		{name: "changed after silent repeats", call: update, swaps: answers{repeated(changedTo(other))}, want: []error{guard.ErrUnknown}, sent: 1},
		{name: "one's own id after silent repeats", call: update, swaps: answers{repeated(changedTo(there(mine, "")))}, sent: 1},
		{name: "greater token after silent repeats", call: put, swaps: answers{repeated(changedTo(newer))}, want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 1},
		{name: "unreachable after silent repeats", call: put, swaps: answers{repeated(unreachable), saved}, sent: 2, resent: true},
		{name: "refused, and no look", call: put, swaps: answers{untold}, loadErr: errLost, want: []error{errLost}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "refused in doubt, and no look", call: put, swaps: answers{unanswered, untold}, loadErr: errLost, want: []error{errLost, guard.ErrUnknown}, sent: 2, resent: true},
		{name: "always another", call: put, swaps: answers{changedTo(there(6, "racer"))}, want: []error{guard.ErrBusy}, not: []error{guard.ErrUnknown}, sent: 100},
		{name: "write-once in doubt", call: put, writeOnce: true, swaps: answers{unanswered, changedTo(there(mine, ""))}, sent: 2, resent: true},
		{name: "write-once, another has written", call: put, writeOnce: true, swaps: answers{changedTo(other)}, want: []error{guard.ErrAlreadyWritten}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "item went back", call: put, swaps: answers{changedTo(there(4, "back"))}, sent: 100, want: []error{guard.ErrBusy}}, // not known to have been higher
		{name: "fence moved", call: put, fenced: true, fence: 9, swaps: answers{fenceAway}, want: []error{guard.ErrStale}, not: []error{guard.ErrUnknown}, sent: 1},
		{name: "fence moved in doubt", call: put, fenced: true, fence: 9, swaps: answers{unanswered, fenceAway}, loads: []items.Item{newer}, want: []error{guard.ErrStale, guard.ErrUnknown}, sent: 2, resent: true},
		{name: "fence moved, unreadable", call: put, fenced: true, readErr: errLost, swaps: answers{fenceAway}, want: []error{guard.ErrStale}, sent: 1},
		{name: "fence gone", call: put, fenced: true, fence: 0, swaps: answers{fenceAway}, want: []error{guard.ErrFenceLost}, not: []error{guard.ErrStale}, sent: 1},
		{name: "fence set back", call: put, fenced: true, fence: 6, swaps: answers{fenceAway}, want: []error{guard.ErrFenceLost}, sent: 1},
		{name: "no answer, then what has no stamp beside a fence", call: update, fenced: true, fence: mine, swaps: answers{unanswered, changedTo(items.Item{Exists: true, Meta: items.Meta{WriteID: "theirs"}})}, want: []error{guard.ErrUnknown}, sent: 2, resent: true},
		{name: "no answer, then nothing beside a fence", call: update, fenced: true, fence: mine, swaps: answers{unanswered, changedTo(items.Item{})}, want: []error{guard.ErrUnknown}, sent: 2, resent: true},
		{name: "fence came back in doubt", call: update, fenced: true, fence: mine, swaps: answers{unanswered, fenceAway}, loads: []items.Item{other}, want: []error{guard.ErrUnknown}, sent: 2, resent: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s := &script{item: before, loads: append([]items.Item{before}, tt.loads...), swaps: tt.swaps, loadErr: tt.loadErr, fence: tt.fence, readErr: tt.readErr}
				c := items.Config{Scope: "s", Store: s, WriteOnce: tt.writeOnce}
				if tt.fenced {
					c.Fence = s
				}
				err := tt.call(holder(t), items.New(c))
				checkError(t, err, tt.want, tt.not)
				if len(s.asked) != tt.sent {
					t.Fatalf("sent %d requests, want %d", len(s.asked), tt.sent)
				}
				if len(s.asked) > 1 && reflect.DeepEqual(s.asked[0], s.asked[1]) != tt.resent {
					t.Errorf("sent %+v and %+v; the same: want %v", s.asked[0], s.asked[1], tt.resent)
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
			t.Errorf("got %v, want one that matches %q", err, w)
		}
	}
	for _, n := range not {
		if errors.Is(err, n) {
			t.Errorf("got %v, which matches %q", err, n)
		}
	}
}

func TestContextEnds(t *testing.T) {
	cause := errors.New("the lease is lost")
	for _, tt := range []struct {
		name      string
		answer    func(items.Swap) error
		want, not []error
	}{
		{"in doubt", unanswered, []error{guard.ErrUnknown, cause, errLost}, []error{guard.ErrNotSent}},
		{"while others write", changedTo(there(6, "racer")), []error{guard.ErrBusy, cause}, []error{guard.ErrUnknown}},
		{"while it is throttled", throttled, []error{guard.ErrBusy, cause}, []error{guard.ErrUnknown}},
	} {
		bubble.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancelCause(holder(t))
			s := &script{item: there(5, "before")}
			s.swaps = []func(items.Swap) error{func(w items.Swap) error {
				if len(s.asked) == 3 {
					cancel(cause)
				}
				return tt.answer(w)
			}}
			g := items.New(items.Config{Scope: "s", Store: s})
			checkError(t, put(ctx, g), tt.want, tt.not)
			sent := len(s.asked)
			checkError(t, put(ctx, g), []error{guard.ErrNotSent, cause}, []error{guard.ErrUnknown})
			_, err := g.Get(ctx, "k")
			checkError(t, err, []error{guard.ErrNotSent, cause}, nil)
			if len(s.asked) != sent {
				t.Errorf("%s: something was sent after the end", tt.name)
			}
		})
	}
}

// Why ctx has ended is no answer of the store's, also where it looks like one.
func TestContextEndsByRefusal(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cause := &guard.StaleError{Scope: "s", Offered: mine, Seen: 9}
		ctx, cancel := context.WithCancelCause(holder(t))
		s := &script{item: there(5, "before"), swaps: []func(items.Swap) error{func(items.Swap) error {
			cancel(cause)
			return fmt.Errorf("send: %w", context.Cause(ctx))
		}}}
		checkError(t, put(ctx, items.New(items.Config{Scope: "s", Store: s})), []error{guard.ErrUnknown}, nil)
	})
}

func TestPausesAreBounded(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := &script{item: there(5, "before"), swaps: []func(items.Swap) error{changedTo(there(6, "racer"))}}
		began := time.Now()
		if err := put(holder(t), items.New(items.Config{Scope: "s", Store: s})); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("got %v, want ErrBusy", err)
		}
		if took := time.Since(began); took < time.Second || took > 20*time.Second {
			t.Errorf("100 attempts took %v, want 1 to 20 s", took)
		}
	})
}

func TestBlind(t *testing.T) {
	s := &script{swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s, Optimistic: true})
	for range 2 {
		if err := put(holder(t), g); err != nil {
			t.Fatal(err)
		}
	}
	if s.loaded != 0 || s.asked[0].Prev.Exists || s.asked[1].Prev.WriteID != s.asked[0].Next.WriteID {
		t.Errorf("%d loads and swaps %+v; want none, one of nothing and one that replaces that", s.loaded, s.asked)
	}
	s.item = s.asked[1].Next
	ctx := guard.With(t.Context(), guard.Fence{Scope: "s", Token: mine + 1})
	if err := put(ctx, g); err != nil || s.loaded != 1 || !s.asked[2].Prev.Exists {
		t.Errorf("under a higher token: %v, %d loads; want a look at what is known", err, s.loaded)
	}
	s = &script{swaps: []func(items.Swap) error{saved}}
	if err := update(holder(t), items.New(items.Config{Scope: "s", Store: s, Optimistic: true})); err != nil || s.loaded != 1 {
		t.Errorf("update: %v, %d loads; want a look at what it is made of", err, s.loaded)
	}
}

// What a write without a read was refused for is looked at as what was read.
func TestBlindRefused(t *testing.T) {
	for name, tt := range map[string]struct {
		now  items.Item
		want error
	}{
		"without a token": {there(0, "wild"), guard.ErrCorruptToken},
		"a lower token":   {there(5, "before"), nil},
		"a higher token":  {there(9, "newer"), guard.ErrStale},
	} {
		s := &script{swaps: []func(items.Swap) error{changedTo(tt.now), saved}}
		g := items.New(items.Config{Scope: "s", Store: s, Optimistic: true, RejectUnfenced: true})
		if err := put(holder(t), g); !errors.Is(err, tt.want) || s.loaded != 0 {
			t.Errorf("%s: got %v after %d loads, want %v after none", name, err, s.loaded, tt.want)
		}
		if tt.want == nil && s.asked[1].Prev.WriteID != tt.now.WriteID {
			t.Errorf("%s: %+v was replaced, want %+v", name, s.asked[1].Prev, tt.now)
		}
	}
}

func TestKnownItemNeedsNoRead(t *testing.T) {
	s := &script{item: there(5, "before"), swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s})
	for range 3 {
		if err := put(holder(t), g); err != nil {
			t.Fatal(err)
		}
	}
	if s.loaded != 1 || s.asked[2].Prev.Version != "v" || s.asked[2].Prev.WriteID != s.asked[1].Next.WriteID {
		t.Errorf("%d loads, the last swap replaces %+v; want 1 and the write before", s.loaded, s.asked[2].Prev)
	}
}

func TestItemWentBack(t *testing.T) {
	s := &script{item: there(5, "before"), swaps: []func(items.Swap) error{saved, changedTo(there(5, "before"))}}
	g := items.New(items.Config{Scope: "s", Store: s})
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	for name, err := range map[string]error{"put": put(holder(t), g), "update": update(holder(t), g), "newest": newestOf(t, g)} {
		var lost *guard.FenceLostError
		if !errors.As(err, &lost) || lost.Claimed != mine || lost.Found != 5 {
			t.Errorf("%s: got %v, want a fence lost at 5 that was at %v", name, err, mine)
		}
	}
}

func newestOf(t *testing.T, g *items.Documents) error {
	_, err := g.HighestToken(t.Context(), "k")
	return err
}

func TestRaiseIsRepeated(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n := 0
		s := &script{raised: func(now tokens.Token) (tokens.Token, error) {
			if n++; n < 4 {
				return 0, []error{errLost, errBusy, errLost}[n-1]
			}
			return now, nil
		}}
		g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
		if err := g.Claim(holder(t)); err != nil || n != 4 {
			t.Errorf("got %v after %d attempts, want success after 4", err, n)
		}
		if err := g.Claim(holder(t)); err != nil || n != 4 {
			t.Errorf("again: got %v after %d attempts, want no other", err, n)
		}
		s.raised = func(tokens.Token) (tokens.Token, error) { return 0, errLost }
		ctx := guard.With(t.Context(), guard.Fence{Scope: "s", Token: mine + 1})
		s.fence = mine
		if err := g.Claim(ctx); errors.Is(err, guard.ErrBusy) || !errors.Is(err, errLost) {
			t.Errorf("never an answer: got %v, want why, and not ErrBusy", err)
		}
		s.raised = func(tokens.Token) (tokens.Token, error) { return 0, errBusy }
		if err := g.Claim(ctx); !errors.Is(err, guard.ErrBusy) {
			t.Errorf("always throttled: got %v, want ErrBusy", err)
		}
	})
}

func TestRescopeUnderMovedFence(t *testing.T) {
	s := &script{item: items.Item{Meta: items.Meta{Scope: "old", Token: 50, WriteID: "w"}, Exists: true}, fence: 9, swaps: []func(items.Swap) error{fenceAway}}
	g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
	if err := g.Rescope(holder(t), "old", "k"); !errors.Is(err, guard.ErrStale) {
		t.Errorf("got %v, want ErrStale", err)
	}
}

// A move whose answer was lost may have taken effect before the fence moved.
func TestRescopeInDoubt(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for name, swaps := range map[string][]func(items.Swap) error{
			"sent again": {unanswered, fenceAway}, "repeated by the client": {repeated(fenceAway)},
		} {
			s := &script{item: items.Item{Meta: items.Meta{Scope: "old", Token: 50, WriteID: "w"}, Exists: true}, fence: 9, swaps: swaps}
			g := items.New(items.Config{Scope: "s", Store: s, Fence: s})
			err := g.Rescope(holder(t), "old", "k")
			if !errors.Is(err, guard.ErrStale) || !errors.Is(err, guard.ErrUnknown) {
				t.Errorf("%s: got %v, want ErrStale and ErrUnknown", name, err)
			}
		}
	})
}

// What this guard itself has moved to a lower token has not gone back.
func TestRescopeLowersWhatWasSeen(t *testing.T) {
	s := &script{item: items.Item{Meta: items.Meta{Token: 50}, Exists: true}, swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: s})
	if err := put(holder(t), g); !errors.Is(err, guard.ErrStale) {
		t.Fatalf("got %v, want ErrStale", err)
	}
	if err := g.Rescope(holder(t), "", "k"); err != nil {
		t.Fatal(err)
	}
	s.item = s.asked[0].Next
	if err := update(holder(t), g); err != nil {
		t.Errorf("after the move: got %v, want success", err)
	}
}

// Data that are empty are told from nothing, also by a store that keeps both as nil.
func TestEmptyDataAreNotNothing(t *testing.T) {
	for name, i := range map[string]items.Item{"empty": {Exists: true}, "nothing": {}, "deleted": {Exists: true, Deleted: true}} {
		i.Meta = items.Meta{Scope: "s", Token: mine, WriteID: "w"}
		if !i.Exists {
			i.Meta = items.Meta{}
		}
		s := &script{item: i, swaps: []func(items.Swap) error{saved}}
		g := items.New(items.Config{Scope: "s", Store: s})
		there := name == "empty"
		err := g.Update(holder(t), "k", func(old []byte) ([]byte, error) {
			if (old != nil) != there {
				t.Errorf("%s: Update was given %#v", name, old)
			}
			return old, nil
		})
		if err != nil {
			t.Errorf("%s: Update: %v", name, err)
		}
		if got, err := g.Get(holder(t), "k"); (got != nil) != there || (err == nil) != there {
			t.Errorf("%s: Get: got %#v, %v", name, got, err)
		}
	}
}

func TestConfigIsValidated(t *testing.T) {
	fault := errors.New("a bad option")
	s := &script{swaps: []func(items.Swap) error{saved}}
	for name, c := range map[string]items.Config{
		"no scope": {}, "long scope": {Scope: strings.Repeat("s", 513)}, "scope of bytes": {Scope: "\xff"}, "fault": {Scope: "s", Err: fault},
	} {
		c.Store = s
		g := items.New(c)
		_, err := g.Get(t.Context(), "k")
		for _, err := range []error{put(t.Context(), g), err, g.Claim(t.Context(), "k"), newestOf(t, g), g.Rescope(t.Context(), "old", "k")} {
			if c.Err == nil && !errors.Is(err, guard.ErrInvalid) || c.Err != nil && err != fault {
				t.Errorf("%s: got %v, want ErrInvalid, or the fault", name, err)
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
	if len(s.asked) > 0 {
		t.Error("something was sent")
	}
}

// An answer that comes late does not make the guard forget a greater token.
func TestAnswersOutOfOrder(t *testing.T) {
	s := &script{item: there(5, "before")}
	g := items.New(items.Config{Scope: "s", Store: s})
	newer := guard.With(t.Context(), guard.Fence{Scope: "s", Token: mine + 1})
	s.swaps = []func(items.Swap) error{
		func(items.Swap) error { return put(newer, g) }, // is saved after this one, and answered before
		saved,
		changedTo(there(mine, "back")),
	}
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	lost, ok := errors.AsType[*guard.FenceLostError](put(newer, g))
	if !ok || lost.Claimed != mine+1 || lost.Found != mine {
		t.Errorf("got %+v, want a fence lost at %v that was at %v", lost, mine, mine+1)
	}
}

// Guards over two stores of the same items know what either has seen.
func TestOver(t *testing.T) {
	first := &script{swaps: []func(items.Swap) error{saved}}
	second := &script{item: there(5, "before"), swaps: []func(items.Swap) error{saved}}
	g := items.New(items.Config{Scope: "s", Store: first, WriteOnce: true})
	over := g.WithStore(second)
	if err := put(holder(t), g); err != nil {
		t.Fatal(err)
	}
	if err := newestOf(t, over); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("got %v, want ErrFenceLost", err)
	}
	if err := put(holder(t), over); !errors.Is(err, guard.ErrAlreadyWritten) || len(second.asked) > 0 {
		t.Errorf("got %v, want ErrAlreadyWritten as the configuration says", err)
	}
	newer := guard.With(t.Context(), guard.Fence{Scope: "s", Token: mine + 1})
	second.item = there(mine, "mine")
	if err := put(newer, over); err != nil || len(second.asked) != 1 || len(first.asked) != 1 {
		t.Errorf("got %v, %d and %d swaps, want one of each store", err, len(first.asked), len(second.asked))
	}
	if err := put(holder(t), g); !errors.Is(err, guard.ErrFenceLost) {
		t.Errorf("got %v of the first, whose store has nothing, want ErrFenceLost", err)
	}
}

// That another call was not sent, and has ended ctx with its error, says nothing of this one.
func TestContextEndsByWhatWasNotSent(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancelCause(holder(t))
		s := &script{item: there(5, "before"), swaps: []func(items.Swap) error{func(items.Swap) error {
			cancel(errDial)
			return fmt.Errorf("send: %w", context.Cause(ctx))
		}}}
		checkError(t, put(ctx, items.New(items.Config{Scope: "s", Store: s})), []error{guard.ErrUnknown}, nil)
	})
}
