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

// Config configures access to the shards.
type Config struct {
	Store   arbiter.Store
	Key     func(shard uint32) string
	Shards  leases.Shards
	Clock   clock.Clock
	By      string        // writer's name; informational
	Timeout time.Duration // per store request; 0 means 3s
	Rules   rules.Set
	Log     *slog.Logger // nil disables logging
	Peers   Peers        // nil disables the forwarding of renewals and reclaims
	Standby bool         // slows InstallAll because another node is probably running it too
	// TurnsKey returns the key of the register in which lessors order their waiters for a shard.
	TurnsKey func(shard uint32) string
	// NameQuota and CallerQuota, if not nil, return the quota that an op or a read counts against, or nil.
	// Quotas share a congested arbiter equally.
	NameQuota   func(name string) *quotas.Quota
	CallerQuota func(context.Context) *quotas.Quota
	// Changed, if not nil, receives events for cached leases, in order within each shard. It is
	// called from a Replicator goroutine with no locks held and must not block.
	Changed func([]Event)
	// Congested, if not nil, is called after each request while renewals compete for the arbiter, so that its other
	// users can give way. It must not block.
	Congested func()
}

// defaultTimeout allows for a busy arbiter in another region.
const defaultTimeout = 3 * time.Second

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

func (c *Config) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, c.Timeout, fmt.Errorf("the arbiter did not respond within %v", c.Timeout))
}

func (c *Config) load(ctx context.Context, shard uint32) (arbiter.Register, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	return c.Store.Load(ctx, c.Key(shard))
}

func (c *Config) swap(ctx context.Context, shard uint32, s Swap) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	s.Write.By = c.By
	return c.Store.CompareAndSwap(ctx, c.Key(shard), s.From, s.Write)
}
