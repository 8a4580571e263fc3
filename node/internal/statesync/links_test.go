package statesync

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

	"github.com/coordd/coordd/internal/protocol/rules"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
)

// seqReplica numbers its messages from 1 in each stream, and records messages that arrive out of
// order. linkSet.mu guards it.
type seqReplica struct {
	streams   map[string]*numberedStream // by member
	history   []string                   // connects and disconnects
	faults    []string
	size      int                        // of a message; at least 8
	reject    func(number uint64) error  // optional
	sendCount func(to string) (n uint64) // number of messages to send to a member
}

type numberedStream struct {
	actor          vclock.Actor
	sent, received uint64
}

func newSeqReplica() *seqReplica {
	return &seqReplica{streams: map[string]*numberedStream{}, size: 8, sendCount: func(string) uint64 { return 0 }}
}

func (n *seqReplica) Connected(id string, actor vclock.Actor) {
	if n.streams[id] != nil {
		n.faults = append(n.faults, id+" was connected already")
	}
	n.streams[id] = &numberedStream{actor: actor}
	n.history = append(n.history, "+"+id)
}

func (n *seqReplica) Disconnected(id string) {
	if n.streams[id] == nil {
		n.faults = append(n.faults, id+" was not connected")
	}
	delete(n.streams, id)
	n.history = append(n.history, "-"+id)
}

func (n *seqReplica) Receive(from string, message []byte) error {
	s, number := n.streams[from], binary.BigEndian.Uint64(message)
	switch {
	case s == nil:
		n.faults = append(n.faults, fmt.Sprintf("message %d of %s, which is not connected", number, from))
	case number != s.received+1:
		n.faults = append(n.faults, fmt.Sprintf("message %d of %s, after %d", number, from, s.received))
	case n.reject != nil && n.reject(number) != nil:
		return n.reject(number)
	default:
		s.received++
	}
	return nil
}

func (n *seqReplica) Next(to string) ([]byte, bool) {
	s := n.streams[to]
	if s == nil {
		n.faults = append(n.faults, "Next called for "+to+", which is not connected")
		return nil, false
	}
	if s.sent >= n.sendCount(to) {
		return nil, false
	}
	s.sent++
	return numberedMessage(s.sent, n.size), true
}

func numberedMessage(number uint64, size int) []byte {
	return append(binary.BigEndian.AppendUint64(nil, number), make([]byte, size-8)...)
}

// testPeer is a linkSet with a seqReplica on each channel.
type testPeer struct {
	*linkSet
	id       string
	actor    vclock.Actor
	channels [2]*seqReplica
	epochs   chan uint32
	t        *testing.T
	server   *server.Server
}

var testCluster = leases.ID{7}

func hostOf(id string) string { return id[:1] }

// startPeer starts member "x.1" on host "x", with no known members.
func startPeer(t *testing.T, f *memnet.Fabric, id string, changes ...func(*linkConfig)) *testPeer {
	t.Helper()
	h := f.Host(hostOf(id))
	k := &testPeer{
		id: id, actor: vclock.NewActor(), channels: [2]*seqReplica{newSeqReplica(), newSeqReplica()},
		epochs: make(chan uint32, 100), t: t,
	}
	cfg := linkConfig{
		actor:    k.actor,
		replicas: map[server.Channel]replica{server.Checkpoints: k.channels[0], server.Topics: k.channels[1]},
		address:  func(id string) string { return hostOf(id) + ":7420" },
		dial:     func(address string) (*grpc.ClientConn, error) { return transport.NewClientConn(address, nil, h) },
		onEpoch:  func(epoch uint32) { k.epochs <- epoch },
		clock:    clock.NewRuntime(), log: slog.New(slog.DiscardHandler),
	}
	for _, change := range changes {
		change(&cfg)
	}
	k.linkSet = newLinkSet(context.Background(), cfg)
	listener, err := h.Listen(t.Context(), hostOf(id)+":7420")
	if err != nil {
		t.Fatal(err)
	}
	k.server = server.New(server.Config{
		Listener: listener, Peer: &streamPeer{links: k.linkSet}, AcceptRaft: func(mux.Hello) error {
			return errors.New("none here")
		},
	})
	k.server.Start()
	return k
}

type streamPeer struct {
	peerv1.UnimplementedPeerServer
	links *linkSet
}

func (p *streamPeer) Stream(s peerv1.Peer_StreamServer) error { return p.links.accept(s) }

// stop closes a member and reports its replicas' faults.
func (k *testPeer) stop() {
	k.t.Helper()
	if err := errors.Join(k.close(context.Background()), k.server.Close(context.Background())); err != nil {
		k.t.Errorf("closing %s: %v", k.id, err)
	}
	if got := k.connected(); len(got) != 0 {
		k.t.Errorf("%s is connected to %v although it has ended", k.id, got)
	}
	for i, c := range k.channels {
		if len(c.faults) > 0 || len(c.streams) > 0 {
			k.t.Errorf("%s, channel %d: %d streams still open, faults: %q",
				k.id, i+1, len(c.streams), c.faults[:min(len(c.faults), 5)])
		}
	}
}

// setSendCount makes both replicas send n messages per stream.
func (k *testPeer) setSendCount(n uint64) {
	k.update(func() {
		for _, c := range k.channels {
			c.sendCount = func(string) uint64 { return n }
		}
	})
}

// received returns the number of messages from a member on both channels.
func (k *testPeer) received(from string) (n uint64) {
	k.update(func() {
		for _, c := range k.channels {
			if s := c.streams[from]; s != nil {
				n += s.received
			}
		}
	})
	return n
}

// history returns the connects and disconnects of one member, or of all if of is empty.
func (k *testPeer) history(of string) (events string) {
	k.update(func() {
		if !slices.Equal(k.channels[0].history, k.channels[1].history) {
			k.t.Errorf("%s: the replicas' histories differ: %v and %v",
				k.id, k.channels[0].history, k.channels[1].history)
		}
		for _, h := range k.channels[0].history {
			if strings.HasSuffix(h, of) {
				events += h + " "
			}
		}
	})
	return strings.TrimSpace(events)
}

func makeMembers(all ...*testPeer) {
	var ids []string
	for _, k := range all {
		ids = append(ids, k.id)
	}
	for _, k := range all {
		k.setMembers(testCluster, k.id, ids)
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

func allConnected(all ...*testPeer) func() bool {
	return func() bool {
		for _, k := range all {
			if len(k.connected()) != len(all)-1 {
				return false
			}
		}
		return true
	}
}

func startThree(t *testing.T, f *memnet.Fabric) (a, b, c *testPeer) {
	t.Helper()
	a, b, c = startPeer(t, f, "a.1"), startPeer(t, f, "b.1"), startPeer(t, f, "c.1")
	makeMembers(a, b, c)
	eventually(t, 2*time.Second, "all are connected", allConnected(a, b, c))
	return a, b, c
}

// dialAs opens a stream by hand.
func dialAs(t *testing.T, f *memnet.Fabric, from *server.PeerHandshake, to *testPeer) (*server.PeerStream, error) {
	t.Helper()
	conn, err := transport.NewClientConn(hostOf(to.id)+":7420", nil, f.Host(hostOf(from.From)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return server.OpenPeerStream(t.Context(), conn, *from)
}

func handshake(from string, to *testPeer) *server.PeerHandshake {
	return &server.PeerHandshake{Cluster: testCluster, From: from, To: to.id, Actor: vclock.NewActor()}
}

func TestLinksConnectMembers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, memnet.New(1))
		defer func() { a.stop(); b.stop(); c.stop() }()
		b.channels[1].size = 70_000
		for _, k := range []*testPeer{a, b, c} {
			k.setSendCount(50)
		}
		eventually(t, time.Second, "all messages arrive", func() bool {
			return a.received("b.1") == 100 && a.received("c.1") == 100 && b.received("a.1") == 100 &&
				b.received("c.1") == 100 && c.received("a.1") == 100 && c.received("b.1") == 100
		})
		for _, k := range []*testPeer{a, b, c} {
			if got := k.stats(); got != (linkCounts{opened: 2}) {
				t.Errorf("%s: got %+v, want two opened streams and no errors", k.id, got)
			}
		}
		c.update(func() {
			if got := c.channels[0].streams["a.1"].actor; got != a.actor {
				t.Errorf("the actor of a.1: got %v, want %v", got, a.actor)
			}
		})
	})
}

func TestLinksReconnectAfterPartition(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, b, c := startThree(t, f)
		defer func() { a.stop(); b.stop(); c.stop() }()
		for _, k := range []*testPeer{a, b, c} {
			k.setSendCount(20)
		}
		f.Partition([]string{"a"}, []string{"b", "c"})
		eventually(t, 16*time.Second, "the members notice", func() bool {
			return len(a.connected()) == 0 && fmt.Sprint(b.connected(), c.connected()) == "[c.1] [b.1]"
		})
		time.Sleep(time.Minute)
		f.HealAll()
		eventually(t, 8*time.Second, "all are connected again", allConnected(a, b, c))
		eventually(t, time.Second, "both sides start over", func() bool {
			return a.received("b.1") == 40 && b.received("a.1") == 40
		})
		if got := b.history("a.1"); got != "+a.1 -a.1 +a.1" {
			t.Errorf("history of a.1 on b.1: %s", got)
		}
		if got := b.history("c.1"); got != "+c.1" {
			t.Errorf("history of c.1 on b.1: %s, want no disconnect", got)
		}
	})
}

// Messages from a replaced stream are ignored, even if they were already received.
func TestNewStreamReplacesOld(t *testing.T) {
	for _, stale := range []bool{false, true} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			b := startPeer(t, f, "b.1", func(cfg *linkConfig) {
				if stale {
					cfg.rules = rules.Without(rules.StreamCurrent)
				}
			})
			b.setMembers(testCluster, "b.1", []string{"a.1", "b.1"})
			first, err := dialAs(t, f, handshake("a.1", b), b)
			if err != nil {
				t.Fatal(err)
			}
			if err := first.Send(server.Topics, numberedMessage(1, 8)); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			b.mu.Lock()
			old := b.remotes["a.1"].link
			b.mu.Unlock()
			again := handshake("a.1", b)
			second, err := dialAs(t, f, again, b)
			if err != nil {
				t.Fatal(err)
			}
			if _, _, err := first.Receive(func(uint32) {}); !errors.Is(err, leases.ErrUnavailable) ||
				!strings.Contains(err.Error(), "another stream") {
				t.Errorf("old stream: got %v, want errReplaced", err)
			}
			synctest.Wait()
			if got := b.history("a.1"); got != "+a.1 -a.1 +a.1" {
				t.Errorf("unexpected history: %s", got)
			}
			b.update(func() {
				if got := b.channels[0].streams["a.1"].actor; got != again.Actor {
					t.Errorf("got the actor %v, want the new one %v", got, again.Actor)
				}
			})
			if err := b.deliver(old, server.Topics, numberedMessage(2, 8)); (err == nil) != stale {
				t.Errorf("message from the old stream: got %v", err)
			}
			b.update(func() {
				if got := len(b.channels[1].faults); (got > 0) != stale {
					t.Errorf("stale streams allowed %v: got %d faults", stale, got)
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

func TestLinksFollowTheMembers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, b, c := startThree(t, memnet.New(1))
		defer func() { a.stop(); b.stop(); c.stop() }()
		a.setMembers(testCluster, "a.1", []string{"a.1", "b.1"})
		c.setMembers(testCluster, "c.1", []string{"a.1", "b.1"}) // it has been removed itself
		if got := fmt.Sprint(a.connected(), c.connected()); got != "[b.1] []" {
			t.Errorf("got the streams %v", got)
		}
		b.setMembers(testCluster, "b.1", []string{"a.1", "b.1", "c.1"}) // it does not know yet
		time.Sleep(time.Minute)
		if got := fmt.Sprint(a.connected(), b.connected(), c.connected()); got != "[b.1] [a.1] []" {
			t.Errorf("after a minute: got the streams %v", got)
		}
		if got := c.stats().rejected; got < 5 || got > 30 {
			t.Errorf("c.1 was dialed %d times in a minute, want once every few seconds", got)
		}
		if got := a.history(""); got != "+b.1 +c.1 -c.1" && got != "+c.1 +b.1 -c.1" {
			t.Errorf("history on a.1: %s", got)
		}
		makeMembers(a, b, c)
		eventually(t, 8*time.Second, "all are connected", allConnected(a, b, c))

		// A new server ID is a different member.
		c.setMembers(testCluster, "c.2", []string{"a.1", "b.1", "c.1"})
		for _, k := range []*testPeer{a, b} {
			k.setMembers(testCluster, k.id, []string{"a.1", "b.1", "c.2"})
		}
		c.setMembers(testCluster, "c.2", []string{"a.1", "b.1", "c.2"})
		eventually(t, 8*time.Second, "it is connected by its new id", func() bool {
			return fmt.Sprint(a.connected(), c.connected()) == "[b.1 c.2] [a.1 b.1]"
		})
	})
}

func TestLinksRejectNonMembers(t *testing.T) {
	for _, tt := range []struct {
		name    string
		change  func(*linkConfig)
		from    string
		want    error
		message string
	}{
		{"non-member", nil, "x.1", leases.ErrUnavailable, "not a known member"},
		{"an earlier incarnation", nil, "a.0", leases.ErrUnavailable, "not a known member"},
		{"wrong dial direction", nil, "c.1", leases.ErrInvalid, "caller"},
		{
			"unknown address", func(cfg *linkConfig) {
				cfg.address = func(string) string { return "" }
			}, "a.1", leases.ErrUnavailable, "address",
		},
		{
			"non-member with the rule disabled", func(cfg *linkConfig) {
				cfg.rules = rules.Without(rules.StreamMembers)
			}, "a.7", nil, "",
		},
		{"a member", nil, "a.1", nil, ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				b := startPeer(t, f, "b.1", func(cfg *linkConfig) {
					if tt.change != nil {
						tt.change(cfg)
					}
				})
				defer b.stop()
				if _, err := dialAs(t, f, handshake(tt.from, b), b); !errors.Is(err, leases.ErrUnavailable) ||
					!strings.Contains(err.Error(), "not joined a cluster") {
					t.Errorf("before it belongs to a cluster: got %v", err)
				}
				b.setMembers(testCluster, "b.1", []string{"a.1", "b.1", "c.1"})
				s, err := dialAs(t, f, handshake(tt.from, b), b)
				if !errors.Is(err, tt.want) || err != nil && !strings.Contains(err.Error(), tt.message) {
					t.Errorf("got %v, want %v containing %q", err, tt.want, tt.message)
				}
				synctest.Wait()
				if events := b.history(""); (events != "") != (err == nil) {
					t.Errorf("unexpected history: %q", events)
				}
				if err == nil {
					s.Close(nil)
				}
			})
		})
	}
}

func TestSlowMemberDoesNotBlockOthers(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		b, c := startPeer(t, f, "b.1"), startPeer(t, f, "c.1")
		defer func() { b.stop(); c.stop() }()
		members := []string{"a.1", "b.1", "c.1"}
		b.setMembers(testCluster, "b.1", members)
		c.setMembers(testCluster, "c.1", members)
		slow, err := dialAs(t, f, handshake("a.1", b), b)
		if err != nil {
			t.Fatal(err)
		}
		defer slow.Close(nil)
		eventually(t, 2*time.Second, "c.1 is connected", func() bool { return len(b.connected()) == 2 })
		for i := range b.channels {
			b.channels[i].size = 100_000
		}
		b.setSendCount(30)
		eventually(t, time.Second, "c.1 has received everything", func() bool { return c.received("b.1") == 60 })
		b.update(func() {
			if sent := b.channels[0].streams["a.1"].sent + b.channels[1].streams["a.1"].sent; sent < 5 || sent > 20 {
				t.Errorf("%d messages of 100 kB were buffered for a blocked peer, want about 13", sent)
			}
		})
		for i := range 60 {
			if _, _, err := slow.Receive(func(uint32) {}); err != nil {
				t.Fatalf("receive message %d: %v", i, err)
			}
		}
	})
}

// An invalid message closes the stream, which is reopened with backoff.
func TestInvalidMessageClosesStream(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var log strings.Builder
		a, b := startPeer(t, f, "a.1"), startPeer(t, f, "b.1", func(cfg *linkConfig) {
			cfg.log = slog.New(slog.NewTextHandler(&log, nil))
		})
		defer func() { a.stop(); b.stop() }()
		b.channels[1].reject = func(number uint64) error {
			if number < 3 {
				return nil
			}
			return &leases.InvalidError{Field: "digest", Value: "3", Want: "2"}
		}
		a.setSendCount(10)
		makeMembers(a, b)
		time.Sleep(time.Minute)
		synctest.Wait()
		got := b.stats()
		if got.failed != got.opened || got.opened < 10 || got.opened > 30 {
			t.Errorf("after a minute: got %+v, want about 15 streams, all failed", got)
		}
		if !strings.Contains(log.String(), "channel=2") || !strings.Contains(log.String(), "invalid digest") {
			t.Errorf("the log does not describe the invalid message: %.500s", log.String())
		}
		b.update(func() { b.channels[1].reject = nil })
		eventually(t, 8*time.Second, "all messages arrive", func() bool { return b.received("a.1") == 20 })
	})
}

func TestEpochsPropagateTransitively(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		a, b, c := startPeer(t, f, "a.1"), startPeer(t, f, "b.1"), startPeer(t, f, "c.1")
		defer func() { a.stop(); b.stop(); c.stop() }()
		f.Partition([]string{"a"}, []string{"c"})
		a.sawEpoch(3)
		makeMembers(a, b, c)
		checkEpoch := func(want uint32, all ...*testPeer) {
			t.Helper()
			for _, k := range all {
				if got := within(t, 2*time.Second, k.epochs); got != want {
					t.Errorf("%s: got the epoch %d, want %d", k.id, got, want)
				}
			}
		}
		checkEpoch(3, b, c)
		c.sawEpoch(5)
		checkEpoch(5, b, a)
		for _, k := range []*testPeer{a, b, c} {
			if k.sawEpoch(4) {
				t.Errorf("%s accepted epoch 4 as the highest", k.id)
			}
		}
		time.Sleep(time.Second)
		if len(a.epochs)+len(b.epochs)+len(c.epochs) > 0 {
			t.Error("received an unexpected epoch")
		}
	})
}

func TestLinksStayClosedAfterClose(t *testing.T) {
	for _, after := range []time.Duration{0, 50 * time.Millisecond, time.Second, 20 * time.Second} {
		for _, cut := range []bool{false, true} {
			bubble.Test(t, func(t *testing.T) {
				f := memnet.New(1)
				f.DelayAll(30*time.Millisecond, 0)
				a, b := startPeer(t, f, "a.1"), startPeer(t, f, "b.1")
				for _, c := range a.channels {
					c.size = 70_000
				}
				a.setSendCount(100)
				if cut {
					f.Cut("b", "a")
				}
				makeMembers(a, b)
				time.Sleep(after)
				start := time.Now()
				a.stop()
				if took := time.Since(start); took > 3*time.Second {
					t.Errorf("after %v, cut %v: closing took %v", after, cut, took)
				}
				a.setMembers(testCluster, "a.1", []string{"a.1", "b.1", "c.1"})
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

// Each stream delivers a gap-free prefix of its messages. After the network heals, all arrive.
func TestLinksUnderFaults(t *testing.T) {
	for seed := range tier.Seeds(t, 3, 8) {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(seed)
			r := rand.New(rand.NewPCG(seed, 1))
			f.DelayAll(time.Millisecond, 20*time.Millisecond)
			all := []*testPeer{startPeer(t, f, "a.1"), startPeer(t, f, "b.1"), startPeer(t, f, "c.1")}
			makeMembers(all...)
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
					x.setMembers(testCluster, x.id, []string{x.id, y.id})
				default:
					makeMembers(all...)
				}
				for _, k := range all {
					k.setSendCount(uint64(r.IntN(6)))
				}
				time.Sleep(time.Duration(r.IntN(5000)) * time.Millisecond)
			}
			f.HealAll()
			makeMembers(all...)
			eventually(t, 30*time.Second, fmt.Sprintf("seed %d: all are connected", seed), allConnected(all...))
			for _, k := range all {
				k.setSendCount(6)
			}
			eventually(t, 30*time.Second, fmt.Sprintf("seed %d: all messages arrive", seed), func() bool {
				return all[0].received("b.1")+all[0].received("c.1")+all[1].received("a.1")+all[1].received("c.1")+
					all[2].received("a.1")+all[2].received("b.1") == 72
			})
			var opened uint64
			for _, k := range all {
				opened += k.stats().opened
				k.stop()
			}
			if opened < 12 {
				t.Errorf("only %d streams were opened: too few faults", opened)
			}
			if t.Failed() {
				t.Fatalf("seed %d", seed)
			}
		})
	}
}

// within receives from c or fails after d.
func within[T any](t *testing.T, d time.Duration, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(d):
		t.Fatalf("no response within %v", d)
		panic("unreachable")
	}
}
