package server

import (
	"bytes"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

type oneConnListener struct {
	net.Listener
	conn net.Conn
}

func (l oneConnListener) Accept() (net.Conn, error) { return l.conn, nil }

type secureConn struct{ net.Conn }

func (secureConn) ConnectionState() tls.ConnectionState { return tls.ConnectionState{} }

// pacedPipe returns a connection of quota's rule, and a function that passes one call through it.
func pacedPipe(t *testing.T, quota *leases.Quota) (_ net.Conn, call func()) {
	near, far := net.Pipe()
	gated, _ := mux.NewGate(1, nil, slog.New(slog.DiscardHandler)).Listener(oneConnListener{conn: near}).Accept()
	mux.Authenticated(gated.LocalAddr(), quota)
	conn, _, err := muxCredentials{}.ServerHandshake(secureConn{gated})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	pass := func(sent []byte) {
		go func() {
			far.Write(sent[:4]) // splits a frame header
			far.Write(sent[4:])
		}()
		got := make([]byte, len(sent))
		if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, sent) {
			t.Fatalf("read %q and %v, want %q", got, err, sent)
		}
	}
	pass([]byte(http2.ClientPreface))
	var frames bytes.Buffer
	w := http2.NewFramer(&frames, nil)
	w.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true})
	w.WriteData(1, true, bytes.Repeat([]byte{byte(http2.FrameHeaders)}, 300))
	return conn, func() { pass(frames.Bytes()) }
}

func TestUnansweredCallsDelayNewOnes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		quota, start := &leases.Quota{Percent: 25, Rejections: semaphore.NewWeighted(unaryRejection)}, time.Now()
		_, call := pacedPipe(t, quota)
		for range maxUnanswered + 3 {
			call()
		}
		other, call := pacedPipe(t, quota)
		for range 10 * ownUnanswered { // these are answered, so they never wait
			call()
			delayIfRejected(peer.NewContext(t.Context(), &peer.Peer{LocalAddr: other.LocalAddr()}), nil)
		}
		if took := time.Since(start); took != 2*placeTimeout {
			t.Errorf("the calls began within %v, want %v", took, 2*placeTimeout)
		}
	})
}
