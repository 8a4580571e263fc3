// Package realstore configures the tests that `make verify-cloud` runs on a user's data stores.
//
// Each store has two tests. One creates a table or the like and runs the conformance suite in it.
// The other removes it, and runs in a new process so that it also follows a crash or an interrupt.
package realstore

import (
	"context"
	"net/url"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
)

const nameVariable = "COORDD_VERIFY_NAME"

// Timeout limits the setup or the cleanup of a store.
const Timeout = 5 * time.Minute

// Name returns the name of the only thing that the test may create or remove. It skips the test
// outside `make verify-cloud`.
func Name(t testing.TB) string {
	t.Helper()
	name := os.Getenv(nameVariable)
	if name == "" {
		t.Skip("run make verify-cloud")
	}
	if want := regexp.MustCompile(`^coorddverify[a-z0-9]+$`); !want.MatchString(name) {
		t.Fatalf("invalid %s: want %s", nameVariable, want)
	}
	return name + "guard" // the arbiter's tests may use the same account
}

// URL returns the URL in an environment variable, and skips the test if there is none. The URL must
// have the shape of form, such as "s3://BUCKET?region=": the same scheme, a host if form has one,
// and as many path segments. If form lists parameters, no others are allowed.
func URL(t testing.TB, variable, form string) *url.URL {
	t.Helper()
	Name(t)
	if os.Getenv(variable) == "" {
		t.Skip(variable + " is not set")
	}

	want, _ := url.Parse(form)
	u, err := url.Parse(os.Getenv(variable))
	if err == nil {
		u.Scheme, u.Path = strings.Replace(u.Scheme, "postgresql", "postgres", 1), strings.TrimSuffix(u.Path, "/")
	}
	if err != nil || u.Scheme != want.Scheme || (u.Host == "") != (want.Host == "") ||
		strings.Count(u.Path, "/") != strings.Count(want.Path, "/") {
		t.Fatalf("invalid %s: want %s", variable, form) // err may quote a password
	}

	for name := range u.Query() {
		if want.RawQuery != "" && !want.Query().Has(name) {
			t.Fatalf("unknown parameter %q in %s: want %s", name, variable, form)
		}
	}
	return u
}

// Key returns the content of the file that u's parameter key_file names, or "" if there is none.
func Key(t testing.TB, u *url.URL) string {
	t.Helper()
	if !u.Query().Has("key_file") {
		return ""
	}
	key, err := os.ReadFile(u.Query().Get("key_file"))
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(string(key))
}

// Context returns a context that ends after Timeout.
func Context(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), Timeout)
	t.Cleanup(cancel)
	return ctx
}

// IgnoreConnections returns options under which `make verify-cloud` ignores leaked HTTP connections.
// The SDKs' credential providers offer no way to close theirs.
func IgnoreConnections() []goleak.Option {
	if os.Getenv(nameVariable) == "" {
		return nil
	}
	return []goleak.Option{
		goleak.IgnoreAnyFunction("internal/poll.runtime_pollWait"),
		goleak.IgnoreAnyFunction("net/http.(*Transport).dialConnFor"),
		goleak.IgnoreAnyFunction("net/http.(*persistConn).readLoop"),
		goleak.IgnoreAnyFunction("net/http.(*persistConn).writeLoop"),
	}
}
