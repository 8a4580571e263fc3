package raftgroup

import (
	"bufio"
	"bytes"
	"errors"
	"net"
	"reflect"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
)

// loopback returns a connection that reads what was written to it.
func loopback() (*appendConn, *bytes.Buffer) {
	b := new(bytes.Buffer)
	return &appendConn{Conn: bufferConn{b: b}, r: bufio.NewReader(b)}, b
}

type bufferConn struct {
	net.Conn
	b *bytes.Buffer
}

func (c bufferConn) Write(p []byte) (int, error) { return c.b.Write(p) }

func sampleRequest() *raft.AppendEntriesRequest {
	return &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: 3, ID: []byte("id"), Addr: []byte("address")},
		Term:      4, PrevLogEntry: 1 << 40, PrevLogTerm: 2, LeaderCommitIndex: 5,
		Entries: []*raft.Log{
			{Index: 6, Term: 7, Type: raft.LogConfiguration, Data: []byte("data"), Extensions: []byte("extensions")},
			{Index: 8, Term: 9, Type: raft.LogBarrier},
		},
	}
}

func TestAppendEntriesRoundTrip(t *testing.T) {
	for v, fields := range map[any]int{
		&raft.AppendEntriesRequest{}: 7, &raft.AppendEntriesResponse{}: 5, &raft.RPCHeader{}: 3, &raft.Log{}: 6,
	} {
		if n := reflect.TypeOf(v).Elem().NumField(); n != fields {
			t.Errorf("%T has %d fields instead of %d: update the encoding", v, n, fields)
		}
	}
	c, _ := loopback()
	must(t, c.writeRequest(sampleRequest()))
	if got, err := c.readRequest(); err != nil || !reflect.DeepEqual(got, sampleRequest()) {
		t.Errorf("got %+v, %v, want %+v", got, err, sampleRequest())
	}
	for _, want := range []raft.AppendEntriesResponse{
		{Term: 1, LastLog: 2, Success: true}, {Term: 3, NoRetryBackoff: true},
	} {
		must(t, c.writeResponse(raft.RPCResponse{Response: &want}))
		var got raft.AppendEntriesResponse
		if err := c.readResponse(&got); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
	must(t, c.writeResponse(raft.RPCResponse{Error: errors.New("disk full")}))
	if err := c.readResponse(new(raft.AppendEntriesResponse)); err == nil ||
		!strings.Contains(err.Error(), "disk full") {
		t.Errorf("got %v, want the peer's error", err)
	}
}

func TestAppendEncodingIsFixed(t *testing.T) {
	c, sent := loopback()
	must(t, c.writeRequest(sampleRequest()))
	response := &raft.AppendEntriesResponse{Term: 1, LastLog: 2, Success: true}
	must(t, c.writeResponse(raft.RPCResponse{Response: response}))
	golden.Encodings(t, "append-level1", sent.Bytes())
}

func TestMalformedRequestIsRejected(t *testing.T) {
	c, b := loopback()
	must(t, c.writeRequest(sampleRequest()))
	whole := b.String()
	many := sampleRequest()
	for len(many.Entries) <= maxEntries {
		many.Entries = append(many.Entries, &raft.Log{})
	}
	must(t, c.writeRequest(many))
	inputs := []string{"\xff\xff\xff\xff", "\x00\x00\x00\x01\x03", b.String()[len(whole):]}
	for n := range len(whole) {
		inputs = append(inputs, whole[:n])
	}
	for _, input := range inputs {
		c, b := loopback()
		b.WriteString(input)
		if _, err := c.readRequest(); err == nil {
			t.Errorf("accepted %.40q", input)
		}
	}
}

// Raft would store these entries and then panic.
func TestInvalidEntriesAreNotStored(t *testing.T) {
	for name, e := range map[string]*raft.Log{
		"gap":           {Index: 2, Term: 1},
		"type":          {Index: 1, Term: 1, Type: 99},
		"configuration": {Index: 1, Term: 1, Type: raft.LogConfiguration, Data: []byte("garbage")},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				b, _ := startServer(t, "b", boltstore.Memory(), nil)
				c, _ := startServer(t, "c", boltstore.Memory(), b)
				req := &raft.AppendEntriesRequest{
					RPCHeader: sampleRequest().RPCHeader, Term: 1, Entries: []*raft.Log{e}, LeaderCommitIndex: e.Index,
				}
				for _, tr := range []raft.Transport{c.transport, c.transport.NetworkTransport} {
					err := tr.AppendEntries("b", "b", req, new(raft.AppendEntriesResponse))
					if err == nil || !strings.Contains(err.Error(), errMalformed.Error()) || b.Raft.LastIndex() != 0 {
						t.Errorf("%T: got %v and %d entries, want a rejection", tr, err, b.Raft.LastIndex())
					}
				}
			})
		})
	}
}
