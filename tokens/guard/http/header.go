package httpguard

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Request header names.
const (
	HeaderToken = "Fencing-Token"
	HeaderScope = "Fencing-Scope"
)

// SetHeader sets the fencing headers. Use it instead of Transport if the context has no fence, or
// if one origin serves several scopes.
func SetHeader(h http.Header, f guard.Fence) {
	h.Set(HeaderToken, f.Token.String())
	h.Set(HeaderScope, escape(f.Scope))
}

// parseToken parses the values of Fencing-Token. net/http has already trimmed their whitespace.
func parseToken(lines []string) (tokens.Token, error) {
	switch len(lines) {
	case 0:
		return 0, newProblem(TypeMissing, "send the lease's fencing token in "+HeaderToken)
	case 1:
	default:
		return 0, newProblem(TypeMalformed, fmt.Sprintf("got %d %s headers, want one", len(lines), HeaderToken))
	}
	t, err := tokens.Parse(lines[0])
	if err != nil {
		return 0, newProblem(TypeMalformed, HeaderToken+": "+err.Error())
	}
	return t, nil
}

// checkScope verifies that Fencing-Scope, if present, matches the server's scope.
func checkScope(lines []string, scope string) error {
	if len(lines) == 0 {
		return nil
	}
	if len(lines) > 1 {
		return newProblem(TypeMalformed, fmt.Sprintf("got %d %s headers, want one", len(lines), HeaderScope))
	}

	sent, err := unescape(lines[0])
	switch {
	case err != nil:
		return newProblem(TypeMalformed, HeaderScope+": "+err.Error())
	case sent != scope:
		return newProblem(TypeScope, fmt.Sprintf("the token is for lease %.40q, but the resource belongs to lease %q",
			sent, scope))
	}
	return nil
}

// escape percent-encodes a lease name for use in a header.
func escape(name string) string {
	var b strings.Builder
	for i := range len(name) {
		if c := name[i]; c <= ' ' || c > '~' || c == '%' {
			fmt.Fprintf(&b, "%%%02X", c)
		} else {
			b.WriteByte(c)
		}
	}
	return b.String()
}

func unescape(value string) (string, error) {
	name, err := url.PathUnescape(value)
	if err != nil || name == "" {
		return "", errors.New("want a percent-encoded lease name")
	}
	return name, nil
}
