package links

import (
	"context"
	"net"
	"sync"
	"time"
)

const (
	// sendBuffer is the number of bytes a cut link buffers before writes block, similar to a
	// socket.
	sendBuffer = 64 << 10
	// flushTimeout limits the write of buffered data after a link is healed.
	flushTimeout = 5 * time.Second
)

// conn is one end of a connection. While its link is cut, it holds back data in both directions. If
// both ends are in this process, only the dialing end does so.
type conn struct {
	net.Conn
	host *Host
	to   string // the dialed host; empty if unknown or if the connection was accepted

	// Guarded by Network.mu.
	closed                      bool   // set by Close or Network.Kill
	exempt                      bool   // set by Network.Exempt
	unsent                      []byte // written while the link was cut
	readDeadline, writeDeadline time.Time

	writeMu sync.Mutex // serializes writes to the socket

	readMu  sync.Mutex // serializes Read and guards the fields below
	held    []byte     // received while the link was cut
	heldErr error      // the read error that follows held
}

func (c *conn) Read(b []byte) (int, error) {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	if len(c.held) == 0 && c.heldErr == nil {
		k, err := c.Conn.Read(b)
		if timeout, ok := err.(net.Error); k == 0 && ok && timeout.Timeout() || c.deliverable() {
			return k, err
		}
		c.held = append(c.held[:0], b[:k]...)
		c.heldErr = err
	}

	err := c.await(&c.readDeadline, func() bool { return !c.blocked() })
	if err != nil {
		return 0, err
	}

	k := copy(b, c.held)
	c.held = c.held[k:]
	if len(c.held) > 0 {
		return k, nil
	}

	err = c.heldErr
	c.heldErr = nil
	return k, err
}

// Write returns once b is sent or, on a cut link, buffered.
func (c *conn) Write(b []byte) (n int, err error) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	blocked := false
	err = c.await(&c.writeDeadline, func() bool {
		blocked = c.blocked()
		if !blocked {
			return true
		}
		k := min(len(b)-n, sendBuffer-len(c.unsent))
		c.unsent = append(c.unsent, b[n:n+k]...)
		n += k
		return n == len(b)
	})
	if err == nil && !blocked {
		err = c.flush()
	}
	if err != nil || blocked {
		return n, err
	}

	k, err := c.Conn.Write(b[n:])
	return n + k, err
}

// flush sends the buffered data. It requires writeMu.
func (c *conn) flush() error {
	n := c.host.n
	n.mu.Lock()
	data := c.unsent
	deadline := c.writeDeadline
	c.unsent = nil
	n.mu.Unlock()
	if len(data) == 0 {
		return nil
	}
	if err := c.Conn.SetWriteDeadline(time.Now().Add(flushTimeout)); err != nil {
		return err
	}
	if _, err := c.Conn.Write(data); err != nil {
		return err
	}
	return c.Conn.SetWriteDeadline(deadline)
}

// resume flushes the buffer of a healed link and completes a deferred Close.
func (c *conn) resume() {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	_ = c.flush() // the next read or write reports the error
	c.host.n.mu.Lock()
	defer c.host.n.mu.Unlock()
	if c.closed {
		_ = c.closeSocket()
	}
}

// await blocks until ready returns true. It calls ready with Network.mu held.
func (c *conn) await(deadline *time.Time, ready func() bool) error {
	return c.host.n.await(context.Background(), func() time.Time { return *deadline }, func() (bool, error) {
		if c.closed {
			return false, net.ErrClosed
		}
		return ready(), nil
	})
}

func (c *conn) deliverable() bool {
	c.host.n.mu.Lock()
	defer c.host.n.mu.Unlock()
	return c.closed || !c.blocked()
}

// Close closes the connection. On a cut link, the peer notices only after the link is healed.
func (c *conn) Close() error {
	n := c.host.n
	n.mu.Lock()
	defer n.mu.Unlock()
	if c.closed {
		return net.ErrClosed
	}
	defer n.notify()
	return c.closeLocked()
}

func (c *conn) SetDeadline(t time.Time) error {
	c.storeDeadline(t, &c.readDeadline, &c.writeDeadline)
	return c.Conn.SetDeadline(t)
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.storeDeadline(t, &c.readDeadline)
	return c.Conn.SetReadDeadline(t)
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.storeDeadline(t, &c.writeDeadline)
	return c.Conn.SetWriteDeadline(t)
}

// storeDeadline records a deadline and wakes blocked calls so that they observe it.
func (c *conn) storeDeadline(t time.Time, deadlines ...*time.Time) {
	n := c.host.n
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, d := range deadlines {
		*d = t
	}
	if c.blocked() {
		n.notify()
	}
}

// The methods below require Network.mu.

func (c *conn) blocked() bool {
	return !c.exempt && (c.to != "" || c.host.n.singleHost) && c.host.n.blocked(c.host.name, c.to)
}

// closeLocked closes the socket, or defers that until the link is healed.
func (c *conn) closeLocked() error {
	c.closed = true
	if c.blocked() {
		return c.Conn.SetDeadline(time.Unix(1, 0)) // unblocks readers and writers
	}
	return c.closeSocket()
}

// reset aborts the connection with a TCP reset, as if its process was killed.
func (c *conn) reset() {
	if tcp, ok := c.Conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	c.unsent = nil
	_ = c.closeLocked()
}

func (c *conn) closeSocket() error {
	delete(c.host.n.conns, c)
	return c.Conn.Close()
}
