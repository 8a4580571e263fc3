package guard

import (
	"errors"
	"fmt"
	"testing"

	"github.com/coordd/coordd/tokens"
)

var sentinels = []error{
	ErrStale, ErrUnknown, ErrBusy, ErrNotFound, ErrAlreadyWritten, ErrCorruptToken, ErrFenceLost, ErrScope, ErrNoToken, ErrInvalid, ErrNotSent,
}

func TestErrors(t *testing.T) {
	epoch2 := tokens.New(2, 1)
	for _, tt := range []struct {
		err  error
		is   []error
		text string
	}{
		{
			&StaleError{Scope: "s", Offered: 5, Seen: 7},
			[]error{ErrStale},
			`stale fencing token 5 of "s": the store has seen 7`,
		},
		{
			&StaleError{Scope: "s", Key: "k", Offered: 5},
			[]error{ErrStale},
			`stale fencing token 5 of "s" for "k": the store has seen a greater one`,
		},
		{
			&StaleError{Scope: "s", Offered: 5, Seen: 7, Unknown: true},
			[]error{ErrStale, ErrUnknown},
			`stale fencing token 5 of "s": the store has seen 7; an earlier attempt may have been saved before that`,
		},
		{
			&StaleError{Scope: "s", Offered: 5, Seen: epoch2},
			[]error{ErrStale},
			`stale fencing token 5 of "s": the store has seen 8589934593, of a later epoch: authority has changed since, or this cluster was founded anew with too small a --first-epoch`,
		},
		{
			&CorruptTokenError{Key: "k", Field: "t", Value: "17.5"},
			[]error{ErrCorruptToken},
			`the stored token is none: field t of "k" is 17.5: want an integer from 1 to 9007199254740991; repair it by hand`,
		},
		{
			&CorruptTokenError{Key: "k", Field: "t"},
			[]error{ErrCorruptToken},
			`the stored token is none: "k" has no field t, and this guard refuses what was written without a token`,
		},
		{
			&FenceLostError{Scope: "s", Claimed: 7},
			[]error{ErrFenceLost},
			`the fence is lost of "s": it is gone, and was at 7; it was deleted or set back: see that no former holder runs, then raise it by hand`,
		},
		{
			&FenceLostError{Scope: "s", Key: "k", Claimed: 7, Found: 6},
			[]error{ErrFenceLost},
			`the fence is lost of "s" for "k": it is at 6, and was at 7; it was deleted or set back: see that no former holder runs, then raise it by hand`,
		},
		{
			&ScopeError{Key: "k", Scope: "s", Stored: "other"},
			[]error{ErrScope},
			`fenced under another lease: "k" is under "other", this guard is of "s"; stop the other's holder and use Rescope to move it`,
		},
		{
			&NoTokenError{Scope: "s"},
			[]error{ErrNoToken},
			`no fencing token of "s": the context has none; use the lease's Context, or guard.With`,
		},
		{
			&NoTokenError{Scope: "s", Others: []string{"a", "b"}},
			[]error{ErrNoToken},
			`no fencing token of "s": the context has those of ["a" "b"] only`,
		},
		{
			&NoTokenError{Scope: "s", Invalid: 1 << 53},
			[]error{ErrNoToken},
			`no fencing token of "s": 9007199254740992 is out of bounds: 1 to 9007199254740991`,
		},
		{
			&NoTokenError{Cause: "why"},
			[]error{ErrNoToken},
			`no fencing token: why`,
		},
		{
			&InvalidError{Field: "key", Value: "x", Want: "more"},
			[]error{ErrInvalid},
			`invalid key "x": want more`,
		},
	} {
		if got := tt.err.Error(); got != tt.text {
			t.Errorf("got  %s\nwant %s", got, tt.text)
		}
		wrapped := fmt.Errorf("while: %w", tt.err)
		for _, s := range sentinels {
			want := false
			for _, is := range tt.is {
				want = want || is == s
			}
			if got := errors.Is(wrapped, s); got != want {
				t.Errorf("%v: is %q: got %v, want %v", tt.err, s, got, want)
			}
		}
	}
}
