package statesync

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/protocol/quotas"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Syncer runs a node's checkpoint and topic replicas. It is safe for concurrent use.
type Syncer struct {
	ctx   context.Context
	cfg   Config
	actor vclock.Actor
	links *linkSet // its mutex guards checkpoints, flusher, topics, members, self and syncState

	checkpoints  *checkpointsync.Replica
	flusher      *flusher
	topics       *topicsync.Replica
	members      []peers.Member           // as last given to the replicas
	self         string                   // server ID, as last given to the replicas
	syncState    string                   // as last reported by checkpoints
	restored     checkpointsync.SyncState // set before Run
	refreshMu    sync.Mutex               // serializes Refresh
	everSynced   atomic.Bool
	leaving      atomic.Bool // Drain has been called
	keyChanges   notifier[checkpoints.Key]
	topicChanges notifier[string]
	gossip       *gossiper // nil if disabled
}

const (
	tickInterval = 500 * time.Millisecond
	// drainTimeout limits how long Drain waits for peers.
	drainTimeout = 5 * time.Second
	// isolatedDrainTimeout applies instead if no peer is connected.
	isolatedDrainTimeout = 500 * time.Millisecond
	// reconnectTimeout is how long a peer may lack a stream before an ephemeral member drains without it.
	reconnectTimeout = 2 * time.Second
)

// New returns a Syncer that stops when ctx ends. Call Restore, if there is a file, and then Run.
func New(ctx context.Context, cfg Config) *Syncer {
	noQuota := func(context.Context, string) *quotas.Quota { return nil }
	if cfg.CheckpointQuota == nil {
		cfg.CheckpointQuota = noQuota
	}
	if cfg.TopicQuota == nil {
		cfg.TopicQuota = noQuota
	}

	s := &Syncer{
		ctx: ctx, cfg: cfg, keyChanges: newNotifier[checkpoints.Key](), topicChanges: newNotifier[string](),
		flusher: newFlusher(cfg.Fail),
	}

	self := peers.Member{ID: cfg.Membership.Identity().ServerID(), Name: cfg.Name, Site: cfg.Site}
	actor := vclock.NewActor()
	s.checkpoints = checkpointsync.NewReplica(checkpointsync.ReplicaConfig{
		Self: self, Actor: actor, Limits: cfg.CheckpointLimits,
		TokenIssued: func(_ string, t tokens.Token) bool { return cfg.Tokens.Issued(t) },
		Changed:     func(k checkpoints.Key) { s.keyChanges.changed(k); s.flusher.changed(k) },
		Dropped:     s.flusher.changed,
		SyncChanged: func(state string) { s.syncState = state; s.flusher.setOwner(savefile.JoinOwner(s.self, state)) },
	})

	s.topics = topicsync.New(topicsync.Config{
		Self: self, Actor: actor, Limits: cfg.TopicLimits, Journal: cfg.JournalLimits, Topics: cfg.MaxTopics,
		Total: cfg.MaxTopicBytes, Compact: cfg.Ephemeral,
		Changed: s.topicChanges.changed, Unsaved: s.flusher.topicChanged,
	})

	// A request can precede tickLoop. At time zero, its message would be as old as the machine's uptime.
	s.checkpoints.Tick(cfg.Clock.Now())
	s.topics.Tick(cfg.Clock.Now())
	s.actor = actor
	s.flusher.topic = s.topics.TakeUnsaved
	if cfg.Gossip != nil {
		s.gossip = &gossiper{syncer: s}
	}

	s.links = newLinkSet(s.ctx, linkConfig{
		actor: actor, clock: s.cfg.Clock, log: s.cfg.Log,
		totals:   server.Totals{Checkpoints: cfg.CheckpointLimits.Total, Topics: cfg.MaxTopicBytes},
		replicas: map[server.Channel]replica{server.Checkpoints: s.checkpoints, server.Topics: s.topics},
		address:  cfg.Membership.AddressOf,
		dial: func(address string) (*grpc.ClientConn, error) {
			return transport.NewClientConn(address, cfg.TLS, cfg.Network)
		},
		onEpoch: cfg.Tokens.ObserveEpoch,
		stored: map[server.Channel]func() <-chan struct{}{
			server.Checkpoints: s.flusher.stored, server.Topics: s.flusher.stored,
		},
	})

	s.flusher.lock, s.flusher.state = s.links.locked, s.checkpoints.Store().State
	return s
}

// SetTestHooks wraps the file given to Restore. If ackEarly is set, writes are acknowledged before
// they reach the disk.
func (s *Syncer) SetTestHooks(wrapFile func(File) File, ackEarly bool) {
	s.flusher.wrapFile = wrapFile
	s.flusher.ackEarly = ackEarly
}

// Restore loads saved checkpoints and topics, and persists later changes to file. Call it before
// serving requests. If another server ID wrote the file, the next membership update decides what to
// keep.
func (s *Syncer) Restore(file File, content savefile.Content) {
	s.links.locked(func() {
		for _, r := range content.Records {
			s.checkpoints.Store().Join(r.Key, r.State)
		}
		s.topics.Tick(s.cfg.Clock.Now())
		s.topics.Restore(content.Topics, content.Owner != "") // a new file has no owner
		s.self = content.Owner
		s.flusher.owner = content.Owner
		s.syncState, s.restored = content.SyncState, checkpointsync.ParseSyncState(content.SyncState)
		s.checkpoints.Restore(s.restored)
	})
	s.flusher.setFile(file)
}

// RestoredMembers returns the members that the restored file lists.
func (s *Syncer) RestoredMembers() []peers.Member { return s.restored.Members }

// Run starts the background goroutines in running.
func (s *Syncer) Run(running *sync.WaitGroup) {
	running.Go(s.tickLoop)
	running.Go(func() { s.flusher.run(s.ctx) })
	if s.gossip != nil {
		running.Go(s.gossip.run)
	}
}

// ServeStream serves a member's incoming stream until it ends.
func (s *Syncer) ServeStream(stream peerv1.Peer_StreamServer) error { return s.links.accept(stream) }

// Close stops gossip and closes all streams.
func (s *Syncer) Close(ctx context.Context) error {
	return errors.Join(s.gossip.close(ctx), s.links.close(ctx))
}

// CloseFile closes the checkpoint file. Call it after Run's goroutines have returned.
func (s *Syncer) CloseFile() error { return s.flusher.close() }

// tickLoop drives the replicas until the node stops.
func (s *Syncer) tickLoop() {
	for s.ctx.Err() == nil {
		now := s.cfg.Clock.Now()
		s.links.sawEpoch(s.cfg.Tokens.NewestEpoch())
		self, all := s.Refresh()
		s.links.update(func() {
			totals := s.links.lowestTotals()
			s.checkpoints.Store().SetTotal(totals.Checkpoints)
			s.topics.SetTotal(totals.Topics)
			s.checkpoints.Tick(now)
			s.topics.Tick(now)
		})
		interval := tickInterval
		if s.leaving.Load() || len(s.Unsynced()) > 0 {
			interval /= 5
		}
		s.cfg.Journal.Flush()
		s.gossip.tick(self, all)
		_ = clock.Wait(s.ctx, s.cfg.Clock, now.Add(interval))
	}
}

// Refresh passes the current membership to the replicas. It returns this node's server ID and the
// members.
func (s *Syncer) Refresh() (self string, all []peers.Member) {
	s.refreshMu.Lock() // keeps an older view from being applied last
	defer s.refreshMu.Unlock()
	all = s.cfg.Membership.Members()
	id := s.cfg.Membership.Identity()
	s.links.locked(func() { s.setMembers(id.ServerID(), all) }) // before any stream can open
	s.links.setMembers(id.Cluster, id.ServerID(), connectable(all))
	return id.ServerID(), all
}

// setMembers updates the replicas if the membership changed. The caller must hold linkSet.mu.
//
// If the list lacks this node and its server ID has changed, the node was removed while switching
// groups. Otherwise the list is just out of date, because a removed member stops.
func (s *Syncer) setMembers(self string, all []peers.Member) {
	listed := slices.ContainsFunc(all, func(m peers.Member) bool { return m.Name == s.cfg.Name })
	outdated := s.self == self || s.self != "" && len(all) == 0
	if slices.Equal(s.members, all) && s.self == self || !listed && outdated {
		return
	}

	s.members = all
	s.self = self
	s.flusher.setOwner(savefile.JoinOwner(self, s.syncState))
	s.checkpoints.SetID(self)
	s.checkpoints.SetMembers(all)
	if !listed {
		s.topics.Discard()
	}

	s.topics.SetID(self)
	s.topics.SetMembers(all)
}

// connectable returns the IDs of members with a known site. Without that filter, two nodes at one
// site could satisfy a two-site confirmation.
func connectable(members []peers.Member) (all []string) {
	for _, m := range members {
		if !strings.HasPrefix(m.Site, UnknownSite) {
			all = append(all, m.ID)
		}
	}
	return all
}

// UnknownSite is the prefix of the placeholder site for a member whose site is not known yet.
const UnknownSite = "?"

// Drain replicates data that only this node may have. Call it before shutdown.
func (s *Syncer) Drain(ctx context.Context) {
	isolatedTimeout := isolatedDrainTimeout
	if s.cfg.Ephemeral {
		s.Refresh() // its replacement may have just joined
		isolatedTimeout = reconnectTimeout
	}

	done := make(chan struct{}, 2)
	s.leaving.Store(true)
	now := s.cfg.Clock.Now()
	s.links.update(func() {
		s.checkpoints.Drain(s.mustDrainTo, func() { done <- struct{}{} })
		s.checkpoints.Tick(now)
		s.topics.Drain(s.mustDrainTo, func() { done <- struct{}{} })
		s.topics.Tick(now)
	})

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer clock.AfterFunc(s.cfg.Clock, now.Add(drainTimeout), cancel).Stop()
	defer clock.AfterFunc(s.cfg.Clock, now.Add(isolatedTimeout), func() {
		if len(s.links.connected()) == 0 {
			cancel()
		}
	}).Stop()

	for range cap(done) {
		select {
		case <-done:
		case <-ctx.Done():
			s.cfg.Log.Warn("recent checkpoints and messages may not have reached other members")
			return
		}
	}
}

// mustDrainTo reports whether Drain waits for a peer even if another one at its site has the data. An
// ephemeral member cannot know which peers will stay. The caller must hold linkSet.mu.
func (s *Syncer) mustDrainTo(id string) bool {
	return s.cfg.Ephemeral && s.links.downFor(id) < reconnectTimeout
}

// missing returns the members that this node must still sync with, and whether it is synced. A node
// that has never been a member is not. The caller must hold linkSet.mu.
func (s *Syncer) missing() (names []string, synced bool) {
	topicPeers, ok := s.topics.Synced()
	if s.restored.Synced && slices.ContainsFunc(s.members, func(m peers.Member) bool { return m.ID == s.self }) {
		topicPeers = nil
		ok = true // the disk has everything that this member confirmed
	}
	names = append(s.checkpoints.Unsynced(), topicPeers...)
	slices.Sort(names)
	return slices.Compact(names), ok && s.checkpoints.Synced()
}

// Unsynced returns the members that this node must still sync with. If it is not a member yet, it
// returns its own name.
func (s *Syncer) Unsynced() (names []string) {
	s.links.locked(func() {
		var synced bool
		names, synced = s.missing()
		if len(names) == 0 && !synced {
			names = []string{s.cfg.Name}
		}
	})
	return names
}

// Synced reports whether this node has caught up with its peers since it started.
func (s *Syncer) Synced() (ok bool) {
	s.links.locked(func() { _, ok = s.missing() })
	return ok
}

// Status describes the replication of checkpoints and topics on one node.
type Status struct {
	Checkpoints checkpoints.Status
	Synced      bool     // the node has caught up with its peers since it started
	Unsynced    []string // names of the members it must still sync with

	Topics, Messages int // excluding the journal
	TopicBytes       uint64

	Connected                int    // members with an open stream
	Opened, Rejected, Failed uint64 // stream counts since the node started

	Gossip GossipStatus
}

// Status returns the current replication state.
func (s *Syncer) Status() Status {
	var all Status
	s.links.locked(func() {
		all.Checkpoints = s.checkpoints.Status()
		all.Unsynced, all.Synced = s.missing()
		all.TopicBytes = s.topics.Bytes()
		for _, t := range s.topics.Topics() {
			if t.Name != topics.Journal {
				all.Topics++
				all.Messages += t.Messages
			}
		}
	})

	counts := s.links.stats()
	all.Connected = len(s.links.connected())
	all.Opened = counts.opened
	all.Rejected = counts.rejected
	all.Failed = counts.failed
	all.Gossip = s.gossip.status()
	return all
}

// QuotaUse returns the use of checkpoints by the rules in acquire, of topics by those in publish, and of both totals.
func (s *Syncer) QuotaUse(acquire, publish []*quotas.Quota) (all []quotas.Use) {
	s.links.locked(func() {
		all = append(all, s.checkpoints.Store().TotalUse(), s.topics.TotalUse())
		if names := s.links.lowerMembers(); names != nil {
			for i := range all {
				all[i].Flag += " (lowest on " + strings.Join(names, ", ") + ")"
			}
		}
		for _, q := range acquire {
			all = append(all, s.checkpoints.Store().QuotaUse(q))
		}
		for _, q := range publish {
			all = append(all, s.topics.QuotaUse(q)...)
		}
	})
	return all
}

// InitialUnsynced is like Unsynced, but always returns nil once it has returned no names. Later
// membership changes therefore do not make the node unready.
func (s *Syncer) InitialUnsynced() (names []string) {
	if s.everSynced.Load() {
		return nil
	}
	names = s.Unsynced()
	if len(names) == 0 {
		s.everSynced.Store(true)
	}
	return names
}
