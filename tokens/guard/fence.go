package guard

import (
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/coordd/coordd/tokens"
)

// Fence is what a holder shows to a guard: the lease's name, which is the scope of what
// it protects, and the token of its grant.
type Fence struct {
	Scope string
	Token tokens.Token
}

type fencesKey struct{}

// With returns a context that carries f. It may carry fences of several scopes; of one
// scope the one that was added last counts.
func With(ctx context.Context, f Fence) context.Context {
	before, _ := ctx.Value(fencesKey{}).([]Fence)
	all := slices.DeleteFunc(slices.Clone(before), func(b Fence) bool { return b.Scope == f.Scope })
	return context.WithValue(ctx, fencesKey{}, append(all, f))
}

// From returns the fence of a scope that ctx carries. Without one, or with a token that
// is none, it returns a *NoTokenError: a fence of another scope is never used instead.
func From(ctx context.Context, scope string) (Fence, error) {
	all, _ := ctx.Value(fencesKey{}).([]Fence)
	others := make([]string, 0, len(all))
	for _, f := range all {
		if f.Scope != scope {
			others = append(others, f.Scope)
			continue
		}
		if f.Token == 0 {
			return Fence{}, &NoTokenError{Scope: scope, Cause: fmt.Sprintf("the context has 0 for %q, which is none: was the lease granted?", scope)}
		}
		if f.Token > tokens.Max {
			return Fence{}, &NoTokenError{Scope: scope, Invalid: f.Token}
		}
		return f, nil
	}
	slices.Sort(others)
	return Fence{}, &NoTokenError{Scope: scope, Others: others}
}

// The variables in which `coordd run` hands the fence to its command.
const (
	envScope = "COORDD_LEASE"
	envToken = "COORDD_FENCING_TOKEN"
)

// FromEnv returns the fence of the command that `coordd run` has started this process
// for. Without it, or with one that is malformed, it returns a *NoTokenError.
func FromEnv() (Fence, error) {
	scope, text := os.Getenv(envScope), os.Getenv(envToken)
	if scope == "" || text == "" {
		return Fence{}, &NoTokenError{Scope: scope, Cause: "the environment has no " + envScope + " or no " + envToken + ": start this with coordd run"}
	}
	token, err := tokens.Parse(text)
	if err != nil {
		return Fence{}, &NoTokenError{Scope: scope, Cause: envToken + ": " + err.Error()}
	}
	return Fence{Scope: scope, Token: token}, nil
}
