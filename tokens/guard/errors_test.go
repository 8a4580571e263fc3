package guard

import (
	"errors"
	"fmt"
	"testing"

	"github.com/coordd/coordd/tokens"
)

var sentinels = []error{
	ErrStale, ErrUnknown, ErrBusy, ErrNotFound, ErrAlreadyWritten, ErrCorruptToken, ErrFenceLost, ErrScope, ErrNoToken,
	ErrInvalid, ErrNotSent,
}

func TestErrorMessagesAndSentinels(t *testing.T) {
	epoch2 := tokens.New(2, 1)
	for _, tt := range []struct {
		err  error
		is   []error
		text string
	}{
		{
			&StaleError{Scope: "s", Offered: 5, Seen: 7},
			[]error{ErrStale},
			`stale fencing token 5 for lease "s": the store has seen 7`,
		},
		{
			&StaleError{Scope: "s", Key: "k", Offered: 5},
			[]error{ErrStale},
			`stale fencing token 5 for lease "s", key "k": the store has seen a higher token`,
		},
		{
			&StaleError{Scope: "s", Offered: 5, Seen: 7, Unknown: true},
			[]error{ErrStale, ErrUnknown},
			`stale fencing token 5 for lease "s": the store has seen 7; an earlier attempt may have been applied`,
		},
		{
			&StaleError{Scope: "s", Offered: 5, Seen: epoch2},
			[]error{ErrStale},
			`stale fencing token 5 for lease "s": the store has seen 8589934593 from a later epoch (authority moved, or the cluster was re-created with too low a --first-epoch)`,
		},
		{
			&CorruptTokenError{Key: "k", Field: "t", Value: "17.5"},
			[]error{ErrCorruptToken},
			`invalid stored token: field t of "k" is 17.5, want an integer from 1 to 9007199254740991; repair it manually`,
		},
		{
			&CorruptTokenError{Key: "k", Field: "t"},
			[]error{ErrCorruptToken},
			`invalid stored token: "k" has no field t, which RejectUnfenced requires`,
		},
		{
			&FenceLostError{Scope: "s", Claimed: 7},
			[]error{ErrFenceLost},
			`fence lost for lease "s": found no token, expected at least 7; stop all former holders, then restore the fence`,
		},
		{
			&FenceLostError{Scope: "s", Key: "k", Claimed: 7, Found: 6},
			[]error{ErrFenceLost},
			`fence lost for lease "s", key "k": found token 6, expected at least 7; stop all former holders, then restore the fence`,
		},
		{
			&ScopeError{Key: "k", Scope: "s", Stored: "other"},
			[]error{ErrScope},
			`scope mismatch: "k" belongs to lease "other", not "s"; to move it, stop its holder and call Rescope`,
		},
		{
			&NoTokenError{Scope: "s"},
			[]error{ErrNoToken},
			`no fencing token for lease "s": use the lease's Context or guard.With`,
		},
		{
			&NoTokenError{Scope: "s", Others: []string{"a", "b"}},
			[]error{ErrNoToken},
			`no fencing token for lease "s": the context has tokens only for ["a" "b"]`,
		},
		{
			&NoTokenError{Scope: "s", Invalid: 1 << 53},
			[]error{ErrNoToken},
			`no fencing token for lease "s": 9007199254740992 is outside the range 1 to 9007199254740991`,
		},
		{
			&NoTokenError{Cause: "cause"},
			[]error{ErrNoToken},
			`no fencing token: cause`,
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
		wrapped := fmt.Errorf("wrapped: %w", tt.err)
		for _, s := range sentinels {
			want := false
			for _, is := range tt.is {
				want = want || is == s
			}
			if got := errors.Is(wrapped, s); got != want {
				t.Errorf("errors.Is(%v, %q) = %v, want %v", tt.err, s, got, want)
			}
		}
	}
}
