package fallback

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Config says how to reach the shards, the registers in the arbiter that hold the leases in
// fallback mode. A Replicator uses it, and so do the functions that work on all shards at once, such
// as InstallAll. Store, Key, Shards and Clock are required.
type Config struct {
	Store   arbiter.Store             // the arbiter
	Key     func(shard uint32) string // returns the key of a shard's register
	Shards  leases.Shards             // the number and size of the shards
	Clock   clock.Clock
	By      string        // this node's name, stored with each write for information
	Timeout time.Duration // per store request; 0 means 3s
	Rules   rules.Set     // lets a test disable a safety rule
	Log     *slog.Logger  // nil disables logging
	Peers   Peers         // nil disables the forwarding of renewals and reclaims
	Standby bool          // slows InstallAll because another node is probably running it too

	// TurnsKey returns the key of the register in which the nodes agree whose waiting clients get a
	// shard's names next. Only the lessor, which owns the Replicator, uses it.
	TurnsKey func(shard uint32) string

	// NameQuota returns the quota that an op on a name counts against, and CallerQuota the one for a
	// client's read. Quotas share a congested arbiter equally. A nil function or result means that
	// there is no quota.
	NameQuota   func(name string) *quotas.Quota
	CallerQuota func(context.Context) *quotas.Quota

	// Changed, if not nil, receives events for cached leases, in order within each shard. It is
	// called from a Replicator goroutine with no locks held and must not block.
	Changed func([]Event)

	// Congested, if not nil, is called after each request while renewals compete for the arbiter, so
	// that its other users can give way. It must not block.
	Congested func()
}

// defaultTimeout allows for a busy arbiter in another region.
const defaultTimeout = 3 * time.Second

// withDefaults returns a copy of c in which Timeout, Log and the quota functions are set.
func (c Config) withDefaults() Config {
	c.Timeout = cmp.Or(c.Timeout, defaultTimeout)
	c.Log = cmp.Or(c.Log, slog.New(slog.DiscardHandler))

	if c.NameQuota == nil {
		c.NameQuota = func(string) *quotas.Quota { return nil }
	}
	if c.CallerQuota == nil {
		c.CallerQuota = func(context.Context) *quotas.Quota { return nil }
	}
	return c
}

// withTimeout returns the context for one store request.
func (c *Config) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, c.Timeout, fmt.Errorf("the arbiter did not respond within %v", c.Timeout))
}

// load reads a shard's register, within the timeout.
func (c *Config) load(ctx context.Context, shard uint32) (arbiter.Register, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()

	return c.Store.Load(ctx, c.Key(shard))
}

// swap writes a shard's register by compare-and-swap, within the timeout.
func (c *Config) swap(ctx context.Context, shard uint32, s Swap) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()

	s.Write.By = c.By
	return c.Store.CompareAndSwap(ctx, c.Key(shard), s.From, s.Write)
}
