package guardtest

import (
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Store is a store under test. It need not be empty, because cases use random scopes and keys.
type Store struct {
	Name string
	// SharedFence is set if one fence covers the whole scope, instead of a token per document.
	SharedFence bool
	// Open returns a guard with its own connection and cache, as if in a separate process. It must
	// release its resources when t ends.
	Open func(t testing.TB, o Options) guard.Documents
	// Raw accesses the same store without a guard.
	Raw Raw
	// Mutants lists the values of Options.Mutant that Open supports.
	Mutants []Mutant
	// MinInFlight is the number of concurrent writes that the store must allow (default 16). Lower
	// it only for stores that serialize writers.
	MinInFlight int
	// UpdateConcurrency is how many of a case's 64 updates run at once (default all). Conflicts
	// grow with it, so lower it for a slow store.
	UpdateConcurrency int
	// Skips maps the names of cases that do not apply to the reason.
	Skips map[string]string
}

// Options configures a guard returned by Store.Open.
type Options struct {
	Scope                     string
	Field                     string // token field; empty for the default
	WriteOnce, RejectUnfenced bool
	// Injector, if not nil, must receive every write request.
	Injector *Injector
	// Retries enables the client library's automatic retries.
	Retries bool
	// Down makes the guard connect to an address with no listener.
	Down bool
	// Mutant is the bug to introduce into the guard's requests.
	Mutant Mutant
}

// Mutant is a deliberate bug that the suite must detect.
type Mutant string

// Each mutant is applied by rewriting the requests of the real guard.
const (
	NoMutant Mutant = ""
	// NoCondition removes the condition from writes.
	NoCondition Mutant = "no condition"
	// ReadThenWrite replaces the condition with a separate read of the token, a common mistake.
	ReadThenWrite Mutant = "read, then write"
	// UnlockedFence reads the fence without locking it.
	UnlockedFence Mutant = "fence without lock"
	// NoClaim acknowledges claims without applying them. The first write must raise the fence
	// instead, so that the guard still works for a single holder.
	NoClaim Mutant = "no claim"
	// NoWriteID removes the write ID from conditions, so that only tokens are compared.
	NoWriteID Mutant = "no write ID"
)

// Raw accesses a store without a guard, as an operator or a legacy program would.
type Raw interface {
	// Seed stores a document without a scope or write ID. The token is an int64, a float64, a
	// string, or nil to omit the field. Seed skips t if the store cannot hold that value.
	Seed(t testing.TB, key string, data []byte, token any)
	// Inspect returns the stored token (0 if missing or invalid) and data (nil if missing or
	// deleted). It may be called from any goroutine.
	Inspect(t testing.TB, scope, key string) (token tokens.Token, data []byte)
	// SetFence overwrites the scope's fence, or the token of key in per-document mode. A token of 0
	// deletes it.
	SetFence(t testing.TB, scope, key string, token tokens.Token)
}

// History is an optional extension of Raw. It returns the tokens of all writes and claims of a key
// in the store's order. Stores that keep no history can use a VersionChain.
type History interface {
	History(t testing.TB, scope, key string) []tokens.Token
}
