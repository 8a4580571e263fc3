// Package clientopt holds the settings behind client.Option. Tests in this module use it to reach
// settings that are not part of the public API.
package clientopt

import (
	"context"
	"log/slog"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// Options configures a client.
type Options struct {
	TLS      *transport.TLS
	Network  transport.Network
	Clock    clock.Clock
	Logger   *slog.Logger
	FlushLog func(context.Context) // waits for the queue of Logger
	Owner    leases.Owner

	// Only tests override the fields below.
	Session leases.ID
	Rules   rules.Set
	Hooks   Hooks // nil in production
}

// Hooks lets a test make the client violate the protocol. It must be safe for concurrent use.
type Hooks interface {
	// AttemptID replaces the random ID of a new attempt.
	AttemptID(name string, session leases.ID) leases.ID
	// Releasing and Released are called when a release starts and finishes.
	Releasing(name string, attempt leases.ID)
	Released(name string)
	// AcceptLateGrants reports whether to accept a grant after withdrawing its attempt.
	AcceptLateGrants() bool
	// Revive reports whether a renewal should restore a lease context that ended with cause.
	Revive(cause error) bool
}
