package node

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock"
)

// machine is a pure state machine that links drives: bytes in, bytes out. All of its
// methods are called with the links' mu held, so they neither block nor call the links.
type machine interface {
	// Connected begins a member's stream, in which both sides start anew. The actor is
	// that start of the member's process.
	Connected(id string, actor vclock.Actor)
	// Disconnected ends it: what was under way, either way, may be lost.
	Disconnected(id string)
	// Receive takes the next message of a connected member, for the machine to keep. An
	// error ends the stream, and another is opened after a while.
	Receive(from string, message []byte) error
	// Next yields the next message for a connected member, of 1 to
	// server.MaxPeerMessage bytes; false: there is none now. It must not be changed
	// afterwards.
	Next(to string) ([]byte, bool)
}

// linksConfig is what links needs; heard and stored may be left out.
type linksConfig struct {
	actor    vclock.Actor // this start of the process
	machines map[server.Channel]machine
	// address is where a member is; empty: that is not known.
	address func(id string) string
	// dial makes a connection for one stream, which is the links' to close. It does no I/O.
	dial func(address string) (*grpc.ClientConn, error)
	// vouch returns an error unless the caller, whose context it is, may speak for a member.
	vouch func(ctx context.Context, id, address string) error
	// heard is told each higher epoch that a member has told of. It must not block.
	heard func(epoch uint32)
	// stored, of a channel whose machine is kept on disk, returns what is closed once all
	// that the machine has taken so far is there; nil: it is. Until then what it says is held
	// back. It is called with mu held. May be left out.
	stored map[server.Channel]func() <-chan struct{}
	clock  clock.Clock
	log    *slog.Logger

	// For tests, to show what breaks without a rule: stale lets a stream count that
	// another has replaced, strangers lets everybody in.
	stale, strangers bool
}

// links keeps one ordered stream to each other member, and drives the machines over
// them. Of two members the one with the smaller server id calls. A new stream replaces
// the one before. Its methods are safe for concurrent use; none but close blocks.
type links struct {
	cfg      linksConfig
	channels []server.Channel // the machines', in order
	ctx      context.Context  // ends with the links
	cancel   context.CancelCauseFunc
	running  sync.WaitGroup // begun with mu held, and only while ctx has not ended

	// mu guards what follows, and everything in the machines. It is never held while
	// anything is sent, received, dialed, logged or written to a disk.
	mu       sync.Mutex
	cluster  leases.ID
	self     string // the node's own server id
	epoch    uint32 // the highest that it or a member has seen
	partners map[string]*partner
	counts   linkCounts
}

// linkCounts is what has happened since the node's start.
type linkCounts struct {
	opened  uint64 // streams
	refused uint64 // calls of others
	failed  uint64 // streams that ended because a machine refused a message
}

// partner is another member, from when the node has heard that it is one until it is
// none any more.
type partner struct {
	id     string
	ctx    context.Context // ends with the membership
	cancel context.CancelCauseFunc
	link   *link // the stream that counts; nil: it is not connected; guarded by the links' mu
}

// newLinks returns links without members, which end with ctx, or by close.
func newLinks(ctx context.Context, cfg linksConfig) *links {
	if cfg.heard == nil {
		cfg.heard = func(uint32) {}
	}
	l := &links{cfg: cfg, channels: slices.Sorted(maps.Keys(cfg.machines)), partners: map[string]*partner{}}
	l.ctx, l.cancel = context.WithCancelCause(ctx)
	return l
}

// close ends all streams and waits for their goroutines, until ctx ends. The handlers
// of accepted streams are the server's to wait for. It is idempotent.
func (l *links) close(ctx context.Context) error {
	l.mu.Lock()
	l.cancel(leases.ErrClosed) // from now on nothing begins
	for _, id := range slices.Sorted(maps.Keys(l.partners)) {
		l.remove(l.partners[id], leases.ErrClosed)
	}
	l.mu.Unlock()
	return wait(ctx, &l.running, "the streams to the other members")
}

// with calls f, which may call the machines and does not block, and lets what they
// have to say go out.
func (l *links) with(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
	l.wake()
}

// quietly is with for what gives the machines nothing to say.
func (l *links) quietly(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// wake is called with mu held.
func (l *links) wake() {
	for _, p := range l.partners {
		if p.link != nil {
			p.link.wake()
		}
	}
}

// setMembers tells the server ids of the present members, and under which of them, and
// in which cluster, this node is one. A node that is no member has no streams; nor has
// one that goes on under another id until it is a member as such.
func (l *links) setMembers(cluster leases.ID, self string, ids []string) {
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
	l.cluster, l.self = cluster, self
	for _, id := range slices.Sorted(maps.Keys(l.partners)) {
		if renamed || !others[id] {
			l.remove(l.partners[id], notMember(id))
		}
	}
	for id, other := range others {
		if other && l.partners[id] == nil {
			l.add(id)
		}
	}
}

func notMember(id string) error {
	return &leases.UnavailableError{Reason: id + " is no member that this node knows of (yet); try again"}
}

// add is called with mu held.
func (l *links) add(id string) {
	p := &partner{id: id}
	p.ctx, p.cancel = context.WithCancelCause(l.ctx)
	l.partners[id] = p
	if l.self < id {
		l.running.Go(func() { l.keep(p) })
	}
}

// remove is called with mu held.
func (l *links) remove(p *partner, why error) {
	p.cancel(why)
	l.drop(p, why)
	delete(l.partners, p.id)
}

// sawEpoch tells the members of an authority epoch that this node has seen. It reports
// whether that is higher than all before.
func (l *links) sawEpoch(epoch uint32) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if epoch <= l.epoch {
		return false
	}
	l.epoch = epoch
	l.wake()
	return true
}

// hear takes an epoch of which a member has told.
func (l *links) hear(epoch uint32) {
	if l.sawEpoch(epoch) {
		l.cfg.heard(epoch)
	}
}

// connected returns the server ids of the members to which there is a stream, sorted.
func (l *links) connected() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var ids []string
	for id, p := range l.partners {
		if p.link != nil {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}

func (l *links) counted() linkCounts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

// opening is how the node introduces itself to a member.
func (l *links) opening(to string) server.PeerHandshake {
	l.mu.Lock()
	defer l.mu.Unlock()
	return server.PeerHandshake{Cluster: l.cluster, From: l.self, To: to, Actor: l.cfg.actor, Epoch: l.epoch}
}

// accept serves the call of another member: it is the handler of coordd.peer.v1's
// Stream, and returns when the stream has ended.
func (l *links) accept(stream peerv1.Peer_StreamServer) error {
	mine := l.opening("")
	if mine.Cluster.IsZero() {
		return &leases.UnavailableError{Reason: "this node belongs to no cluster yet"}
	}
	var p *partner
	s, err := server.AcceptPeerStream(stream, mine, func(theirs server.PeerHandshake) (err error) {
		p, err = l.admit(stream.Context(), theirs)
		return err
	})
	if err != nil {
		l.mu.Lock()
		l.counts.refused++
		l.mu.Unlock()
		l.cfg.log.Debug("refused the stream of another node", "err", err)
		return err
	}
	return l.run(p, s)
}

// admit returns the member that introduces itself. It changes nothing.
func (l *links) admit(ctx context.Context, theirs server.PeerHandshake) (*partner, error) {
	l.mu.Lock()
	p, self := l.partners[theirs.From], l.self
	if p == nil && l.cfg.strangers && l.ctx.Err() == nil {
		l.add(theirs.From)
		p = l.partners[theirs.From]
	}
	l.mu.Unlock()
	switch {
	case p == nil:
		return nil, notMember(theirs.From)
	case theirs.From > self:
		return nil, &leases.InvalidError{Field: "caller", Value: clip(theirs.From), Want: "the one of two members with the smaller server id: " + self + " calls"}
	}
	address := l.cfg.address(p.id)
	if address == "" {
		return nil, unknownAddress(p.id)
	}
	return p, l.cfg.vouch(ctx, p.id, address)
}

func unknownAddress(id string) error {
	return &leases.UnavailableError{Reason: fmt.Sprintf("the address of %s is not known yet", id)}
}
