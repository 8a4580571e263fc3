// Package statesync replicates checkpoints and topics between members without a quorum. It connects
// their state machines to peer streams, the disk, gossip and the clock.
package statesync

import (
	"context"
	"log/slog"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Config configures a Syncer. Only TLS, Gossip and the quota functions may be nil.
type Config struct {
	Name, Site      string
	Ephemeral       bool // members never return after they stop
	ElectionTimeout time.Duration
	TLS             *transport.TLS
	Network         transport.Network

	CheckpointLimits           checkpoints.Limits
	TopicLimits, JournalLimits topics.Limits
	MaxTopics                  int
	MaxTopicBytes              uint64

	// CheckpointQuota and TopicQuota return the quota that a write by the caller of ctx counts against,
	// or nil if the caller has none.
	CheckpointQuota func(ctx context.Context, lease string) *quotas.Quota
	TopicQuota      func(ctx context.Context, topic string) *quotas.Quota

	Membership Membership
	Tokens     TokenVerifier
	Journal    Journal
	// Gossip returns the gossip settings once the cluster ID is known.
	Gossip func(cluster leases.ID) gossip.Config
	Fail   func(error) // called after a fatal disk write; must not block
	Clock  clock.Clock
	Log    *slog.Logger
}

// Membership is the node's current view of the cluster.
type Membership interface {
	Identity() identity.Identity
	Members() []peers.Member    // sorted by name
	AddressOf(id string) string // empty if unknown
	Hint(identity.Member)       // records an address learned through gossip
	GossipSeeds() []string
	// Arbiter returns the store for watermarks, or nil if the cluster has no arbiter.
	Arbiter() arbiter.Store
	// Paused reports whether a recovery of the arbiter, which may have lost registers, still pauses restores.
	Paused(context.Context) (bool, error)
}

// TokenVerifier checks the fencing tokens of checkpoint writes.
type TokenVerifier interface {
	// Verify returns nil if token is the lease's newest grant, a *checkpoints.StaleError if it is
	// not, and leases.ErrUnavailable if that cannot be determined now. It returns leases.ErrInvalid
	// if the token is out of range or the proof is wrong.
	Verify(ctx context.Context, lease string, token tokens.Token, proof leases.Proof) error
	// VerifyCurrent is like Verify, but always asks the serving node and needs no proof.
	VerifyCurrent(ctx context.Context, lease string, token tokens.Token) error
	// Issued reports whether the local lease table has reached token. It must not call the Syncer.
	Issued(token tokens.Token) bool
	// NewestEpoch returns the highest epoch that the node has seen.
	NewestEpoch() uint32
	// ObserveEpoch records an epoch reported by a peer. It must not block.
	ObserveEpoch(epoch uint32)
}

// Journal records cluster events. Its methods may call Syncer.PublishJournal.
type Journal interface {
	// RecordRejected receives the result of a Put, and records it if the token was stale.
	RecordRejected(p checkpoints.Put, err error)
	// Flush is called on every tick.
	Flush()
}
