package raftgroup

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/binenc"
)

// Log entries travel on their own connections, in an encoding that needs no reflection. Such a
// connection starts with appendPreface, which is none of Raft's RPC types. Each request or response
// is then a 32-bit big-endian length followed by binenc fields.
const (
	appendPreface = 0x80
	maxFrame      = 64 << 20 // twice the size of 64 full entries
	maxEntries    = 1024     // the highest MaxAppendEntries that Raft allows
	maxKeptBuffer = 1 << 20
)

var errMalformed = errors.New("malformed AppendEntries message")

// appendConn carries AppendEntries. One goroutine may read while another writes.
type appendConn struct {
	net.Conn
	r   *bufio.Reader
	buf []byte // for writing
}

func (c *appendConn) writeFrame(encode func([]byte) []byte) error {
	b := encode(append(c.buf[:0], 0, 0, 0, 0))
	binary.BigEndian.PutUint32(b, uint32(len(b)-4))
	if cap(b) <= maxKeptBuffer {
		c.buf = b
	}
	_, err := c.Write(b)
	return err
}

func (c *appendConn) readFrame() (binenc.Reader, error) {
	head, err := c.r.Peek(4)
	if err != nil {
		return binenc.Reader{}, err
	}
	n := binary.BigEndian.Uint32(head)
	if n > maxFrame {
		return binenc.Reader{}, fmt.Errorf("%w: %d bytes exceed the limit of %d", errMalformed, n, maxFrame)
	}
	b := make([]byte, 4+n) // not reused, because the log keeps the entries
	_, err = io.ReadFull(c.r, b)
	return binenc.NewReader(b[4:], errMalformed), err
}

func appendUvarints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

func readUvarints(r *binenc.Reader, values ...*uint64) {
	for _, v := range values {
		*v = r.Uvarint("number", math.MaxUint64)
	}
}

// writeRequest omits Leader, which Addr replaces, and AppendedAt, which is only for metrics.
func (c *appendConn) writeRequest(req *raft.AppendEntriesRequest) error {
	return c.writeFrame(func(b []byte) []byte {
		b = appendUvarints(b, uint64(req.ProtocolVersion), req.Term, req.PrevLogEntry, req.PrevLogTerm,
			req.LeaderCommitIndex)
		b = binenc.AppendBytes(binenc.AppendBytes(b, req.ID), req.Addr)
		for _, e := range req.Entries {
			b = appendUvarints(append(b, byte(e.Type)), e.Index, e.Term)
			b = binenc.AppendBytes(binenc.AppendBytes(b, e.Data), e.Extensions)
		}
		return b
	})
}

func (c *appendConn) readRequest() (*raft.AppendEntriesRequest, error) {
	r, err := c.readFrame()
	if err != nil {
		return nil, err
	}

	req := new(raft.AppendEntriesRequest)
	req.ProtocolVersion = raft.ProtocolVersion(r.Uint32("protocol version"))
	readUvarints(&r, &req.Term, &req.PrevLogEntry, &req.PrevLogTerm, &req.LeaderCommitIndex)
	req.ID, req.Addr = r.Bytes("server ID", maxFrame), r.Bytes("address", maxFrame)
	for r.Len() > 0 && len(req.Entries) < maxEntries {
		e := &raft.Log{Type: raft.LogType(r.Byte("entry type"))}
		readUvarints(&r, &e.Index, &e.Term)
		e.Data, e.Extensions = r.Bytes("data", maxFrame), r.Bytes("extensions", maxFrame)
		req.Entries = append(req.Entries, e)
	}
	return req, r.Finish()
}

// checkEntries rejects entries on which Raft would panic after it has stored them.
func checkEntries(req *raft.AppendEntriesRequest) (err error) {
	defer func() {
		if p := recover(); p != nil { // DecodeConfiguration returns no errors
			err = fmt.Errorf("%w: %v", errMalformed, p)
		}
	}()

	for i, e := range req.Entries {
		switch want := req.PrevLogEntry + uint64(i) + 1; {
		case e.Index != want:
			return fmt.Errorf("%w: entry %d in place of %d", errMalformed, e.Index, want)
		case e.Type == raft.LogConfiguration:
			raft.DecodeConfiguration(e.Data)
		case e.Type != raft.LogCommand && e.Type != raft.LogNoop && e.Type != raft.LogBarrier:
			return fmt.Errorf("%w: entry %d has unknown type %d", errMalformed, e.Index, e.Type)
		}
	}
	return nil
}

func (c *appendConn) writeResponse(result raft.RPCResponse) error {
	return c.writeFrame(func(b []byte) []byte {
		if result.Error != nil {
			return binenc.AppendBytes(binenc.AppendBool(b, true), result.Error.Error())
		}
		resp := result.Response.(*raft.AppendEntriesResponse)
		b = appendUvarints(binenc.AppendBool(b, false), resp.Term, resp.LastLog)
		return binenc.AppendBool(binenc.AppendBool(b, resp.Success), resp.NoRetryBackoff)
	})
}

func (c *appendConn) readResponse(resp *raft.AppendEntriesResponse) error {
	r, err := c.readFrame()
	if err != nil {
		return err
	}
	if r.Bool("error flag") {
		return fmt.Errorf("the peer failed to append entries: %s", r.Bytes("error", maxFrame))
	}
	readUvarints(&r, &resp.Term, &resp.LastLog)
	resp.Success, resp.NoRetryBackoff = r.Bool("success"), r.Bool("retry flag")
	return r.Finish()
}

// splitLayer serves the connections that start with appendPreface, and leaves the others to Raft.
type splitLayer struct {
	raft.StreamLayer
	transport *transport
}

func (s splitLayer) Accept() (net.Conn, error) {
	c, err := s.StreamLayer.Accept()
	if err != nil {
		return nil, err
	}
	return &splitConn{Conn: c, transport: s.transport}, nil
}

type splitConn struct {
	net.Conn
	transport *transport
	started   bool
}

// Read serves an appendConn until it fails. Raft's goroutine for the connection then logs the error
// and closes it, as for any other connection.
func (c *splitConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.started || n == 0 {
		return n, err
	}
	c.started = true
	if p[0] != appendPreface {
		return n, err
	}
	rest := io.MultiReader(bytes.NewReader(p[1:n]), c.Conn)
	return 0, c.transport.serve(&appendConn{Conn: c.Conn, r: bufio.NewReaderSize(rest, 64<<10)})
}
