package memnet

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"time"
)

// window is the buffer size of one direction of a connection, in bytes.
const window = 64 << 10

// conn is one end of a connection. The fabric's lock guards its fields.
type conn struct {
	f             *Fabric
	host          *Host
	local, remote addr
	peer          *conn
	link          *link // to the peer

	queue    []packet // from the peer, not read yet
	size     int      // bytes in queue
	last     time.Time
	eof      time.Time // when the peer's Close arrives; zero until it closes
	dead     error     // the error of all further calls; nil while open
	wasReset bool      // the peer sees a reset instead of EOF
	writing  bool      // a Write is in progress

	readDeadline, writeDeadline time.Time
	readable, writable          signal
}

// packet is written data and its arrival time.
type packet struct {
	at   time.Time
	data []byte
}

type addr string

func (a addr) Network() string { return "memnet" }
func (a addr) String() string  { return string(a) }

// pair creates both ends of a connection. The caller holds f.mu.
func (f *Fabric) pair(from, to *Host, fromAddr, toAddr addr) (*conn, *conn) {
	a := &conn{f: f, host: from, local: fromAddr, remote: toAddr, link: f.link(direction{from.name, to.name})}
	b := &conn{f: f, host: to, local: toAddr, remote: fromAddr, link: f.link(direction{to.name, from.name}), peer: a}
	a.peer = b
	f.conns[a], f.conns[b] = struct{}{}, struct{}{}
	return a, b
}

// errBlocked makes await wait and retry.
var errBlocked = errors.New("blocked")

// Read implements net.Conn.
func (c *conn) Read(b []byte) (n int, err error) {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	err = c.await("read", &c.readable, &c.readDeadline, func(now time.Time) (at time.Time, err error) {
		n, at, err = c.take(b, now)
		return at, err
	})
	return n, err
}

// Write returns when all of b is buffered.
func (c *conn) Write(b []byte) (n int, err error) {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	owner := false
	err = c.await("write", &c.writable, &c.writeDeadline, func(now time.Time) (time.Time, error) {
		if c.writing && !owner {
			return time.Time{}, errBlocked
		}
		owner = true
		c.writing = true
		k, err := c.put(b[n:], now)
		n += k
		return time.Time{}, err
	})
	if owner {
		c.writing = false
		c.writable.fire()
	}
	return n, err
}

// await retries try while it returns errBlocked, at the latest at the time that try returns. The
// caller holds f.mu.
func (c *conn) await(op string, s *signal, deadline *time.Time, try func(now time.Time) (time.Time, error)) error {
	for {
		if c.host.paused {
			c.f.wait(nil, time.Time{}, &c.f.changed)
			continue
		}
		now := time.Now()
		if c.dead != nil {
			return c.fail(op, c.dead)
		}
		if !deadline.IsZero() && !now.Before(*deadline) {
			return c.fail(op, os.ErrDeadlineExceeded)
		}
		at, err := try(now)
		if err != errBlocked {
			return c.fail(op, err)
		}
		c.f.wait(nil, earlier(at, *deadline), s)
	}
}

// take moves data that has arrived into b.
func (c *conn) take(b []byte, now time.Time) (n int, at time.Time, err error) {
	if c.peer.link.cut {
		return 0, time.Time{}, errBlocked
	}
	if c.peer.wasReset {
		return 0, time.Time{}, syscall.ECONNRESET
	}

	for len(c.queue) > 0 && n < len(b) && !now.Before(c.queue[0].at) {
		k := copy(b[n:], c.queue[0].data)
		n += k
		c.queue[0].data = c.queue[0].data[k:]
		if len(c.queue[0].data) == 0 {
			c.queue = c.queue[1:]
		}
	}

	switch {
	case n > 0:
		c.size -= n
		c.f.stats.Bytes += n
		c.peer.writable.fire()
		return n, time.Time{}, nil
	case len(b) == 0:
		return 0, time.Time{}, nil
	case len(c.queue) > 0:
		return 0, c.queue[0].at, errBlocked
	case c.eof.IsZero():
		return 0, time.Time{}, errBlocked
	case now.Before(c.eof):
		return 0, c.eof, errBlocked
	default:
		return 0, time.Time{}, io.EOF
	}
}

// put sends as much of b as fits in the window.
func (c *conn) put(b []byte, now time.Time) (n int, err error) {
	p := c.peer
	if p.dead != nil && !p.link.cut {
		if p.wasReset {
			return 0, syscall.ECONNRESET
		}
		if now.Before(c.eof) { // this end cannot know of the Close yet
			return len(b), nil
		}
		return 0, syscall.EPIPE
	}

	n = min(len(b), window-p.size)
	if n > 0 {
		p.queue = append(p.queue, packet{at: c.arrival(now, n), data: append([]byte(nil), b[:n]...)})
		p.size += n
		p.readable.fire()
	}
	if n < len(b) {
		return n, errBlocked
	}
	return n, nil
}

// arrival picks the arrival time of size bytes sent now, preserving order.
func (c *conn) arrival(now time.Time, size int) time.Time {
	at := now.Add(c.f.latency(c.link, size))
	if at.Before(c.peer.last) {
		at = c.peer.last
	}
	c.peer.last = at
	return at
}

// Close delivers EOF to the peer after the data already written. It is idempotent.
func (c *conn) Close() error {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	for c.host.paused && c.dead == nil {
		c.f.wait(nil, time.Time{}, &c.f.changed)
	}
	if c.dead == nil {
		c.peer.eof = c.arrival(time.Now(), 0)
		c.end(net.ErrClosed)
	}
	return nil
}

// reset aborts this end. The peer sees the reset once the link is not cut.
func (c *conn) reset() {
	if c.dead == nil {
		c.wasReset = true
		c.end(syscall.ECONNRESET)
	}
}

func (c *conn) end(err error) {
	c.dead = err
	c.queue = nil
	c.size = 0
	delete(c.f.conns, c)
	c.wake()
	c.peer.wake()
}

func (c *conn) wake() {
	c.readable.fire()
	c.writable.fire()
}

// LocalAddr is this end's "host:port".
func (c *conn) LocalAddr() net.Addr { return c.local }

// RemoteAddr is the other end's "host:port".
func (c *conn) RemoteAddr() net.Addr { return c.remote }

// SetDeadline sets the read and the write deadline.
func (c *conn) SetDeadline(t time.Time) error {
	return c.setDeadlines(t, &c.readDeadline, &c.writeDeadline)
}

// SetReadDeadline makes reads fail from t on; zero: never.
func (c *conn) SetReadDeadline(t time.Time) error { return c.setDeadlines(t, &c.readDeadline) }

// SetWriteDeadline makes writes fail from t on; zero: never.
func (c *conn) SetWriteDeadline(t time.Time) error { return c.setDeadlines(t, &c.writeDeadline) }

func (c *conn) setDeadlines(t time.Time, which ...*time.Time) error {
	c.f.mu.Lock()
	defer c.f.mu.Unlock()
	if c.dead != nil {
		return c.fail("set", c.dead)
	}
	for _, d := range which {
		*d = t
	}
	c.wake()
	return nil
}

// fail wraps err in a *net.OpError, except for io.EOF.
func (c *conn) fail(op string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	return &net.OpError{Op: op, Net: c.local.Network(), Source: c.local, Addr: c.remote, Err: err}
}
