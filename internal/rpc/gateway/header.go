package gateway

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"sync/atomic"
	"time"
)

// maxHeaderLines is needed because net/http limits only a header's bytes. It keeps nearly 1 MiB for 64 KiB
// of short lines, before the client is authenticated.
const maxHeaderLines = 200

// headerListener yields connections that enforce maxHeaderLines. The server must call trackHeader.
type headerListener struct {
	net.Listener
	log *log.Logger
}

func (l headerListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	if secure, ok := conn.(*tls.Conn); ok {
		return tlsHeaderConn{&headerConn{Conn: conn}, secure, l.log}, nil
	}
	return &headerConn{Conn: conn}, nil
}

type headerConn struct {
	net.Conn
	active atomic.Bool // the header is complete
	lines  atomic.Int64
}

func trackHeader(conn net.Conn, state http.ConnState) {
	conn.(interface{ setState(http.ConnState) }).setState(state)
}

func (c *headerConn) setState(state http.ConnState) {
	c.active.Store(state == http.StateActive)
	c.lines.Store(0)
}

// Read checks the lines of earlier reads, because the last read of a header may include a body.
func (c *headerConn) Read(p []byte) (int, error) {
	if !c.active.Load() && c.lines.Load() > maxHeaderLines {
		clear(p) // an endless line gets the status 431 from net/http, where an error would get 400
		return len(p), nil
	}
	n, err := c.Conn.Read(p)
	c.lines.Add(int64(bytes.Count(p[:n], []byte("\n"))))
	return n, err
}

// CloseWrite lets net/http deliver a rejection before it closes.
func (c *headerConn) CloseWrite() error {
	if conn, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return conn.CloseWrite()
	}
	return errors.ErrUnsupported
}

type tlsHeaderConn struct {
	*headerConn
	tls *tls.Conn
	log *log.Logger
}

// ConnectionState performs the handshake, which net/http does only for a *tls.Conn. It calls this before
// the first read. After a failed handshake, all reads and writes fail.
func (c tlsHeaderConn) ConnectionState() tls.ConnectionState {
	c.SetDeadline(time.Now().Add(readTimeout))
	defer c.SetDeadline(time.Time{})
	if err := c.tls.Handshake(); err != nil {
		if plain, ok := errors.AsType[tls.RecordHeaderError](err); ok && plain.Conn != nil {
			io.WriteString(
				plain.Conn,
				"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n",
			)
		}
		c.log.Printf("http: TLS handshake error from %s: %v", c.RemoteAddr(), err)
	}
	return c.tls.ConnectionState()
}
