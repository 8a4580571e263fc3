package server

import (
	"context"
	"log/slog"
	"net"
	"testing"
	"time"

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

func TestUnansweredCallsDelayNewOnes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		quota := &leases.Quota{Percent: 25, Rejections: semaphore.NewWeighted(unaryRejection)}
		connect := func() context.Context {
			near, _ := net.Pipe()
			conn, _ := mux.NewGate(1, nil, slog.New(slog.DiscardHandler)).Listener(oneConnListener{conn: near}).Accept()
			t.Cleanup(func() { conn.Close() })
			mux.Authenticated(conn.LocalAddr(), quota)
			return peer.NewContext(t.Context(), &peer.Peer{LocalAddr: conn.LocalAddr()})
		}
		ctx, other, start := connect(), connect(), time.Now()
		for range maxUnanswered + 3 {
			if _, err := delayNewCall(ctx, nil); err != nil {
				t.Fatal(err)
			}
		}
		for range 10 * ownUnanswered { // another client of the rule, whose calls are answered
			if _, err := delayNewCall(other, nil); delayIfRejected(other, err) != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(start); took != 2*placeTimeout {
			t.Errorf("the calls began within %v, want %v", took, 2*placeTimeout)
		}
	})
}
