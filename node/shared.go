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

// shared is what the members share without a quorum: checkpoints and topics. Each is a
// pure machine; links drives both over one stream to each other member, under its mutex.
// This file drives their time, and tells them who the members are.
type shared struct {
	node  *Node
	links *links // whose with guards what follows

	checkpoints *checkpointsync.Replica
	flusher     *flusher // of the checkpoints' store
	topics      *topicsync.Replica
	members     []peers.Member // as the machines were told
	self        string         // the server id, the same
	refreshes   sync.Mutex     // held while the members are looked at; nothing waits under it
	once        atomic.Bool    // this process was synced, now or before
	leaving     atomic.Bool    // it hands on what it has
	saved       audience[checkpoints.Key]
	told        audience[string] // topics
	gossip      *gossiper        // nil: none
}

const (
	// shareEvery is how often the machines are told the time.
	shareEvery = 500 * time.Millisecond
	// departTime bounds how long a node that ends hands on what it alone may have.
	departTime = 5 * time.Second
	// lonelyTime is how long it waits for a stream where there is none.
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

// run drives the machines until the node ends.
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

// refresh looks who the members are, and returns them and the own server id.
func (s *shared) refresh() (self string, all []peers.Member) {
	s.refreshes.Lock() // or an older look could come last
	defer s.refreshes.Unlock()
	all = s.node.everyone()
	who := s.node.who()
	s.links.quietly(func() { s.take(who.ServerID(), all) }) // before a stream can begin
	s.links.setMembers(who.Cluster, who.ServerID(), ids(all))
	return who.ServerID(), all
}

// take tells the machines who the members are, if that has changed. It is called within
// links.with. Where nobody has this node's name any more, it was removed if it has just left
// its group for another one, maybe just before this process started; else it is not told
// of it yet, and a member that is removed ends (heed).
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

// ids is the server ids of the members to which there may be a stream: those whose site is
// known, or two nodes of one site could confirm what two sites should.
func ids(members []peers.Member) (all []string) {
	for _, m := range members {
		if !strings.HasPrefix(m.Site, unknownSite) {
			all = append(all, m.ID)
		}
	}
	return all
}

// unknownSite begins the site of a member whose site is not known.
const unknownSite = "?"

// everyone is the members of the newest configuration that this node knows, by name: the
// Raft group's as it is committed, since one that is not may never be, and those that the
// root register has beside them. These are members of a group before that nobody has
// removed, and what they hold is missed until they are back. While the registers have
// authority there is no group that would know better, so where both have a name the
// register's is the newer one.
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

// asPeer is a member as the machines are told of it. One whose site is not known counts as
// a site of its own, and takes part in nothing yet.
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

// depart hands on what this process alone may have, before it ends. Where nobody is there to
// take it, it waits for little.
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
			s.node.log.Warn("what was saved or published here last may not have come to other members")
			return
		}
	}
}

// missing names the members that this process has to hear of before it counts for what was
// confirmed before its start, and reports whether it does. One that has never been a
// member does not. It is called within links.quietly.
func (s *shared) missing() (names []string, synced bool) {
	told, ok := s.topics.Synced()
	names = append(s.checkpoints.Unsynced(), told...)
	slices.Sort(names)
	return slices.Compact(names), ok && s.checkpoints.Synced()
}

// unsynced is missing, with the node itself where it is no member yet, or does not know it.
func (s *shared) unsynced() (names []string) {
	s.links.quietly(func() {
		var synced bool
		if names, synced = s.missing(); len(names) == 0 && !synced {
			names = []string{s.node.cfg.Name}
		}
	})
	return names
}

// synced reports whether this process counts for what was confirmed before its start.
func (s *shared) synced() (yes bool) {
	s.links.quietly(func() { _, yes = s.missing() })
	return yes
}

// status tells how it all is.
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

// audience tells those who follow what changes which things have, however fast they do.
type audience[T comparable] struct {
	mu        *sync.Mutex // guards what follows; it is taken within links.with
	followers map[*follower[T]]struct{}
}

// follower collects changes until they are taken, at most maxBehind of them: keys come and
// go without end, and who follows them may not take any.
type follower[T comparable] struct {
	wake    chan struct{} // holds an element where there are changes
	wants   func(T) bool
	changed map[T]struct{} // nil: there were too many
}

// maxBehind is how many changed things a follower may leave untaken.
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

// follow begins to collect what wants says, until the returned function is called.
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

// take waits for changes and returns all there are. ErrUnavailable: there were too many,
// and whoever follows has to begin anew.
func (a audience[T]) take(ctx context.Context, f *follower[T]) ([]T, error) {
	select {
	case <-f.wake:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if f.changed == nil {
		return nil, &leases.UnavailableError{Reason: fmt.Sprintf("more than %d changes were left unread: read faster, or less, and begin anew", maxBehind)}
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

// Unsynced is the names of the members that this process has not exchanged checkpoints and
// messages with since its start, and would have to, before it counts for what was
// confirmed earlier.
func (n *Node) Unsynced() []string { return n.shared.unsynced() }

// ready is unsynced until that is nobody for the first time: a member that is removed, or
// comes back, later makes this one wait for others before it counts, and it goes on serving.
func (s *shared) ready() (waits []string) {
	if s.once.Load() {
		return nil
	}
	if waits = s.unsynced(); len(waits) == 0 {
		s.once.Store(true)
	}
	return waits
}

// CheckpointStatus tells what this node keeps of checkpoints, and what it waits for.
func (n *Node) CheckpointStatus() (s checkpoints.Status) {
	n.shared.links.quietly(func() { s = n.shared.checkpoints.Status() })
	return s
}
