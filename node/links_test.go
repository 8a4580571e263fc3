package node

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
	"github.com/coordd/coordd/transport/server"
	"github.com/coordd/coordd/vclock"
)

// numbers is a machine that numbers what it sends to each member, from 1 in each
// stream, and finds fault with what comes in out of order. All of it is guarded by the
// links' mu.
type numbers struct {
	streams map[string]*numberedStream // by member
	history []string                   // of them
	faults  []string
	size    int                        // of a message; at least 8
	refuse  func(number uint64) error  // nil: nothing is refused
	talks   func(to string) (n uint64) // how many messages are for a member
}

type numberedStream struct {
	actor          vclock.Actor
	sent, received uint64
}

func newNumbers() *numbers {
	return &numbers{streams: map[string]*numberedStream{}, size: 8, talks: func(string) uint64 { return 0 }}
}

func (n *numbers) Connected(id string, actor vclock.Actor) {
	if n.streams[id] != nil {
		n.faults = append(n.faults, id+" was connected already")
	}
	n.streams[id] = &numberedStream{actor: actor}
	n.history = append(n.history, "+"+id)
}

func (n *numbers) Disconnected(id string) {
	if n.streams[id] == nil {
		n.faults = append(n.faults, id+" was not connected")
	}
	delete(n.streams, id)
	n.history = append(n.history, "-"+id)
}

func (n *numbers) Receive(from string, message []byte) error {
	s, number := n.streams[from], binary.BigEndian.Uint64(message)
	switch {
	case s == nil:
		n.faults = append(n.faults, fmt.Sprintf("message %d of %s, which is not connected", number, from))
	case number != s.received+1:
		n.faults = append(n.faults, fmt.Sprintf("message %d of %s, after %d", number, from, s.received))
	case n.refuse != nil && n.refuse(number) != nil:
		return n.refuse(number)
	default:
		s.received++
	}
	return nil
}

func (n *numbers) Next(to string) ([]byte, bool) {
	s := n.streams[to]
	if s == nil {
		n.faults = append(n.faults, "asked what there is for "+to+", which is not connected")
		return nil, false
	}
	if s.sent >= n.talks(to) {
		return nil, false
	}
	s.sent++
	return numberedMessage(s.sent, n.size), true
}

func numberedMessage(number uint64, size int) []byte {
	return append(binary.BigEndian.AppendUint64(nil, number), make([]byte, size-8)...)
}

// linked is a member with its links, and numbers on both channels.
type linked struct {
	*links
	id       string
	actor    vclock.Actor
	channels [2]*numbers
	heard    chan uint32
	t        *testing.T
	server   *server.Server
}

var linkedCluster = leases.ID{7}

func hostOf(id string) string { return id[:1] }

// linkUp starts a member "x.1" on the host "x", which knows of no members yet.
func linkUp(t *testing.T, f *memnet.Fabric, id string, changes ...func(*linksConfig)) *linked {
	t.Helper()
	h := f.Host(hostOf(id))
	k := &linked{id: id, actor: vclock.NewActor(), channels: [2]*numbers{newNumbers(), newNumbers()}, heard: make(chan uint32, 100), t: t}
	cfg := linksConfig{
		actor:    k.actor,
		machines: map[server.Channel]machine{server.Checkpoints: k.channels[0], server.Topics: k.channels[1]},
		address:  func(id string) string { return hostOf(id) + ":7420" },
		dial:     func(address string) (*grpc.ClientConn, error) { return transport.NewClientConn(address, nil, h) },
		vouch:    vouched,
		heard:    func(epoch uint32) { k.heard <- epoch },
		clock:    clock.NewRuntime(), log: slog.New(slog.DiscardHandler),
	}
	for _, change := range changes {
		change(&cfg)
	}
	k.links = newLinks(context.Background(), cfg)
	listener, err := h.Listen(t.Context(), hostOf(id)+":7420")
	if err != nil {
		t.Fatal(err)
	}
	k.server = server.New(server.Config{
		Listener: listener, Peer: &streamPeer{links: k.links}, AcceptRaft: func(mux.Hello) error { return errors.New("none here") },
	})
	k.server.Start()
	return k
}

type streamPeer struct {
	peerv1.UnimplementedPeerServer
	links *links
}

func (p *streamPeer) Stream(s peerv1.Peer_StreamServer) error { return p.links.accept(s) }

// stop ends a member, and tells what its machines have found fault with.
func (k *linked) stop() {
	k.t.Helper()
	if err := errors.Join(k.close(context.Background()), k.server.Close(context.Background())); err != nil {
		k.t.Errorf("closing %s: %v", k.id, err)
	}
	if got := k.connected(); len(got) != 0 {
		k.t.Errorf("%s is connected to %v although it has ended", k.id, got)
	}
	for i, c := range k.channels {
		if len(c.faults) > 0 || len(c.streams) > 0 {
			k.t.Errorf("%s, channel %d: %d streams are left, and there were the faults %q", k.id, i+1, len(c.streams), c.faults[:min(len(c.faults), 5)])
		}
	}
}

// talk lets both machines send so many messages to each member in a stream.
func (k *linked) talk(n uint64) {
	k.with(func() {
		for _, c := range k.channels {
			c.talks = func(string) uint64 { return n }
		}
	})
}

// received is how many messages of a member have come in on both channels.
func (k *linked) received(from string) (n uint64) {
	k.with(func() {
		for _, c := range k.channels {
			if s := c.streams[from]; s != nil {
				n += s.received
			}
		}
	})
	return n
}

// history is what the machines were told of one member's streams, or of all.
func (k *linked) history(of string) (told string) {
	k.with(func() {
		if !slices.Equal(k.channels[0].history, k.channels[1].history) {
			k.t.Errorf("%s: the machines were told %v and %v", k.id, k.channels[0].history, k.channels[1].history)
		}
		for _, h := range k.channels[0].history {
			if strings.HasSuffix(h, of) {
				told += h + " "
			}
		}
	})
	return strings.TrimSpace(told)
}

// acquaint makes members of some of those that there are.
func acquaint(all ...*linked) {
	var ids []string
	for _, k := range all {
		ids = append(ids, k.id)
	}
	for _, k := range all {
		k.setMembers(linkedCluster, k.id, ids)
	}
}

// eventually waits, in virtual time, until a condition holds.
func eventually(t *testing.T, within time.Duration, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(within); ; time.Sleep(10 * time.Millisecond) {
		synctest.Wait()
		if holds() {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("not within %v: %s", within, what)
		}
	}
}

func allConnected(all ...*linked) func() bool {
	return func() bool {
		for _, k := range all {
			if len(k.connected()) != len(all)-1 {
				return false
			}
		}
		return true
	}
}

// three are members that know of each other, and are connected.
func three(t *testing.T, f *memnet.Fabric) (a, b, c *linked) {
	t.Helper()
	a, b, c = linkUp(t, f, "a.1"), linkUp(t, f, "b.1"), linkUp(t, f, "c.1")
	acquaint(a, b, c)
	eventually(t, 2*time.Second, "all are connected", allConnected(a, b, c))
	return a, b, c
}

// callAs opens a stream by hand.
func callAs(t *testing.T, f *memnet.Fabric, from *server.PeerHandshake, to *linked) (*server.PeerStream, error) {
	t.Helper()
	conn, err := transport.NewClientConn(hostOf(to.id)+":7420", nil, f.Host(hostOf(from.From)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return server.OpenPeerStream(t.Context(), conn, *from)
}

func opens(from string, to *linked) *server.PeerHandshake {
	return &server.PeerHandshake{Cluster: linkedCluster, From: from, To: to.id, Actor: vclock.NewActor()}
}

func TestLinksConnectMembers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, b, c := three(t, memnet.New(1))
		defer func() { a.stop(); b.stop(); c.stop() }()
		b.channels[1].size = 70_000
		for _, k := range []*linked{a, b, c} {
			k.talk(50)
		}
		eventually(t, time.Second, "everybody has heard everybody", func() bool {
			return a.received("b.1") == 100 && a.received("c.1") == 100 && b.received("a.1") == 100 && b.received("c.1") == 100 && c.received("a.1") == 100 && c.received("b.1") == 100
		})
		for _, k := range []*linked{a, b, c} {
			if got := k.counted(); got != (linkCounts{opened: 2}) {
				t.Errorf("%s: got %+v, want two streams, and that nobody was refused", k.id, got)
			}
		}
		c.with(func() {
			if got := c.channels[0].streams["a.1"].actor; got != a.actor {
				t.Errorf("the actor of a.1: got %v, want %v", got, a.actor)
			}
		})
	})
}

// A member that is cut off is noticed, and called again when it can be reached.
func TestLinksPartition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, b, c := three(t, f)
		defer func() { a.stop(); b.stop(); c.stop() }()
		for _, k := range []*linked{a, b, c} {
			k.talk(20)
		}
		f.Partition([]string{"a"}, []string{"b", "c"})
		eventually(t, 16*time.Second, "the members notice", func() bool {
			return len(a.connected()) == 0 && fmt.Sprint(b.connected(), c.connected()) == "[c.1] [b.1]"
		})
		time.Sleep(time.Minute)
		f.HealAll()
		eventually(t, 8*time.Second, "all are connected again", allConnected(a, b, c))
		eventually(t, time.Second, "both sides have begun anew", func() bool { return a.received("b.1") == 40 && b.received("a.1") == 40 })
		if got := b.history("a.1"); got != "+a.1 -a.1 +a.1" {
			t.Errorf("b.1 was told %s of a.1", got)
		}
		if got := b.history("c.1"); got != "+c.1" {
			t.Errorf("b.1 was told %s of c.1, from which it was not cut off", got)
		}
	})
}

// A new stream takes the place of the one before, of which nothing counts any more,
// what has come in already neither.
func TestLinksReplace(t *testing.T) {
	for _, stale := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			b := linkUp(t, f, "b.1", func(cfg *linksConfig) { cfg.stale = stale })
			b.setMembers(linkedCluster, "b.1", []string{"a.1", "b.1"})
			first, err := callAs(t, f, opens("a.1", b), b)
			if err != nil {
				t.Fatal(err)
			}
			if err := first.Send(server.Topics, numberedMessage(1, 8)); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			b.mu.Lock()
			old := b.partners["a.1"].link
			b.mu.Unlock()
			again := opens("a.1", b)
			second, err := callAs(t, f, again, b)
			if err != nil {
				t.Fatal(err)
			}
			if _, _, err := first.Receive(func(uint32) {}); !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "another stream") {
				t.Errorf("the stream before: got %v, want that another has been opened", err)
			}
			synctest.Wait()
			if got := b.history("a.1"); got != "+a.1 -a.1 +a.1" {
				t.Errorf("the machines were told %s", got)
			}
			b.with(func() {
				if got := b.channels[0].streams["a.1"].actor; got != again.Actor {
					t.Errorf("got the actor %v, want the new one %v", got, again.Actor)
				}
			})
			if err := b.deliver(old, server.Topics, numberedMessage(2, 8)); (err == nil) != stale {
				t.Errorf("a message of the stream before: got %v", err)
			}
			b.with(func() {
				if got := len(b.channels[1].faults); (got > 0) != stale {
					t.Errorf("with stale %v the machine has found %d faults", stale, got)
				}
			})
			second.Close(nil)
			synctest.Wait()
			if stale {
				b.channels[0].faults, b.channels[1].faults = nil, nil
			}
			b.stop()
		})
	}
}

// Who is taken out of the members is disconnected and let in no more; who comes back
// is connected anew.
func TestLinksFollowTheMembers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, b, c := three(t, memnet.New(1))
		defer func() { a.stop(); b.stop(); c.stop() }()
		a.setMembers(linkedCluster, "a.1", []string{"a.1", "b.1"})
		c.setMembers(linkedCluster, "c.1", []string{"a.1", "b.1"}) // it has been removed itself
		if got := fmt.Sprint(a.connected(), c.connected()); got != "[b.1] []" {
			t.Errorf("got the streams %v", got)
		}
		b.setMembers(linkedCluster, "b.1", []string{"a.1", "b.1", "c.1"}) // it does not know yet
		time.Sleep(time.Minute)
		if got := fmt.Sprint(a.connected(), b.connected(), c.connected()); got != "[b.1] [a.1] []" {
			t.Errorf("after a minute: got the streams %v", got)
		}
		if got := c.counted().refused; got < 5 || got > 30 {
			t.Errorf("c.1 was called %d times in a minute, want a call every few seconds", got)
		}
		if got := a.history(""); got != "+b.1 +c.1 -c.1" && got != "+c.1 +b.1 -c.1" {
			t.Errorf("a.1 was told %s", got)
		}
		acquaint(a, b, c)
		eventually(t, 8*time.Second, "all are connected", allConnected(a, b, c))

		// One that goes on under another id is somebody else.
		c.setMembers(linkedCluster, "c.2", []string{"a.1", "b.1", "c.1"})
		for _, k := range []*linked{a, b} {
			k.setMembers(linkedCluster, k.id, []string{"a.1", "b.1", "c.2"})
		}
		c.setMembers(linkedCluster, "c.2", []string{"a.1", "b.1", "c.2"})
		eventually(t, 8*time.Second, "it is connected by its new id", func() bool {
			return fmt.Sprint(a.connected(), c.connected()) == "[b.1 c.2] [a.1 b.1]"
		})
	})
}

func TestLinksRefuseStrangers(t *testing.T) {
	for _, tt := range []struct {
		name   string
		change func(*linksConfig)
		from   string
		want   error
		says   string
	}{
		{"a stranger", nil, "x.1", leases.ErrUnavailable, "no member"},
		{"an earlier incarnation", nil, "a.0", leases.ErrUnavailable, "no member"},
		{"a member that is to be called", nil, "c.1", leases.ErrInvalid, "caller"},
		{"a member of which nobody knows where it is", func(cfg *linksConfig) { cfg.address = func(string) string { return "" } }, "a.1", leases.ErrUnavailable, "address"},
		{"somebody else's certificate", func(cfg *linksConfig) {
			cfg.vouch = func(ctx context.Context, id, address string) error {
				if caller, ok := grpcpeer.FromContext(ctx); !ok || !strings.HasPrefix(caller.Addr.String(), "a:") || id != "a.1" || address != "a:7420" {
					return fmt.Errorf("asked about %v, %s at %s", caller, id, address)
				}
				return &leases.InvalidError{Field: "certificate"}
			}
		}, "a.1", leases.ErrInvalid, "certificate"},
		{"a stranger where all are let in", func(cfg *linksConfig) { cfg.strangers = true }, "a.7", nil, ""},
		{"a member", nil, "a.1", nil, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				b := linkUp(t, f, "b.1", func(cfg *linksConfig) {
					if tt.change != nil {
						tt.change(cfg)
					}
				})
				defer b.stop()
				if _, err := callAs(t, f, opens(tt.from, b), b); !errors.Is(err, leases.ErrUnavailable) || !strings.Contains(err.Error(), "no cluster") {
					t.Errorf("before it belongs to a cluster: got %v", err)
				}
				b.setMembers(linkedCluster, "b.1", []string{"a.1", "b.1", "c.1"})
				s, err := callAs(t, f, opens(tt.from, b), b)
				if !errors.Is(err, tt.want) || err != nil && !strings.Contains(err.Error(), tt.says) {
					t.Errorf("got %v, want %v that says %q", err, tt.want, tt.says)
				}
				synctest.Wait()
				if told := b.history(""); (told != "") != (err == nil) {
					t.Errorf("the machines were told %q", told)
				}
				if err == nil {
					s.Close(nil)
				}
			})
		})
	}
}

// Somebody who does not receive holds up nobody else, and little is kept for it.
func TestLinksSlowMember(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		b, c := linkUp(t, f, "b.1"), linkUp(t, f, "c.1")
		defer func() { b.stop(); c.stop() }()
		members := []string{"a.1", "b.1", "c.1"}
		b.setMembers(linkedCluster, "b.1", members)
		c.setMembers(linkedCluster, "c.1", members)
		slow, err := callAs(t, f, opens("a.1", b), b)
		if err != nil {
			t.Fatal(err)
		}
		defer slow.Close(nil)
		eventually(t, 2*time.Second, "c.1 is connected", func() bool { return len(b.connected()) == 2 })
		for i := range b.channels {
			b.channels[i].size = 100_000
		}
		b.talk(30)
		eventually(t, time.Second, "c.1 has received everything", func() bool { return c.received("b.1") == 60 })
		b.with(func() {
			if sent := b.channels[0].streams["a.1"].sent + b.channels[1].streams["a.1"].sent; sent < 5 || sent > 20 {
				t.Errorf("%d messages of 100 kB were taken for somebody who does not receive, want some 13", sent)
			}
		})
		for i := range 60 {
			if _, _, err := slow.Receive(func(uint32) {}); err != nil {
				t.Fatalf("when it does receive, message %d: %v", i, err)
			}
		}
	})
}

// A message that its machine refuses ends the stream, which is opened again more and
// more rarely.
func TestLinksRefusedMessage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var log strings.Builder
		a, b := linkUp(t, f, "a.1"), linkUp(t, f, "b.1", func(cfg *linksConfig) { cfg.log = slog.New(slog.NewTextHandler(&log, nil)) })
		defer func() { a.stop(); b.stop() }()
		b.channels[1].refuse = func(number uint64) error {
			if number < 3 {
				return nil
			}
			return &leases.InvalidError{Field: "digest", Value: "3", Want: "2"}
		}
		a.talk(10)
		acquaint(a, b)
		time.Sleep(time.Minute)
		synctest.Wait()
		got := b.counted()
		if got.failed != got.opened || got.opened < 10 || got.opened > 30 {
			t.Errorf("in a minute: got %+v, want that each of some 15 streams has failed", got)
		}
		if !strings.Contains(log.String(), "channel=2") || !strings.Contains(log.String(), "invalid digest") {
			t.Errorf("the log does not say what was refused: %.500s", log.String())
		}
		b.with(func() { b.channels[1].refuse = nil })
		eventually(t, 8*time.Second, "all has come in", func() bool { return b.received("a.1") == 20 })
	})
}

// The highest epoch that one has seen comes to all, also over others.
func TestLinksTellEpochs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, b, c := linkUp(t, f, "a.1"), linkUp(t, f, "b.1"), linkUp(t, f, "c.1")
		defer func() { a.stop(); b.stop(); c.stop() }()
		f.Partition([]string{"a"}, []string{"c"})
		a.sawEpoch(3)
		acquaint(a, b, c)
		tells := func(want uint32, all ...*linked) {
			t.Helper()
			for _, k := range all {
				if got := within(t, 2*time.Second, k.heard); got != want {
					t.Errorf("%s: got the epoch %d, want %d", k.id, got, want)
				}
			}
		}
		tells(3, b, c)
		c.sawEpoch(5)
		tells(5, b, a)
		for _, k := range []*linked{a, b, c} {
			if k.sawEpoch(4) {
				t.Errorf("%s takes the epoch 4 for a higher one", k.id)
			}
		}
		time.Sleep(time.Second)
		if len(a.heard)+len(b.heard)+len(c.heard) > 0 {
			t.Error("something else was heard")
		}
	})
}

// Links end at any time, and nothing begins afterwards.
func TestLinksClose(t *testing.T) {
	for _, after := range []time.Duration{0, 50 * time.Millisecond, time.Second, 20 * time.Second} {
		for _, cut := range []bool{false, true} {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				f.DelayAll(30*time.Millisecond, 0)
				a, b := linkUp(t, f, "a.1"), linkUp(t, f, "b.1")
				for _, c := range a.channels {
					c.size = 70_000
				}
				a.talk(100)
				if cut {
					f.Cut("b", "a")
				}
				acquaint(a, b)
				time.Sleep(after)
				start := time.Now()
				a.stop()
				if took := time.Since(start); took > 3*time.Second {
					t.Errorf("after %v, cut %v: closing took %v", after, cut, took)
				}
				a.setMembers(linkedCluster, "a.1", []string{"a.1", "b.1", "c.1"})
				f.HealAll()
				time.Sleep(time.Minute)
				if got := fmt.Sprint(a.connected(), b.connected()); got != "[] []" {
					t.Errorf("after %v, cut %v: got the streams %v", after, cut, got)
				}
				b.stop()
			})
		}
	}
}

// Whatever the network does, a machine sees each stream's messages from the first on,
// without a gap; and when it is well again, everybody hears everybody.
func TestLinksUnderFaults(t *testing.T) {
	for seed := range uint64(8) {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(seed)
			r := rand.New(rand.NewPCG(seed, 1))
			f.DelayAll(time.Millisecond, 20*time.Millisecond)
			all := []*linked{linkUp(t, f, "a.1"), linkUp(t, f, "b.1"), linkUp(t, f, "c.1")}
			acquaint(all...)
			for _, k := range all {
				k.channels[0].size = 66_000
			}
			for range 30 {
				x, y := all[r.IntN(3)], all[r.IntN(3)]
				switch r.IntN(8) {
				case 0, 1:
					f.Break(hostOf(x.id), hostOf(y.id))
				case 2:
					f.Cut(hostOf(x.id), hostOf(y.id))
				case 3:
					f.Partition([]string{hostOf(x.id)}, []string{hostOf(y.id)})
				case 4:
					f.HealAll()
				case 5:
					x.setMembers(linkedCluster, x.id, []string{x.id, y.id})
				default:
					acquaint(all...)
				}
				for _, k := range all {
					k.talk(uint64(r.IntN(6)))
				}
				time.Sleep(time.Duration(r.IntN(5000)) * time.Millisecond)
			}
			f.HealAll()
			acquaint(all...)
			eventually(t, 30*time.Second, fmt.Sprintf("seed %d: all are connected", seed), allConnected(all...))
			for _, k := range all {
				k.talk(6)
			}
			eventually(t, 30*time.Second, fmt.Sprintf("seed %d: everybody has heard everybody", seed), func() bool {
				return all[0].received("b.1")+all[0].received("c.1")+all[1].received("a.1")+all[1].received("c.1")+all[2].received("a.1")+all[2].received("b.1") == 72
			})
			var opened uint64
			for _, k := range all {
				opened += k.counted().opened
				k.stop()
			}
			if opened < 12 {
				t.Errorf("only %d ends of streams were opened: too little has happened", opened)
			}
			if t.Failed() {
				t.Fatalf("seed %d", seed)
			}
		})
	}
}
