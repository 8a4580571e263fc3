package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/checkpointsync"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/topicsync"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Syncer runs a node's checkpoint and topic replicas. It is safe for concurrent use.
type shared struct {
	node  *Node
	links *links // its mutex guards checkpoints, flusher, topics, members and self

	checkpoints *checkpointsync.Replica
	flusher     *flusher
	topics      *topicsync.Replica
	members     []peers.Member // as last given to the replicas
	self        string         // server ID, as last given to the replicas
	refreshes   sync.Mutex     // serializes Refresh
	once        atomic.Bool
	leaving     atomic.Bool // Depart has been called
	saved       audience[checkpoints.Key]
	told        audience[string]
	gossip      *gossiper // nil if disabled
}

const (
	shareEvery = 500 * time.Millisecond
	// departTimeout limits how long Depart waits for peers.
	departTime = 5 * time.Second
	// isolatedDepartTimeout applies instead if no peer is connected.
	lonelyTime = 500 * time.Millisecond
)

func newShared(n *Node) *shared {
	s := &shared{node: n, saved: newAudience[checkpoints.Key](), told: newAudience[string](), flusher: newFlusher(n.die)}
	self := peers.Member{ID: n.who().ServerID(), Name: n.cfg.Name, Site: n.cfg.Site}
	actor := vclock.NewActor()
	s.checkpoints = checkpointsync.NewReplica(checkpointsync.ReplicaConfig{
		Self: self, Actor: actor, Limits: n.cfg.Checkpoints,
		TokenIssued: func(_ string, t tokens.Token) bool { return n.passed(t) },
		Changed:     func(k checkpoints.Key) { s.saved.changed(k); s.flusher.changed(k) },
		Dropped:     s.flusher.changed,
	})
	s.topics = topicsync.New(topicsync.Config{
		Self: self, Actor: actor, Limits: n.cfg.Topics, Journal: journalBounds(n.cfg.Journal), Topics: n.cfg.MaxTopics, Total: n.cfg.MaxTopicBytes,
		Changed: s.told.changed,
	})
	s.gossip = newGossiper(n, actor)
	s.links = newLinks(n.ctx, linksConfig{
		actor: actor, clock: n.clock, log: n.log,
		machines: map[server.Channel]machine{server.Checkpoints: s.checkpoints, server.Topics: s.topics},
		address:  n.addressOf,
		dial: func(address string) (*grpc.ClientConn, error) {
			return transport.NewClientConn(address, n.cfg.TLS, n.cfg.Network)
		},
		vouch:  vouched,
		heard:  n.epochs.tell,
		stored: map[server.Channel]func() <-chan struct{}{server.Checkpoints: s.flusher.stored},
	})
	s.flusher.lock, s.flusher.state = s.links.quietly, s.checkpoints.Store().State
	return s
}

// restore takes what the data folder has kept of checkpoints, before anybody can ask for it.
// From then on it is kept up to date. How to go on as the one who has written it, who may have
// had another server id, is for take to decide.
func (s *shared) restore() error {
	file, content, err := s.node.openSaved()
	if err != nil || file == nil {
		return err
	}
	s.links.quietly(func() {
		for _, r := range content.Records {
			s.checkpoints.Store().Join(r.Key, r.State)
		}
		s.self, s.flusher.owner = content.Owner, content.Owner
	})
	s.flusher.mount(file)
	return nil
}

// tickLoop drives the replicas until the node stops.
func (s *shared) run() {
	for n := s.node; n.ctx.Err() == nil; {
		now := n.clock.Now()
		s.links.sawEpoch(n.epochs.all())
		self, all := s.refresh()
		s.links.with(func() {
			s.checkpoints.Tick(now)
			s.topics.Tick(now)
		})
		every := shareEvery
		if s.leaving.Load() || len(s.unsynced()) > 0 {
			every /= 5
		}
		n.journal.look()
		s.gossip.look(self, all)
		_ = clock.Wait(n.ctx, n.clock, now.Add(every))
	}
}

// Refresh passes the current membership to the replicas. It returns this node's server ID and the
// members.
func (s *shared) refresh() (self string, all []peers.Member) {
	s.refreshes.Lock() // keeps an older view from being applied last
	defer s.refreshes.Unlock()
	all = s.node.everyone()
	who := s.node.who()
	s.links.quietly(func() { s.take(who.ServerID(), all) }) // before any stream can open
	s.links.setMembers(who.Cluster, who.ServerID(), ids(all))
	return who.ServerID(), all
}

// setMembers updates the replicas if the membership changed. The caller must hold linkSet.mu.
//
// If the list lacks this node and its server ID has changed, the node was removed while switching
// groups. Otherwise the list is just out of date, because a removed member stops.
func (s *shared) take(self string, all []peers.Member) {
	named := slices.ContainsFunc(all, func(m peers.Member) bool { return m.Name == s.node.cfg.Name })
	untold := s.self == self || s.self != "" && len(all) == 0
	if slices.Equal(s.members, all) && s.self == self || !named && untold {
		return
	}
	s.members, s.self = all, self
	s.flusher.own(self)
	s.checkpoints.SetID(self)
	s.checkpoints.SetMembers(all)
	s.topics.SetID(self)
	s.topics.SetMembers(all)
}

// connectable returns the IDs of members with a known site. Without that filter, two nodes at one
// site could satisfy a two-site confirmation.
func ids(members []peers.Member) (all []string) {
	for _, m := range members {
		if !strings.HasPrefix(m.Site, unknownSite) {
			all = append(all, m.ID)
		}
	}
	return all
}

// UnknownSite is the prefix of the placeholder site for a member whose site is not known yet.
const unknownSite = "?"

// Members returns the committed Raft configuration plus any other members in the root register.
// Those are from a previous group and may still hold data. In fallback mode the root register's
// entry for a name is the newer one.
func (n *Node) everyone() []peers.Member {
	by := map[string]peers.Member{}
	if g := n.member(); g != nil {
		for _, s := range g.committed() {
			m := n.asPeer(string(s.ID), "")
			by[m.Name] = m
		}
	}
	if root, known := n.authorityRoot(); known {
		for _, m := range root.Members {
			if _, in := by[m.Name]; !in || root.Mode == authority.Fallback {
				by[m.Name] = n.asPeer(m.ServerID, m.Site)
			}
		}
	}
	all := make([]peers.Member, 0, len(by))
	for _, m := range by {
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b peers.Member) int { return strings.Compare(a.Name, b.Name) })
	return all
}

// asPeer describes a member for the replicas. An unknown site counts as a site of its own.
func (n *Node) asPeer(id, site string) peers.Member {
	m := peers.Member{ID: id, Name: identity.NameOf(id), Site: site}
	switch e, known := n.book.get(id); {
	case id == n.who().ServerID():
		m.Site = n.cfg.Site
	case known && e.sited:
		m.Site = e.site
	case site == "":
		m.Site = unknownSite + m.Name
	}
	return m
}

// Depart replicates data that only this node may have. Call it before shutdown.
func (s *shared) depart(ctx context.Context) {
	done := make(chan struct{}, 2)
	s.leaving.Store(true)
	now := s.node.clock.Now()
	s.links.with(func() {
		s.checkpoints.Drain(func() { done <- struct{}{} })
		s.checkpoints.Tick(now)
		s.topics.Drain(func() { done <- struct{}{} })
		s.topics.Tick(now)
	})
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer clock.AfterFunc(s.node.clock, now.Add(departTime), cancel).Stop()
	defer clock.AfterFunc(s.node.clock, now.Add(lonelyTime), func() {
		if len(s.links.connected()) == 0 {
			cancel()
		}
	}).Stop()
	for range cap(done) {
		select {
		case <-done:
		case <-ctx.Done():
			s.node.log.Warn("recent checkpoints and messages may not have reached other members")
			return
		}
	}
}

// missing returns the members that this node must still sync with, and whether it is synced. A node
// that has never been a member is not. The caller must hold linkSet.mu.
func (s *shared) missing() (names []string, synced bool) {
	told, ok := s.topics.Synced()
	names = append(s.checkpoints.Unsynced(), told...)
	slices.Sort(names)
	return slices.Compact(names), ok && s.checkpoints.Synced()
}

// Unsynced returns the members that this node must still sync with. If it is not a member yet, it
// returns its own name.
func (s *shared) unsynced() (names []string) {
	s.links.quietly(func() {
		var synced bool
		if names, synced = s.missing(); len(names) == 0 && !synced {
			names = []string{s.node.cfg.Name}
		}
	})
	return names
}

// Synced reports whether this node has caught up with its peers since it started.
func (s *shared) synced() (yes bool) {
	s.links.quietly(func() { _, yes = s.missing() })
	return yes
}

// Status returns the current replication state.
func (s *shared) status() StateSyncStatus {
	var all StateSyncStatus
	s.links.quietly(func() {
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
	counts := s.links.counted()
	all.Connected, all.Opened, all.Rejected, all.Failed = len(s.links.connected()), counts.opened, counts.refused, counts.failed
	all.Gossip = s.gossip.status()
	return all
}

// notifier tells subscribers which items changed, without blocking on slow subscribers.
type audience[T comparable] struct {
	mu        *sync.Mutex // guards the subscribers; acquired after linkSet.mu
	followers map[*follower[T]]struct{}
}

// subscriber collects up to maxBacklog changed items.
type follower[T comparable] struct {
	wake    chan struct{} // signals pending changes
	wants   func(T) bool
	changed map[T]struct{} // nil after an overflow
}

const maxBehind = 10_000

func newAudience[T comparable]() audience[T] {
	return audience[T]{mu: &sync.Mutex{}, followers: map[*follower[T]]struct{}{}}
}

func (a audience[T]) changed(t T) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for f := range a.followers {
		if f.changed == nil || !f.wants(t) {
			continue
		}
		if f.changed[t] = struct{}{}; len(f.changed) > maxBehind {
			f.changed = nil
		}
		select {
		case f.wake <- struct{}{}:
		default:
		}
	}
}

// subscribe collects the changes that match until the returned function is called.
func (a audience[T]) follow(wants func(T) bool) (*follower[T], func()) {
	f := &follower[T]{wake: make(chan struct{}, 1), wants: wants, changed: map[T]struct{}{}}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.followers[f] = struct{}{}
	return f, func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		delete(a.followers, f)
	}
}

// take waits for changes and returns all of them. After an overflow it returns
// leases.ErrUnavailable, and the caller must subscribe again.
func (a audience[T]) take(ctx context.Context, f *follower[T]) ([]T, error) {
	select {
	case <-f.wake:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if f.changed == nil {
		return nil, &leases.UnavailableError{Reason: fmt.Sprintf("fell behind by more than %d changes: restart the watch, and read faster or watch fewer keys", maxBehind)}
	}
	all := make([]T, 0, len(f.changed))
	for t := range f.changed {
		all = append(all, t)
	}
	clear(f.changed)
	return all, nil
}

// ending is why a call of this node ends: with its caller, or with the node.
func (n *Node) ending(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(n.ctx, func() { cancel(&leases.UnavailableError{Reason: n.cfg.Name + " is stopping"}) })
	return ctx, func() { stop(); cancel(nil) }
}

// Unsynced returns the names of the members that this node must still exchange checkpoints and
// messages with before it is synced.
func (n *Node) Unsynced() []string { return n.shared.unsynced() }

// InitialUnsynced is like Unsynced, but always returns nil once it has returned no names. Later
// membership changes therefore do not make the node unready.
func (s *shared) ready() (waits []string) {
	if s.once.Load() {
		return nil
	}
	if waits = s.unsynced(); len(waits) == 0 {
		s.once.Store(true)
	}
	return waits
}

// CheckpointStatus returns the state of this node's checkpoint store.
func (n *Node) CheckpointStatus() (s checkpoints.Status) {
	n.shared.links.quietly(func() { s = n.shared.checkpoints.Status() })
	return s
}
