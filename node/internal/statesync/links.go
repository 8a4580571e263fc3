package statesync

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/rules"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
	"github.com/coordd/coordd/vclock"
)

// replica is a state machine that exchanges messages with peers. Its methods are called with
// linkSet.mu held, so they must not block or call the linkSet.
type replica interface {
	// Connected reports a new stream, on which both sides start over. actor identifies the current
	// run of the member's process.
	Connected(id string, actor vclock.Actor)
	// Disconnected reports the end of a stream. In-flight messages may be lost in both directions.
	Disconnected(id string)
	// Receive takes ownership of a member's next message. An error closes the stream, which is
	// reopened after a delay.
	Receive(from string, message []byte) error
	// Next returns the next message for a member, if any. The message has 1 to
	// server.MaxPeerMessage bytes and must not be modified afterwards.
	Next(to string) ([]byte, bool)
}

// linkConfig configures a linkSet. onEpoch and stored are optional.
type linkConfig struct {
	actor    vclock.Actor // identifies this run of the process
	totals   server.Totals
	replicas map[server.Channel]replica
	// address returns a member's address, or "" if it is unknown.
	address func(id string) string
	// dial creates a connection without doing I/O. The linkSet closes it.
	dial func(address string) (*grpc.ClientConn, error)
	// onEpoch is called when a member reports a higher epoch. It must not block.
	onEpoch func(epoch uint32)
	// stored has a function for each persistent replica; see flusher.stored. Outgoing messages wait
	// for the returned channel. The function is called with mu held.
	stored map[server.Channel]func() <-chan struct{}
	clock  clock.Clock
	log    *slog.Logger
	rules  rules.Set
}

// linkSet maintains one ordered stream to each other member and runs the replicas over them. The
// member with the smaller server ID dials. A new stream replaces the previous one. A linkSet is
// safe for concurrent use.
type linkSet struct {
	cfg      linkConfig
	channels []server.Channel // sorted
	ctx      context.Context  // ends on close
	cancel   context.CancelCauseFunc
	running  sync.WaitGroup // added to only with mu held and before ctx ends

	// mu guards the fields below and the replicas. It is never held during I/O or logging.
	mu      sync.Mutex
	cluster leases.ID
	self    string // this node's server ID
	epoch   uint32 // the highest seen by any member
	remotes map[string]*remote
	counts  linkCounts
}

// linkCounts counts streams since the node started.
type linkCounts struct {
	opened   uint64
	rejected uint64 // incoming streams
	failed   uint64 // closed because of an invalid message
}

// remote is another member of the cluster.
type remote struct {
	id     string
	ctx    context.Context // ends when the member is removed
	cancel context.CancelCauseFunc
	link   *link         // the current stream, or nil; guarded by linkSet.mu
	totals server.Totals // from its latest stream; guarded by linkSet.mu

	downSince clock.Instant // when it was added or its last stream ended; guarded by linkSet.mu
}

func newLinkSet(ctx context.Context, cfg linkConfig) *linkSet {
	if cfg.onEpoch == nil {
		cfg.onEpoch = func(uint32) {}
	}
	l := &linkSet{cfg: cfg, channels: slices.Sorted(maps.Keys(cfg.replicas)), remotes: map[string]*remote{}}
	l.ctx, l.cancel = context.WithCancelCause(ctx)
	return l
}

// close closes all streams and waits for their goroutines until ctx ends. The gRPC server waits for
// the handlers of accepted streams. It is idempotent.
func (l *linkSet) close(ctx context.Context) error {
	l.mu.Lock()
	l.cancel(leases.ErrClosed) // prevents new streams
	for _, id := range slices.Sorted(maps.Keys(l.remotes)) {
		l.remove(l.remotes[id], leases.ErrClosed)
	}
	l.mu.Unlock()
	return await.Group(ctx, &l.running, "peer streams")
}

// update calls f with mu held and then wakes the senders. f must not block.
func (l *linkSet) update(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
	l.wake()
}

// locked is like update for functions that produce no messages.
func (l *linkSet) locked(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// wake must be called with mu held.
func (l *linkSet) wake() {
	for _, p := range l.remotes {
		if p.link != nil {
			p.link.wake()
		}
	}
}

// setMembers sets the cluster ID, this node's server ID and the members. The node has streams only
// while self is among ids.
func (l *linkSet) setMembers(cluster leases.ID, self string, ids []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil {
		return
	}

	others := map[string]bool{}
	if !cluster.IsZero() && slices.Contains(ids, self) {
		for _, id := range ids {
			others[id] = id != self
		}
	}

	renamed := cluster != l.cluster || self != l.self
	l.cluster = cluster
	l.self = self
	for _, id := range slices.Sorted(maps.Keys(l.remotes)) {
		if renamed || !others[id] {
			l.remove(l.remotes[id], notMember(id))
		}
	}

	for id, other := range others {
		if other && l.remotes[id] == nil {
			l.add(id)
		}
	}
}

func notMember(id string) error {
	return &leases.UnavailableError{Reason: id + " is not a known member"}
}

// add must be called with mu held.
func (l *linkSet) add(id string) {
	p := &remote{id: id, downSince: l.cfg.clock.Now()}
	p.ctx, p.cancel = context.WithCancelCause(l.ctx)
	l.remotes[id] = p
	if l.self < id {
		l.running.Go(func() { l.dialLoop(p) })
	}
}

// remove must be called with mu held.
func (l *linkSet) remove(p *remote, reason error) {
	p.cancel(reason)
	l.drop(p, reason)
	delete(l.remotes, p.id)
}

// sawEpoch announces an epoch to the members. It reports whether the epoch is the highest so far.
func (l *linkSet) sawEpoch(epoch uint32) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if epoch <= l.epoch {
		return false
	}
	l.epoch = epoch
	l.wake()
	return true
}

func (l *linkSet) receiveEpoch(epoch uint32) {
	if l.sawEpoch(epoch) {
		l.cfg.onEpoch(epoch)
	}
}

// connected returns the sorted server IDs of the members with an open stream.
func (l *linkSet) connected() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var ids []string
	for id, p := range l.remotes {
		if p.link != nil {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

// downFor returns how long a member has had no stream, or 0 if none was attempted. The caller must hold mu.
func (l *linkSet) downFor(id string) time.Duration {
	p := l.remotes[id]
	if p == nil || p.link != nil {
		return 0
	}
	return l.cfg.clock.Now().Sub(p.downSince)
}

// lowestTotals returns the limits that suit every member, since each must store all accepted writes.
// The caller must hold mu.
func (l *linkSet) lowestTotals() server.Totals {
	t := l.cfg.totals
	for _, p := range l.remotes {
		t.Checkpoints = min(t.Checkpoints, cmp.Or(p.totals.Checkpoints, t.Checkpoints))
		t.Topics = min(t.Topics, cmp.Or(p.totals.Topics, t.Topics))
	}
	return t
}

// lowerMembers names the members whose totals are the lowest, unless all are equal. The caller must hold mu.
func (l *linkSet) lowerMembers() (names []string) {
	lowest := l.lowestTotals()
	all := map[string]server.Totals{l.self: l.cfg.totals}
	for id, p := range l.remotes {
		if p.totals != (server.Totals{}) {
			all[id] = p.totals
		}
	}

	for _, id := range slices.Sorted(maps.Keys(all)) {
		if all[id] == lowest {
			names = append(names, identity.NameOf(id))
		}
	}
	if len(names) == len(all) {
		return nil
	}
	return names
}

func (l *linkSet) stats() linkCounts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

func (l *linkSet) handshake(to string) server.PeerHandshake {
	l.mu.Lock()
	defer l.mu.Unlock()
	return server.PeerHandshake{
		Cluster: l.cluster, From: l.self, To: to, Actor: l.cfg.actor, Epoch: l.epoch, Totals: l.cfg.totals,
	}
}

// accept serves an incoming stream until it ends.
func (l *linkSet) accept(stream peerv1.Peer_StreamServer) error {
	mine := l.handshake("")
	if mine.Cluster.IsZero() {
		return &leases.UnavailableError{Reason: "this node has not joined a cluster yet"}
	}

	var p *remote
	s, err := server.AcceptPeerStream(stream, mine, func(theirs server.PeerHandshake) (err error) {
		p, err = l.admit(theirs)
		return err
	})
	if err != nil {
		l.mu.Lock()
		l.counts.rejected++
		l.mu.Unlock()
		l.cfg.log.Debug("rejected peer stream", "err", err)
		return err
	}
	return l.run(p, s)
}

// admit checks that the node that opens a stream is a member.
func (l *linkSet) admit(theirs server.PeerHandshake) (*remote, error) {
	l.mu.Lock()
	p := l.remotes[theirs.From]
	self := l.self
	if !l.cfg.rules.On(rules.StreamMembers) && p == nil && l.ctx.Err() == nil {
		l.add(theirs.From)
		p = l.remotes[theirs.From]
	}

	l.mu.Unlock()
	switch {
	case p == nil:
		return nil, notMember(theirs.From)
	case theirs.From > self:
		return nil, leases.Invalidf("caller", fmt.Sprintf("%.40s", theirs.From),
			"the member with the smaller server ID: %s dials", self)
	}
	if l.cfg.address(p.id) == "" { // the server could not match the certificate against it
		return nil, unknownAddress(p.id)
	}
	return p, nil
}

func unknownAddress(id string) error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("the address of %s is not known yet", id)}
}
