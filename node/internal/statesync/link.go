package statesync

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// The redial delay doubles from minRedial to maxRedial. A long-lived stream resets it.
const (
	minRedial = 100 * time.Millisecond
	maxRedial = 5 * time.Second
)

var errReplaced = &leases.UnavailableError{Reason: "the peer opened another stream"}

// link is a stream to one member, with one receiving goroutine and one sender per channel.
type link struct {
	remote    *remote
	stream    *server.PeerStream
	wakes     map[server.Channel]chan struct{} // signals that there may be something to send
	sentEpoch uint32                           // highest epoch sent; guarded by linkSet.mu
}

func (k *link) wake() {
	for _, w := range k.wakes {
		await.Signal(w)
	}
}

// dialLoop keeps a stream to a member open until the member is removed.
func (l *linkSet) dialLoop(p *remote) {
	pause := minRedial
	for p.ctx.Err() == nil {
		began := l.cfg.clock.Now()
		err := l.connect(p)
		now := l.cfg.clock.Now()
		if now.Sub(began) > 2*maxRedial {
			pause = minRedial
		}
		// Jitter keeps members from redialing in lockstep after a partition.
		next := pause/2 + rand.N(pause/2)
		pause = min(2*pause, maxRedial)
		l.cfg.log.Debug("no stream to member", "member", p.id, "retry_in", next, "err", err)
		_ = clock.Wait(p.ctx, l.cfg.clock, now.Add(next))
	}
}

// connect opens a stream and serves it until it ends. Each stream has its own connection, so that
// large messages cannot delay quorum checks and each dial resolves the address again.
func (l *linkSet) connect(p *remote) error {
	address := l.cfg.address(p.id)
	if address == "" {
		return unknownAddress(p.id)
	}

	conn, err := l.cfg.dial(address)
	if err != nil {
		return err
	}
	defer conn.Close()
	s, err := server.OpenPeerStream(p.ctx, conn, l.handshake(p.id))
	if err != nil {
		return err
	}
	return l.run(p, s)
}

// run serves a stream until it ends and returns the cause.
func (l *linkSet) run(p *remote, s *server.PeerStream) error {
	l.receiveEpoch(s.Peer().Epoch) // before the replicas receive anything
	k, err := l.attach(p, s)
	if err != nil {
		s.Close(err)
		return err
	}

	l.cfg.log.Debug("peer stream opened", "member", p.id, "actor", s.Peer().Actor)
	select {
	case <-s.Done():
	case <-p.ctx.Done():
		s.Close(context.Cause(p.ctx))
	}

	l.detach(k)
	l.cfg.log.Debug("peer stream closed", "member", p.id, "err", s.Err())
	return s.Err()
}

// attach makes s the member's current stream and closes the previous one.
func (l *linkSet) attach(p *remote, s *server.PeerStream) (*link, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil || l.remotes[p.id] != p {
		return nil, notMember(p.id)
	}

	l.drop(p, errReplaced)
	k := &link{remote: p, stream: s, wakes: map[server.Channel]chan struct{}{}}
	p.link, p.totals = k, s.Peer().Totals
	l.counts.opened++
	for _, c := range l.channels {
		l.cfg.replicas[c].Connected(p.id, s.Peer().Actor)
	}

	for _, c := range l.channels {
		wake := make(chan struct{}, 1)
		k.wakes[c] = wake
		l.running.Go(func() { l.send(k, c, wake) })
	}

	l.running.Go(func() { l.receive(k) })
	return k, nil
}

func (l *linkSet) detach(k *link) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k.remote.link == k {
		l.drop(k.remote, k.stream.Err())
	}
}

// drop closes the stream to a member, if any. The caller must hold mu.
func (l *linkSet) drop(p *remote, reason error) {
	if p.link == nil {
		return
	}
	p.link.stream.Close(reason)
	p.downSince = l.cfg.clock.Now()
	p.link = nil
	for _, c := range l.channels {
		l.cfg.replicas[c].Disconnected(p.id)
	}
}

// current reports whether k is still its member's stream. The caller must hold mu.
func (l *linkSet) current(k *link) bool {
	return !l.cfg.rules.On(rules.StreamCurrent) || k.remote.link == k
}

func (l *linkSet) receive(k *link) {
	for {
		c, message, err := k.stream.Receive(l.receiveEpoch)
		if err != nil {
			return
		}
		if err := l.deliver(k, c, message); err != nil {
			k.stream.Close(err)
			return
		}
	}
}

// deliver passes a message to its replica. An error closes the stream.
func (l *linkSet) deliver(k *link, c server.Channel, message []byte) error {
	err, rejected := l.dispatch(k, c, message)
	if rejected {
		l.cfg.log.Warn("closing peer stream after invalid message", "member", k.remote.id, "channel", c,
			"bytes", len(message), "err", err)
	}
	return err
}

func (l *linkSet) dispatch(k *link, c server.Channel, message []byte) (err error, rejected bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.current(k) {
		return errReplaced, false
	}

	m := l.cfg.replicas[c]
	if m == nil {
		return &leases.InvalidError{Field: "channel", Value: "unused", Want: "a channel that this node supports"}, false
	}
	if err = m.Receive(k.remote.id, message); err != nil {
		l.counts.failed++
		return err, true
	}

	l.wake()
	return nil, false
}

// send sends a replica's messages as fast as the stream accepts them. At most one message or one
// batch per channel is pending.
func (l *linkSet) send(k *link, c server.Channel, wake <-chan struct{}) {
	for {
		b := l.next(k, c)
		for b.isEmpty() {
			if !k.await(wake) {
				return
			}
			b = l.next(k, c)
		}
		if b.stored != nil && !k.await(b.stored) {
			return
		}
		if err := k.send(c, b); err != nil {
			if errors.Is(err, leases.ErrInvalid) {
				l.cfg.log.Error("failed to send message to member", "member", k.remote.id, "channel", c, "err", err)
			}
			k.stream.Close(err)
			return
		}
	}
}

// await waits for a signal. It returns false if the stream ends first.
func (k *link) await(what <-chan struct{}) bool {
	select {
	case <-what:
		return true
	case <-k.stream.Done():
		return false
	}
}

func (k *link) send(c server.Channel, b outbound) error {
	if b.epoch > 0 {
		return k.stream.SendEpoch(b.epoch)
	}
	for _, m := range b.messages {
		if err := k.stream.Send(c, m); err != nil {
			return err
		}
	}
	return nil
}

// outbound is the next item to send on a channel: an epoch, messages or nothing.
type outbound struct {
	epoch    uint32
	messages [][]byte
	stored   <-chan struct{} // if not nil, wait for it before sending
}

func (o outbound) isEmpty() bool { return o.epoch == 0 && len(o.messages) == 0 }

// maxBatchBytes is the soft limit for messages that wait for the same disk write. Without batching,
// each message would wait for its own write.
const maxBatchBytes = 256 << 10

func (l *linkSet) next(k *link, c server.Channel) (b outbound) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.current(k) {
		return b
	}
	if l.epoch > max(k.sentEpoch, k.stream.Peer().Epoch) {
		k.sentEpoch = l.epoch
		b.epoch = l.epoch
		return b
	}
	if stored := l.cfg.stored[c]; stored != nil {
		b.stored = stored()
	}

	for size := 0; size < maxBatchBytes; {
		m, ok := l.cfg.replicas[c].Next(k.remote.id)
		if !ok {
			break
		}
		b.messages, size = append(b.messages, m), size+len(m)
		if b.stored == nil {
			break
		}
	}
	return b
}
