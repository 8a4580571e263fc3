package guardtest

import (
	"context"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// rawMemory is a minimal Raw for a memory.Store.
type rawMemory struct{ *memory.Store }

func (rawMemory) Seed(t testing.TB, _ string, _ []byte, _ any) { t.Skip("not needed by these tests") }

func (rawMemory) SetFence(t testing.TB, _, _ string, _ tokens.Token) {
	t.Skip("not needed by these tests")
}

func (p rawMemory) Inspect(t testing.TB, scope, key string) (tokens.Token, []byte) {
	g := memory.New(p.Store, scope)
	highest, err := g.HighestToken(t.Context())
	if highest == 0 || err != nil {
		return 0, nil
	}
	data, err := g.Get(guard.With(t.Context(), guard.Fence{Scope: scope, Token: highest}), key)
	if err != nil {
		return highest, nil
	}
	return highest, data
}

// brokenGuard fails every Put.
type brokenGuard struct{ guard.Documents }

func (u brokenGuard) Put(context.Context, string, []byte) error {
	return &guard.FenceLostError{Scope: u.Scope(), Claimed: base + 1}
}

func TestDetectMutantHasNoFalsePositives(t *testing.T) {
	const injected Mutant = "injected"
	store := memory.NewStore()
	good := func(_ testing.TB, o Options) guard.Documents { return memory.New(store, o.Scope) }
	for name, tt := range map[string]struct {
		open func(testing.TB, Options) guard.Documents
		want string
	}{
		"no mutant": {good, "not detected in 5 attempts"},
		"broken guard": {
			func(t testing.TB, o Options) guard.Documents {
				return brokenGuard{good(t, o)}
			}, "fails even for a single holder: Put ",
		},
	} {
		summary, err := detectMutant(t, Store{Name: name, SharedFence: true, Open: tt.open, Raw: rawMemory{store}},
			injected)
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s: got %q, %v, want an error containing %q", name, summary, err, tt.want)
		}
	}
}
