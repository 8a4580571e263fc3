package directory

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"

	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/transport"
)

// Dial returns a client for the peer service at an address. Its connection is shared.
func (d *Directory) Dial(address string) (peerv1.PeerClient, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	conn := d.conns[address]
	if conn == nil {
		var err error
		if conn, err = d.NewConn(address); err != nil {
			return nil, err
		}
		d.conns[address] = conn
	}
	return peerv1.NewPeerClient(conn), nil
}

// DialID is like Dial, for a server ID.
func (d *Directory) DialID(id string) (peerv1.PeerClient, error) {
	e, ok := d.Get(id)
	if !ok {
		return nil, fmt.Errorf("the address of %s is not known yet", id)
	}
	return d.Dial(e.Address)
}

// NewConn returns a connection that the caller must close.
func (d *Directory) NewConn(address string) (*grpc.ClientConn, error) {
	return transport.NewClientConn(address, d.cfg.TLS, d.cfg.Network)
}

// forwardIdleTime is far longer than a caller of Forward needs to start its call.
const forwardIdleTime = time.Minute

// forwardConn is a connection that Forward has returned.
type forwardConn struct {
	*transport.Conn
	requestedAt clock.Instant // guarded by Directory.mu
}

// takeUnusedForwardConns removes the idle connections to former members. The caller must close them. One that has
// followed a redirect may be in use long after its member has left.
func (d *Directory) takeUnusedForwardConns() (unused []*forwardConn) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for address, conn := range d.forward {
		requested := d.cfg.Clock.Now().Sub(conn.requestedAt) < forwardIdleTime
		if requested || d.hasAddress(address) || !conn.Idle() {
			continue
		}

		delete(d.forward, address)
		unused = append(unused, conn)
	}

	return unused
}

// Forward returns a shared connection for client requests to a leader or delegate.
func (d *Directory) Forward(address string) (*transport.Conn, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.forward == nil {
		return nil, leases.ErrClosed
	}
	if conn := d.forward[address]; conn != nil {
		conn.requestedAt = d.cfg.Clock.Now()
		return conn.Conn, nil
	}

	conn, err := transport.Dial(transport.DialConfig{
		Addrs: []string{address}, TLS: d.cfg.TLS, Network: d.cfg.Network, Log: d.cfg.Log, Direct: true,
	})
	if err != nil {
		return nil, err
	}

	d.forward[address] = &forwardConn{Conn: conn, requestedAt: d.cfg.Clock.Now()}
	return conn, nil
}

// DisconnectSilent ends the calls forwarded to members that have stopped responding, which keepalives
// would take 15 s to notice. It takes the addresses that it returned last time, so that it disconnects
// only once per outage.
func (d *Directory) DisconnectSilent(leader string, known []string) (silent []string) {
	for _, e := range d.Silent() {
		if e.Address == leader { // Raft still hears from it
			continue
		}
		silent = append(silent, e.Address)
		if slices.Contains(known, e.Address) {
			continue
		}
		d.mu.Lock()
		conns := slices.Collect(maps.Values(d.forward)) // any of them may have followed a redirect
		d.mu.Unlock()
		for _, conn := range conns {
			conn.Disconnect(e.Address)
		}
	}
	return silent
}

// StopForwarding closes the connections from Forward, and makes later calls fail.
func (d *Directory) StopForwarding() (err error) {
	d.mu.Lock()
	conns := d.forward
	d.forward = nil
	d.mu.Unlock()
	for _, conn := range conns {
		err = errors.Join(err, conn.Close())
	}
	return err
}

// Close closes the connections from Dial.
func (d *Directory) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for address, conn := range d.conns {
		_ = conn.Close()
		delete(d.conns, address)
	}
}
