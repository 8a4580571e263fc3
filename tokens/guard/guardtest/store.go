package guardtest

import (
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// Store is a store under test, empty or not: every case uses scopes and keys of its own.
type Store struct {
	Name string
	// SharedFence says that one fence stands for all documents of a scope; else each has a
	// token of its own.
	SharedFence bool
	// Open returns a guard with a connection and a memory of its own, as another process
	// would have them. It is closed when t ends.
	Open func(t testing.TB, o Options) guard.Documents
	// Raw is the same store without a guard.
	Raw Raw
	// Mutants are the faults that Open can plant (Options.Mutant).
	Mutants []Mutant
	// MinInFlight is how many requests the store takes at the same time at least; 0: 16.
	// It is less only where the store itself lets one write after the other.
	MinInFlight int
	// Skips are the cases that do not apply, by name, with the reason.
	Skips map[string]string
}

// Options are what Open is asked for.
type Options struct {
	Scope                     string
	Field                     string // of the token; empty: the default
	WriteOnce, RejectUnfenced bool
	// Injector stands between the guard and the store; nil: nothing does.
	Injector *Injector
	// Retries says that the client library repeats what got no answer, as it does by
	// default; else it does not.
	Retries bool
	// Down has the guard connect to an address at which nobody listens.
	Down bool
	// Mutant is a fault that is planted in the requests, after the guard has made them.
	Mutant Mutant
}

// Mutant is a fault of a guard's. A suite that does not find it is worth nothing.
type Mutant string

// The mutants. Each is planted in the requests that the guard really sends.
const (
	NoMutant Mutant = ""
	// NoCondition removes the condition of writes.
	NoCondition Mutant = "no condition"
	// ReadThenWrite removes it too, but has a read of the token before each write refuse a
	// lower one: the recipe that most people use.
	ReadThenWrite Mutant = "read, then write"
	// UnlockedFence reads the fence without its lock.
	UnlockedFence Mutant = "fence without lock"
	// NoClaim answers claims without doing anything. What a claim would have left is left by
	// the first write: a guard that cannot write shows nothing.
	NoClaim Mutant = "no claim"
	// NoWriteID leaves the write id out of conditions, so that only tokens are compared.
	NoWriteID Mutant = "no write id"
)

// Raw reads and writes a store past any guard, as people and old programs do.
type Raw interface {
	// Seed makes key a document of data, with token in the token's field: nil (no such
	// field), an int64, a float64 or a string. There is neither a scope nor a write id.
	// A store that cannot hold such a value skips t.
	Seed(t testing.TB, key string, data []byte, token any)
	// Inspect returns what a key has; token is 0 where there is none or what is none, data is nil
	// where there is nothing or a tombstone. It may be called by any goroutine.
	Inspect(t testing.TB, scope, key string) (token tokens.Token, data []byte)
	// SetFence sets the fence of a scope, of key where each document has its own token, to a
	// token; 0 deletes it.
	SetFence(t testing.TB, scope, key string, token tokens.Token)
}

// History is a Raw that can tell the tokens of all writes of a key that the store has
// taken, claims among them, in the store's order. Where the store tells none a Chain may.
type History interface {
	History(t testing.TB, scope, key string) []tokens.Token
}
