package guard

import (
	"context"
	"fmt"
	"os"
	"slices"

	"github.com/coordd/coordd/tokens"
)

// Fence is the lease name (scope) and token that a holder presents to a guard.
type Fence struct {
	Scope string
	Token tokens.Token
}

type fencesKey struct{}

// With returns a context that carries f. A context holds one fence per scope; the last one wins.
func With(ctx context.Context, f Fence) context.Context {
	before, _ := ctx.Value(fencesKey{}).([]Fence)
	all := slices.DeleteFunc(slices.Clone(before), func(b Fence) bool { return b.Scope == f.Scope })
	return context.WithValue(ctx, fencesKey{}, append(all, f))
}

// From returns the fence for scope in ctx, or a *NoTokenError if it is missing or invalid.
func From(ctx context.Context, scope string) (Fence, error) {
	all, _ := ctx.Value(fencesKey{}).([]Fence)
	others := make([]string, 0, len(all))
	for _, f := range all {
		if f.Scope != scope {
			others = append(others, f.Scope)
			continue
		}
		if f.Token == 0 {
			cause := fmt.Sprintf("the token for lease %q is 0; check that the lease was granted", scope)
			return Fence{}, &NoTokenError{Scope: scope, Cause: cause}
		}
		if f.Token > tokens.Max {
			return Fence{}, &NoTokenError{Scope: scope, Invalid: f.Token}
		}
		return f, nil
	}

	slices.Sort(others)
	return Fence{}, &NoTokenError{Scope: scope, Others: others}
}

// `coordd run` passes the fence to its command in these variables.
const (
	envScope = "COORDD_LEASE"
	envToken = "COORDD_FENCING_TOKEN"
)

// FromEnv returns the fence that `coordd run` passed in COORDD_LEASE and COORDD_FENCING_TOKEN. It
// returns a *NoTokenError if they are missing or malformed.
func FromEnv() (Fence, error) {
	scope := os.Getenv(envScope)
	text := os.Getenv(envToken)
	if scope == "" || text == "" {
		return Fence{}, &NoTokenError{
			Scope: scope, Cause: envScope + " or " + envToken + " is not set; start this program with coordd run",
		}
	}
	token, err := tokens.Parse(text)
	if err != nil {
		return Fence{}, &NoTokenError{Scope: scope, Cause: envToken + ": " + err.Error()}
	}
	return Fence{Scope: scope, Token: token}, nil
}
