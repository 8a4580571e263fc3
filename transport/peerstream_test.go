package transport_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
)

var (
	callerHandshake   = server.PeerHandshake{Cluster: cluster, From: "a.1", To: "b.2", Actor: vclock.Actor{1}, Epoch: 3}
	acceptorHandshake = server.PeerHandshake{Cluster: cluster, From: "b.2", Actor: vclock.Actor{2}, Epoch: 4}
)

// acceptor is a member that accepts peer streams.
type acceptor struct {
	peerv1.UnimplementedPeerServer
	verify   func(server.PeerHandshake) error
	accepted chan *server.PeerStream
	handler  func(peerv1.Peer_StreamServer) error // if set, replaces the default handler
}

func newAcceptor() *acceptor {
	return &acceptor{
		verify: func(server.PeerHandshake) error { return nil }, accepted: make(chan *server.PeerStream, 1),
	}
}

func (a *acceptor) Stream(stream peerv1.Peer_StreamServer) error {
	if a.handler != nil {
		return a.handler(stream)
	}
	s, err := server.AcceptPeerStream(stream, acceptorHandshake, a.verify)
	if err != nil {
		return err
	}
	a.accepted <- s
	<-s.Done()
	return s.Err()
}

// withPeerConn runs test in virtual time with a connection from "a" to the acceptor "b".
func withPeerConn(t *testing.T, a *acceptor, test func(t *testing.T, f *memnet.Fabric, conn *grpc.ClientConn)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("b"), &backend{}, func(cfg *server.Config) { cfg.Peer = a })()
		conn, err := transport.NewClientConn("b:7420", nil, f.Host("a"))
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		test(t, f, conn)
	})
}

// openPair opens a stream and returns both ends.
func openPair(t *testing.T, conn *grpc.ClientConn, a *acceptor) (calling, accepting *server.PeerStream) {
	t.Helper()
	calling, err := server.OpenPeerStream(t.Context(), conn, callerHandshake)
	if err != nil {
		t.Fatal(err)
	}
	return calling, <-a.accepted
}

func TestPeerStreamExchangesHandshakes(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		defer calling.Close(nil)
		if got := accepting.Peer(); got != callerHandshake {
			t.Errorf("the accepting end: got %+v, want %+v", got, callerHandshake)
		}
		want := acceptorHandshake
		want.To = callerHandshake.From
		if got := calling.Peer(); got != want {
			t.Errorf("the calling end: got %+v, want %+v", got, want)
		}
	})
}

func TestPeerStreamKeepsOrder(t *testing.T) {
	const messages = 60
	message := func(c server.Channel, i int) []byte {
		r := rand.New(rand.NewPCG(uint64(c), uint64(i)))
		return bytes.Repeat([]byte{byte(c), byte(i)}, 1+r.IntN(1+r.IntN(200_000)))
	}
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		defer calling.Close(nil)
		var active sync.WaitGroup
		for _, end := range []*server.PeerStream{calling, accepting} {
			for _, c := range []server.Channel{server.Checkpoints, server.Topics} {
				active.Go(func() {
					for i := range messages {
						if err := end.Send(c, message(c, i)); err != nil {
							t.Errorf("channel %d, message %d: %v", c, i, err)
						}
					}
				})
			}
			active.Go(func() {
				next := map[server.Channel]int{}
				for range 2 * messages {
					c, got, err := end.Receive(func(uint32) {})
					if err != nil {
						t.Errorf("receive: %v", err)
						return
					}
					if want := message(c, next[c]); !bytes.Equal(got, want) {
						t.Errorf("channel %d, message %d: got %d bytes of %x, want %d of %x",
							c, next[c], len(got), got[:2], len(want), want[:2])
					}
					next[c]++
				}
			})
		}
		active.Wait()
	})
}

// A short message overtakes a long one on the other channel.
func TestPeerStreamIsFair(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		defer calling.Close(nil)
		var sending sync.WaitGroup
		send := func(c server.Channel, size int) {
			sending.Go(func() {
				if err := calling.Send(c, make([]byte, size)); err != nil {
					t.Errorf("channel %d: %v", c, err)
				}
			})
			synctest.Wait() // wait until it blocks
		}
		send(server.Checkpoints, 17<<20)
		send(server.Topics, 100)
		for i, want := range []server.Channel{server.Topics, server.Checkpoints} {
			if c, m, err := accepting.Receive(func(uint32) {}); err != nil || c != want {
				t.Errorf("message %d: got %d bytes of channel %d, %v, want channel %d", i, len(m), c, err, want)
			}
		}
		sending.Wait()
	})
}

func TestPeerStreamAppliesBackpressure(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		ended := make(chan error, 2)
		for _, end := range []*server.PeerStream{calling, accepting} {
			sent := 0
			go func() {
				for {
					if err := end.Send(server.Topics, make([]byte, 128<<10)); err != nil {
						ended <- err
						return
					}
					sent++
				}
			}()
			synctest.Wait()
			if sent < 4 || sent > 12 {
				t.Errorf("sent %d messages of 128 KiB to a stalled receiver, want about 8", sent)
			}
		}
		accepting.Close(&leases.HeldError{Name: "x"})
		var err error
		for err == nil { // drain the earlier messages
			_, _, err = calling.Receive(func(uint32) {})
		}
		for _, err := range []error{err, <-ended, <-ended} {
			if !errors.Is(err, leases.ErrHeld) {
				t.Errorf("got %v, want the close reason", err)
			}
		}
	})
}

func TestPeerStreamReportsFirstCloseReason(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		ended := func(what string, s *server.PeerStream, want error) {
			t.Helper()
			if _, _, err := s.Receive(func(uint32) {}); !errors.Is(err, want) || !errors.Is(s.Err(), want) {
				t.Errorf("%s: got %v and %v, want %v", what, err, s.Err(), want)
			}
			<-s.Done()
			if err := s.Send(server.Topics, []byte("x")); !errors.Is(err, want) {
				t.Errorf("%s: Send: got %v, want %v", what, err, want)
			}
		}
		calling, accepting := openPair(t, conn, a)
		accepting.Close(&leases.InvalidError{Field: "digest", Value: "1", Want: "2"})
		accepting.Close(nil)
		ended("the end that closes", accepting, leases.ErrInvalid)
		ended("the remote end", calling, leases.ErrInvalid)

		calling, accepting = openPair(t, conn, a)
		calling.Close(nil)
		ended("the calling end", calling, leases.ErrClosed)
		ended("the accepting end", accepting, leases.ErrUnavailable)
	})
}

func TestPeerStreamDeliversEpochs(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		defer calling.Close(nil)
		for _, epoch := range []uint32{5, tokens.MaxEpoch} {
			if err := calling.SendEpoch(epoch); err != nil {
				t.Fatal(err)
			}
		}
		if err := calling.SendEpoch(tokens.MaxEpoch + 1); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("an epoch out of range: got %v, want %v", err, leases.ErrInvalid)
		}
		if err := calling.Send(server.Topics, []byte("x")); err != nil {
			t.Fatal(err)
		}
		var epochs []uint32
		c, m, err := accepting.Receive(func(epoch uint32) { epochs = append(epochs, epoch) })
		if err != nil || c != server.Topics || string(m) != "x" ||
			fmt.Sprint(epochs) != fmt.Sprint([]uint32{5, tokens.MaxEpoch}) {
			t.Errorf("got %q of channel %d, %v after the epochs %d", m, c, err, epochs)
		}
	})
}

func TestPeerStreamSurvivesInvalidSends(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		calling, accepting := openPair(t, conn, a)
		defer calling.Close(nil)
		for name, err := range map[string]error{
			"no channel":         calling.Send(0, []byte("x")),
			"an unknown channel": calling.Send(server.Topics+1, []byte("x")),
			"nothing":            calling.Send(server.Topics, nil),
			"too much":           calling.Send(server.Topics, make([]byte, server.MaxPeerMessage+1)),
		} {
			if !errors.Is(err, leases.ErrInvalid) {
				t.Errorf("%s: got %v, want %v", name, err, leases.ErrInvalid)
			}
		}
		go calling.Send(server.Topics, make([]byte, server.MaxPeerMessage))
		if _, m, err := accepting.Receive(func(uint32) {}); err != nil || len(m) != server.MaxPeerMessage {
			t.Errorf("the longest message: got %d bytes, %v", len(m), err)
		}
	})
}

func handshakeFrame(change func(*peerv1.StreamHandshake)) *peerv1.StreamFrame {
	o := &peerv1.StreamHandshake{
		Cluster: cluster[:], From: "a.1", To: "b.2", Actor: bytes.Repeat([]byte{1}, 16), Epoch: 3,
	}
	change(o)
	return &peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Handshake{Handshake: o}}
}

func fragment(channel uint32, size int) *peerv1.StreamFrame {
	return &peerv1.StreamFrame{
		Frame: &peerv1.StreamFrame_Fragment{
			Fragment: &peerv1.StreamFragment{Channel: channel, Data: make([]byte, size)},
		},
	}
}

var badHandshakes = []struct {
	name     string
	frame    *peerv1.StreamFrame
	want     error
	wantText string
}{
	{"no handshake", fragment(1, 10), leases.ErrInvalid, "first frame"},
	{"nothing", &peerv1.StreamFrame{}, leases.ErrInvalid, "first frame"},
	{"no cluster", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Cluster = nil }), leases.ErrInvalid, "cluster"},
	{
		"a short cluster", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Cluster = o.Cluster[1:] }),
		leases.ErrInvalid, "cluster",
	},
	{
		"zeros for a cluster", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Cluster = make([]byte, 16) }),
		leases.ErrInvalid, "cluster",
	},
	{
		"another cluster", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Cluster = bytes.Repeat([]byte{9}, 16) }),
		leases.ErrWrongCluster, "",
	},
	{"no sender", handshakeFrame(func(o *peerv1.StreamHandshake) { o.From = "" }), leases.ErrInvalid, "server ID"},
	{
		"a long sender", handshakeFrame(func(o *peerv1.StreamHandshake) { o.From = strings.Repeat("a", 129) }),
		leases.ErrInvalid, "server ID",
	},
	{
		"the node itself", handshakeFrame(func(o *peerv1.StreamHandshake) { o.From = "b.2" }), leases.ErrInvalid,
		"recipient",
	},
	{"no recipient", handshakeFrame(func(o *peerv1.StreamHandshake) { o.To = "" }), leases.ErrInvalid, "recipient"},
	{
		"a long recipient", handshakeFrame(func(o *peerv1.StreamHandshake) { o.To = strings.Repeat("b", 500_000) }),
		leases.ErrInvalid, "recipient",
	},
	{
		"an earlier incarnation", handshakeFrame(func(o *peerv1.StreamHandshake) { o.To = "b.1" }), leases.ErrInvalid,
		"recipient",
	},
	{"no actor", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Actor = nil }), leases.ErrInvalid, "actor"},
	{
		"a long actor", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Actor = append(o.Actor, 1) }),
		leases.ErrInvalid, "actor",
	},
	{
		"zeros for an actor", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Actor = make([]byte, 16) }),
		leases.ErrInvalid, "actor",
	},
	{
		"an epoch out of range", handshakeFrame(func(o *peerv1.StreamHandshake) { o.Epoch = tokens.MaxEpoch + 1 }),
		leases.ErrInvalid, "epoch",
	},
}

func TestPeerStreamRejectsBadHandshakes(t *testing.T) {
	a := newAcceptor()
	a.verify = func(o server.PeerHandshake) error {
		t.Errorf("verify was called with %+v", o)
		return nil
	}
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		for _, tt := range badHandshakes {
			stream, err := peerv1.NewPeerClient(conn).Stream(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			stream.Send(tt.frame)
			_, err = stream.Recv()
			if err = wire.FromGRPC(err); !errors.Is(err, tt.want) || !strings.Contains(err.Error(), tt.wantText) ||
				len(err.Error()) > 500 {
				t.Errorf("%s: got %.600v, want %v that names the %s", tt.name, err, tt.want, tt.wantText)
			}
		}
	})
}

func TestPeerStreamRejectsBadHandshakeResponses(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		responded := handshakeFrame(func(o *peerv1.StreamHandshake) { o.From, o.To = "b.2", "a.1" })
		for _, tt := range append(badHandshakes[:len(badHandshakes):len(badHandshakes)], badHandshakes[0]) {
			a.handler = func(stream peerv1.Peer_StreamServer) error {
				f := proto.Clone(tt.frame).(*peerv1.StreamFrame)
				if o := f.GetHandshake(); o != nil {
					o.From, o.To = o.To, o.From
				}
				if err := stream.Send(f); err != nil {
					return err
				}
				<-stream.Context().Done()
				return nil
			}
			if s, err := server.OpenPeerStream(t.Context(), conn, callerHandshake); !errors.Is(err, tt.want) ||
				s != nil {
				t.Errorf("%s: got %v, want %v", tt.name, err, tt.want)
			}
		}
		a.handler = func(stream peerv1.Peer_StreamServer) error { return stream.Send(responded) }
		s, err := server.OpenPeerStream(t.Context(), conn, callerHandshake)
		if err != nil {
			t.Fatalf("the right response: %v", err)
		}
		s.Close(nil)
		bad := callerHandshake
		bad.Actor = vclock.Actor{}
		if _, err := server.OpenPeerStream(t.Context(), conn, bad); !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("without an actor: got %v, want %v", err, leases.ErrInvalid)
		}
	})
}

func TestPeerStreamReportsRejectionReason(t *testing.T) {
	a := newAcceptor()
	a.verify = func(server.PeerHandshake) error { return &leases.UnavailableError{Reason: "a.1 is not a member yet"} }
	withPeerConn(t, a, func(t *testing.T, f *memnet.Fabric, conn *grpc.ClientConn) {
		_, err := server.OpenPeerStream(t.Context(), conn, callerHandshake)
		var unavailable *leases.UnavailableError
		if !errors.As(err, &unavailable) || unavailable.Reason != "a.1 is not a member yet" {
			t.Errorf("got %v, want the other's reason", err)
		}
		f.Refuse("a", "b")
		f.Break("a", "b")
		synctest.Wait()
		if _, err := server.OpenPeerStream(t.Context(), conn, callerHandshake); !errors.Is(err,
			leases.ErrUnavailable) || !strings.Contains(err.Error(), "connection refused") {
			t.Errorf("unreachable peer: got %v, want connection refused", err)
		}
	})
}

func TestPeerStreamHandshakeTimesOut(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, f *memnet.Fabric, conn *grpc.ClientConn) {
		start := time.Now()
		stream, err := peerv1.NewPeerClient(conn).Stream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_, err = stream.Recv()
		if err = wire.FromGRPC(err); !errors.Is(err, leases.ErrUnavailable) || time.Since(start) != 5*time.Second {
			t.Errorf("no handshake: got %v after %v, want an end after 5s", err, time.Since(start))
		}
		a.handler = func(stream peerv1.Peer_StreamServer) error {
			<-stream.Context().Done()
			return nil
		}
		start = time.Now()
		if _, err := server.OpenPeerStream(t.Context(), conn, callerHandshake); !errors.Is(err,
			leases.ErrUnavailable) || time.Since(start) != 5*time.Second {
			t.Errorf("no response: got %v after %v, want an end after 5s", err, time.Since(start))
		}
		f.Partition([]string{"a"}, []string{"b"})
		f.Break("a", "b")
		synctest.Wait()
		start = time.Now()
		if _, err := server.OpenPeerStream(t.Context(), conn, callerHandshake); !errors.Is(err,
			leases.ErrUnavailable) || time.Since(start) > 5*time.Second {
			t.Errorf("no connection: got %v after %v, want an end after 5s", err, time.Since(start))
		}
	})
}

func TestPeerStreamEndsOnInvalidFrame(t *testing.T) {
	for _, tt := range []struct {
		name     string
		frame    *peerv1.StreamFrame
		wantText string
	}{
		{"a second handshake", handshakeFrame(func(*peerv1.StreamHandshake) {}), "handshake"},
		{"no channel", fragment(0, 1), "channel"},
		{"an unknown channel", fragment(3, 1), "channel"},
		{"an enormous channel", fragment(1<<32-1, 1), "channel"},
		{"no data", fragment(1, 0), "fragment"},
		{"a long fragment", fragment(1, 64<<10+1), "fragment"},
		{
			"an epoch out of range", &peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Epoch{Epoch: tokens.MaxEpoch + 1}},
			"epoch",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			a := newAcceptor()
			withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
				stream, err := peerv1.NewPeerClient(conn).Stream(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				stream.Send(handshakeFrame(func(*peerv1.StreamHandshake) {}))
				accepting := <-a.accepted
				stream.Recv()
				stream.Send(tt.frame)
				stream.Send(fragment(1, 1))
				if _, m, err := accepting.Receive(func(uint32) {}); !errors.Is(err, leases.ErrInvalid) ||
					!strings.Contains(err.Error(), tt.wantText) {
					t.Errorf("got the message %q, %v, want one that is invalid and names the %s", m, err, tt.wantText)
				}
				_, err = stream.Recv()
				if err = wire.FromGRPC(err); !errors.Is(err, leases.ErrInvalid) {
					t.Errorf("the sender got %v, want %v", err, leases.ErrInvalid)
				}
			})
		})
	}
}

func TestPeerStreamIgnoresAdditionsOfALaterRelease(t *testing.T) {
	a := newAcceptor()
	withPeerConn(t, a, func(t *testing.T, _ *memnet.Fabric, conn *grpc.ClientConn) {
		stream, err := peerv1.NewPeerClient(conn).Stream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		field100 := []byte{0xa0, 0x06, 1}
		stream.Send(handshakeFrame(func(h *peerv1.StreamHandshake) { h.ProtoReflect().SetUnknown(field100) }))
		accepting := <-a.accepted
		unknown := new(peerv1.StreamFrame)
		unknown.ProtoReflect().SetUnknown(field100)
		stream.Send(unknown)
		stream.Send(fragment(1, 1))
		if _, m, err := accepting.Receive(func(uint32) {}); err != nil || len(m) != 1 {
			t.Errorf("got %q, %v, want the message after the unknown frame", m, err)
		}
	})
}

func TestPeerStreamDetectsNetworkFailure(t *testing.T) {
	for _, tt := range []struct {
		name   string
		cut    func(*memnet.Fabric)
		within time.Duration
	}{
		{"reset", func(f *memnet.Fabric) { f.Break("a", "b") }, 0},
		{"partition", func(f *memnet.Fabric) { f.Partition([]string{"a"}, []string{"b"}) }, 15 * time.Second},
		{"cut inbound", func(f *memnet.Fabric) { f.Cut("b", "a") }, 15 * time.Second},
		{"cut outbound", func(f *memnet.Fabric) { f.Cut("a", "b") }, 15 * time.Second},
	} {
		t.Run(tt.name, func(t *testing.T) {
			a := newAcceptor()
			withPeerConn(t, a, func(t *testing.T, f *memnet.Fabric, conn *grpc.ClientConn) {
				calling, accepting := openPair(t, conn, a)
				time.Sleep(time.Minute) // an idle stream stays open
				if calling.Err() != nil || accepting.Err() != nil {
					t.Fatalf("before: got %v and %v, want both ends open", calling.Err(), accepting.Err())
				}
				tt.cut(f)
				start := time.Now()
				var ending sync.WaitGroup
				for _, s := range []*server.PeerStream{calling, accepting} {
					ending.Go(func() {
						if _, _, err := s.Receive(func(uint32) {}); !errors.Is(err, leases.ErrUnavailable) {
							t.Errorf("got %v, want %v", err, leases.ErrUnavailable)
						}
						if took := time.Since(start); took > tt.within {
							t.Errorf("an end noticed after %v, want at most %v", took, tt.within)
						}
					})
				}
				ending.Wait()
			})
		})
	}
}

// FuzzPeerStream checks that a node survives arbitrary frames.
func FuzzPeerStream(f *testing.F) {
	add := func(frame *peerv1.StreamFrame) {
		b, err := proto.Marshal(frame)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b, true)
		f.Add(b, false)
	}
	for _, o := range badHandshakes {
		if proto.Size(o.frame) < 1000 {
			add(o.frame)
		}
	}
	add(fragment(1, 100))
	add(fragment(3, 1))
	add(&peerv1.StreamFrame{Frame: &peerv1.StreamFrame_Epoch{Epoch: 7}})
	a := newAcceptor()
	a.handler = func(stream peerv1.Peer_StreamServer) error {
		s, err := server.AcceptPeerStream(stream, acceptorHandshake, func(server.PeerHandshake) error { return nil })
		for err == nil {
			var m []byte
			if _, m, err = s.Receive(func(uint32) {}); err == nil && len(m) == 0 {
				f.Error("got an empty message")
			}
		}
		return err
	}
	n := serve(f, &backend{}, func(cfg *server.Config) { cfg.Peer = a })
	cc := clientConn(f, n.addr, nil)
	opening, err := proto.Marshal(handshakeFrame(func(*peerv1.StreamHandshake) {}))
	if err != nil {
		f.Fatal(err)
	}
	f.Fuzz(func(t *testing.T, b []byte, opened bool) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		stream, err := cc.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			peerv1.Peer_Stream_FullMethodName, grpc.ForceCodec(rawCodec{}))
		if err != nil {
			t.Fatal(err)
		}
		if opened {
			stream.SendMsg(opening)
		}
		stream.SendMsg(b)
		stream.SendMsg(opening)
		stream.SendMsg(opening) // a second handshake ends the stream
		for err == nil {
			err = stream.RecvMsg(nil)
		}
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			t.Error("the stream did not end")
		}
	})
}
