package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/peer"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// These are as in package admission.
const maxFailures, placeTimeout = 2048, 250 * time.Millisecond

type oneConnListener struct {
	net.Listener
	conn net.Conn
}

func (l oneConnListener) Accept() (net.Conn, error) { return l.conn, nil }

type secureConn struct{ net.Conn }

func (secureConn) ConnectionState() tls.ConnectionState { return tls.ConnectionState{} }

// pacedPipe returns a connection of quota's rule, and a function that passes one call through it.
func pacedPipe(t *testing.T, quota *quotas.Quota) (_ net.Conn, call func()) {
	near, far := net.Pipe()
	gated, _ := admission.NewGate(1, nil, slog.New(slog.DiscardHandler)).Listener(oneConnListener{conn: near}).Accept()
	admission.Authenticated(gated.LocalAddr(), quota)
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

// testDuringFlood calls test with a connection whose rule has too many failures, and no places left.
func testDuringFlood(t *testing.T, want time.Duration, test func(ctx context.Context, call func())) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		quota := &quotas.Quota{Percent: 25, Rejections: semaphore.NewWeighted(0)}
		conn, call := pacedPipe(t, quota)
		start := time.Now()
		test(peer.NewContext(t.Context(), &peer.Peer{LocalAddr: conn.LocalAddr()}), func() {
			quota.Failures.Add(time.Now(), maxFailures)
			call()
		})
		if took := time.Since(start); took != want {
			t.Errorf("the calls began within %v, want %v", took, want)
		}
	})
}

func TestMalformedCallsTakePlaces(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		quota := &quotas.Quota{Percent: 25, Rejections: semaphore.NewWeighted(2 * admission.RejectionBatch)}
		start := time.Now()
		_, call := pacedPipe(t, quota)
		for range maxFailures + 33 { // each wait pays for 16 calls, and the first finds its places
			call()
		}
		if took := time.Since(start); took != 2*placeTimeout {
			t.Errorf("the calls began within %v, want %v", took, 2*placeTimeout)
		}
	})
}

func TestValidCallsAreNotDelayed(t *testing.T) {
	const admitAfter = time.Millisecond
	testDuringFlood(t, 3*admitAfter, func(ctx context.Context, call func()) {
		for range 100 { // every 33rd waits for the earlier ones to be admitted, but not to end
			call()
			time.AfterFunc(admitAfter, func() { serveAdmitted(ctx, "", func() error { <-ctx.Done(); return nil }) })
		}
	})
}

func TestCanceledCallsDelayLaterOnes(t *testing.T) {
	testDuringFlood(t, 2*time.Second, func(ctx context.Context, call func()) {
		ctx, cancel := context.WithCancel(ctx)
		for range 90 { // the last 32 are allowed, and each second forgives as many
			call()
			go serveAdmitted(ctx, "", func() error { <-ctx.Done(); return ctx.Err() })
			synctest.Wait()
		}
		cancel()
		synctest.Wait()
		for range 3 {
			call()
		}
	})
}

func TestSessionPausesOnlyForItsSecondBatch(t *testing.T) {
	ss := &serverStream{out: newOutbox()}
	for rejections, want := range map[int64]bool{128: false, 255: false, 256: true} {
		if ss.out.rejections.Store(rejections); ss.mustPause() != want {
			t.Errorf("%d rejections: got pause %v, want %v", rejections, !want, want)
		}
	}
}

func TestPanicEndsACall(t *testing.T) {
	quota := &quotas.Quota{Percent: 25}
	conn, _ := pacedPipe(t, quota)
	ctx := peer.NewContext(t.Context(), &peer.Peer{LocalAddr: conn.LocalAddr()})
	for range admission.OwnCalls + 1 {
		func() {
			defer func() { _ = recover() }() // as streamInterceptor does
			serveAdmitted(ctx, "", func() error { panic("handler") })
		}()
	}
	if got := quota.Calls[quotas.OtherCall].Load(); got != 0 {
		t.Errorf("got %d calls in progress, want 0", got)
	}
}
