package guardtest

import (
	"context"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// past is a memory.Store past any guard.
type past struct{ *memory.Store }

func (past) Seed(t testing.TB, _ string, _ []byte, _ any) { t.Skip("not in these tests") }

func (past) SetFence(t testing.TB, _, _ string, _ tokens.Token) { t.Skip("not in these tests") }

func (p past) Inspect(t testing.TB, scope, key string) (tokens.Token, []byte) {
	g := memory.New(p.Store, scope)
	newest, err := g.HighestToken(t.Context())
	if newest == 0 || err != nil {
		return 0, nil
	}
	data, err := g.Get(guard.With(t.Context(), guard.Fence{Scope: scope, Token: newest}), key)
	if err != nil {
		return newest, nil
	}
	return newest, data
}

// unable is a guard that cannot write, since it finds no fence.
type unable struct{ guard.Documents }

func (u unable) Put(context.Context, string, []byte) error {
	return &guard.FenceLostError{Scope: u.Scope(), Claimed: base + 1}
}

// Neither a mutant that is none, nor a guard that fails at everything is taken for one that was
// found.
func TestHunt(t *testing.T) {
	const planted Mutant = "planted"
	store := memory.NewStore()
	good := func(_ testing.TB, o Options) guard.Documents { return memory.New(store, o.Scope) }
	for name, tt := range map[string]struct {
		open func(testing.TB, Options) guard.Documents
		want string
	}{
		"no mutant":                   {good, "was not found in 5 rounds"},
		"a guard that does not write": {func(t testing.TB, o Options) guard.Documents { return unable{good(t, o)} }, "does not serve a single holder any more: Put "},
	} {
		how, err := hunt(t, Store{Name: name, SharedFence: true, Open: tt.open, Raw: past{store}}, planted)
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %q, %v, want that it %s", name, how, err, tt.want)
		}
	}
}
