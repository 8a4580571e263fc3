package node

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport/server"
)

// A member is called again after a pause, which doubles from minRedial to maxRedial
// unless a stream has lived for longer than that.
const (
	minRedial = 100 * time.Millisecond
	maxRedial = 5 * time.Second
)

// errReplaced is how a stream ends in whose place another has come.
var errReplaced = &leases.UnavailableError{Reason: "the other member has opened another stream"}

// link is one stream to a member, with a goroutine that receives and one for each
// channel that sends. It counts while it is its partner's.
type link struct {
	partner *partner
	stream  *server.PeerStream
	wakes   map[server.Channel]chan struct{} // each holds an element where there may be something to send
	told    uint32                           // the highest epoch that the member was told of; guarded by the links' mu
}

func (k *link) wake() {
	for _, w := range k.wakes {
		select {
		case w <- struct{}{}:
		default:
		}
	}
}

// keep calls a member again and again, until it is none any more.
func (l *links) keep(p *partner) {
	pause := minRedial
	for p.ctx.Err() == nil {
		began := l.cfg.clock.Now()
		err := l.call(p)
		now := l.cfg.clock.Now()
		if now.Sub(began) > 2*maxRedial {
			pause = minRedial
		}
		// From half of it on at random: members that were cut off together do not call together.
		next := pause/2 + rand.N(pause/2)
		pause = min(2*pause, maxRedial)
		l.cfg.log.Debug("no stream to a member", "member", p.id, "again_in", next, "err", err)
		_ = clock.Wait(p.ctx, l.cfg.clock, now.Add(next))
	}
}

// call opens a stream to a member and serves it until it ends. The connection is this
// stream's alone: what is long in it does not hold up the questions that leases wait
// for, and each call looks the address up anew.
func (l *links) call(p *partner) error {
	address := l.cfg.address(p.id)
	if address == "" {
		return unknownAddress(p.id)
	}
	conn, err := l.cfg.dial(address)
	if err != nil {
		return err
	}
	defer conn.Close()
	s, err := server.OpenPeerStream(p.ctx, conn, l.opening(p.id))
	if err != nil {
		return err
	}
	return l.run(p, s)
}

// run serves a stream until it ends, and returns why it has.
func (l *links) run(p *partner, s *server.PeerStream) error {
	l.hear(s.Peer().Epoch) // before the machines hear of anything
	k, err := l.attach(p, s)
	if err != nil {
		s.Close(err)
		return err
	}
	l.cfg.log.Info("a stream to a member has begun", "member", p.id, "actor", s.Peer().Actor)
	select {
	case <-s.Done():
	case <-p.ctx.Done():
		s.Close(context.Cause(p.ctx))
	}
	l.detach(k)
	l.cfg.log.Info("a stream to a member has ended", "member", p.id, "err", s.Err())
	return s.Err()
}

// attach lets a stream count, instead of the one before.
func (l *links) attach(p *partner, s *server.PeerStream) (*link, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ctx.Err() != nil || l.partners[p.id] != p {
		return nil, notMember(p.id)
	}
	l.drop(p, errReplaced)
	k := &link{partner: p, stream: s, wakes: map[server.Channel]chan struct{}{}}
	p.link = k
	l.counts.opened++
	for _, c := range l.channels {
		l.cfg.machines[c].Connected(p.id, s.Peer().Actor)
	}
	for _, c := range l.channels {
		wake := make(chan struct{}, 1)
		k.wakes[c] = wake
		l.running.Go(func() { l.send(k, c, wake) })
	}
	l.running.Go(func() { l.receive(k) })
	return k, nil
}

// detach notes that a stream has ended.
func (l *links) detach(k *link) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if k.partner.link == k {
		l.drop(k.partner, k.stream.Err())
	}
}

// drop ends the stream to a member, if there is one. It is called with mu held.
func (l *links) drop(p *partner, why error) {
	if p.link == nil {
		return
	}
	p.link.stream.Close(why)
	p.link = nil
	for _, c := range l.channels {
		l.cfg.machines[c].Disconnected(p.id)
	}
}

// current reports whether a stream is its partner's. It is called with mu held.
func (l *links) current(k *link) bool { return k.partner.link == k || l.cfg.stale }

// receive hands over what comes in, until the stream ends.
func (l *links) receive(k *link) {
	for {
		c, message, err := k.stream.Receive(l.hear)
		if err != nil {
			return
		}
		if err := l.deliver(k, c, message); err != nil {
			k.stream.Close(err)
			return
		}
	}
}

// deliver hands a message to its machine. What it fails with ends the stream.
func (l *links) deliver(k *link, c server.Channel, message []byte) error {
	err, refused := l.take(k, c, message)
	if refused {
		l.cfg.log.Warn("ending a stream whose message was refused", "member", k.partner.id, "channel", c, "bytes", len(message), "err", err)
	}
	return err
}

func (l *links) take(k *link, c server.Channel, message []byte) (err error, refused bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.current(k) {
		return errReplaced, false
	}
	m := l.cfg.machines[c]
	if m == nil {
		return &leases.InvalidError{Field: "channel", Value: "unused", Want: "one that this node reads"}, false
	}
	if err = m.Receive(k.partner.id, message); err != nil {
		l.counts.failed++
		return err, true
	}
	l.wake()
	return nil, false
}

// send sends what a machine has to say, as fast as the stream takes it: at most one
// message of a channel waits in it, or those that were held back together.
func (l *links) send(k *link, c server.Channel, wake <-chan struct{}) {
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
				l.cfg.log.Error("a message to a member cannot be sent", "member", k.partner.id, "channel", c, "err", err)
			}
			k.stream.Close(err)
			return
		}
	}
}

// await waits for something; false: the stream has ended before.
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

// outbound is what a stream has to send on a channel: an epoch, messages, or nothing.
type outbound struct {
	epoch    uint32
	messages [][]byte
	stored   <-chan struct{} // closed when they may be sent; nil: now
}

func (b outbound) isEmpty() bool { return b.epoch == 0 && len(b.messages) == 0 }

// maxHeld bounds the messages that wait together for the disk, but that there is one at
// least, in bytes. One after the other, each would wait for a write of its own.
const maxHeld = 256 << 10

func (l *links) next(k *link, c server.Channel) (b outbound) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.current(k) {
		return b
	}
	if l.epoch > max(k.told, k.stream.Peer().Epoch) {
		k.told, b.epoch = l.epoch, l.epoch
		return b
	}
	if stored := l.cfg.stored[c]; stored != nil {
		b.stored = stored()
	}
	for size := 0; size < maxHeld; {
		m, ok := l.cfg.machines[c].Next(k.partner.id)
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
