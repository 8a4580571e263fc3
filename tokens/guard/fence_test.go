package guard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/coordd/coordd/tokens"
)

func TestFromSelectsFenceByScope(t *testing.T) {
	ctx := t.Context()
	with := func(fences ...Fence) context.Context {
		c := ctx
		for _, f := range fences {
			c = With(c, f)
		}
		return c
	}
	for _, tt := range []struct {
		name    string
		ctx     context.Context
		want    tokens.Token // 0: ErrNoToken
		others  []string
		invalid tokens.Token
	}{
		{name: "nothing", ctx: ctx},
		{name: "matching scope", ctx: with(Fence{"s", 7}), want: 7},
		{name: "maximum token", ctx: with(Fence{"s", tokens.Max}), want: tokens.Max},
		{name: "several scopes", ctx: with(Fence{"a", 9}, Fence{"s", 7}, Fence{"b", 8}), want: 7},
		{name: "last fence wins", ctx: with(Fence{"s", 9}, Fence{"a", 1}, Fence{"s", 7}), want: 7},
		{
			name: "other scopes only", ctx: with(Fence{"b", 7}, Fence{"a", 7}, Fence{"S", 7}),
			others: []string{"S", "a", "b"},
		},
		{name: "zero", ctx: with(Fence{"s", 0})},
		{name: "2^53", ctx: with(Fence{"s", tokens.Max + 1}), invalid: tokens.Max + 1},
		{name: "2^63", ctx: with(Fence{"s", 1 << 63}), invalid: 1 << 63},
	} {
		f, err := From(tt.ctx, "s")
		if tt.want != 0 {
			if err != nil || f != (Fence{"s", tt.want}) {
				t.Errorf("%s: got %+v, %v, want token %v", tt.name, f, err, tt.want)
			}
			continue
		}
		var noToken *NoTokenError
		if !errors.As(err, &noToken) || !errors.Is(err, ErrNoToken) || noToken.Scope != "s" ||
			!slices.Equal(noToken.Others, tt.others) || noToken.Invalid != tt.invalid {
			t.Errorf("%s: got %+v, %v, want others %q, invalid %d", tt.name, f, err, tt.others, tt.invalid)
		}
	}
}

func TestFromExplainsZeroToken(t *testing.T) {
	_, err := From(With(t.Context(), Fence{"s", 0}), "s")
	if got, want := fmt.Sprint(err),
		`no fencing token: the token for lease "s" is 0; check that the lease was granted`; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestWithDoesNotModifyParent(t *testing.T) {
	parent := With(With(t.Context(), Fence{"a", 1}), Fence{"b", 2})
	one, two := With(parent, Fence{"c", 3}), With(parent, Fence{"a", 4})
	for _, tt := range []struct {
		ctx   context.Context
		scope string
		want  tokens.Token
	}{{parent, "a", 1}, {one, "a", 1}, {one, "c", 3}, {two, "a", 4}, {two, "b", 2}} {
		if f, err := From(tt.ctx, tt.scope); err != nil || f.Token != tt.want {
			t.Errorf("scope %q: got %+v, %v, want %v", tt.scope, f, err, tt.want)
		}
	}
	if _, err := From(two, "c"); !errors.Is(err, ErrNoToken) {
		t.Errorf("got %v, want ErrNoToken", err)
	}
}

func TestFromEnvValidatesVariables(t *testing.T) {
	for _, tt := range []struct {
		scope, token string
		want         Fence // zero: ErrNoToken
	}{
		{"nightly", "7", Fence{"nightly", 7}},
		{"@eu/nightly", "9007199254740991", Fence{"@eu/nightly", tokens.Max}},
		{"", "7", Fence{}},
		{"nightly", "", Fence{}},
		{"nightly", "0", Fence{}},
		{"nightly", "07", Fence{}},
		{"nightly", "-7", Fence{}},
		{"nightly", "7.5", Fence{}},
		{"nightly", "9007199254740992", Fence{}},
	} {
		t.Setenv(envScope, tt.scope)
		t.Setenv(envToken, tt.token)
		f, err := FromEnv()
		if f != tt.want || errors.Is(err, ErrNoToken) != (tt.want == Fence{}) {
			t.Errorf("%q, %q: got %+v, %v, want %+v", tt.scope, tt.token, f, err, tt.want)
		}
	}
}
