package mux

import (
	"context"
	"crypto/tls"
	"net"
	"runtime"
	"slices"
)

// throttleHandshakes makes the handshakes of t take turns on half of the CPUs. Otherwise, when all
// clients reconnect at once, every heartbeat and arbiter call would wait behind a thousand key
// exchanges. Raft connections skip the queue. Connections must be of type *throttledConn.
func throttleHandshakes(t *tls.Config) {
	slots, next := make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)), t.GetConfigForClient
	t.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if !slices.Contains(hello.SupportedProtos, ProtoRaft) {
			conn := hello.Conn.(*throttledConn)
			select {
			case slots <- struct{}{}:
				conn.slots = slots
			case <-hello.Context().Done():
				return nil, context.Cause(hello.Context())
			}
			if _, err := conn.Conn.Write(nil); err != nil { // it was closed meanwhile
				return nil, err
			}
		}
		if next != nil {
			return next(hello)
		}
		return nil, nil
	}
}

// throttledConn holds a slot from the ClientHello until the server's response. It never does so
// while it waits for the network, so a slow client delays nobody.
type throttledConn struct {
	net.Conn
	slots chan struct{} // nil without a slot; written only during the handshake
}

func (c *throttledConn) Write(p []byte) (int, error) {
	c.release()
	return c.Conn.Write(p)
}

func (c *throttledConn) release() {
	if c.slots != nil {
		<-c.slots
		c.slots = nil
	}
}
