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
	for v, fields := range map[any]int{&raft.AppendEntriesRequest{}: 7, &raft.AppendEntriesResponse{}: 5, &raft.RPCHeader{}: 3, &raft.Log{}: 6} {
		if n := reflect.TypeOf(v).Elem().NumField(); n != fields {
			t.Errorf("%T has %d fields instead of %d: update the encoding", v, n, fields)
		}
	}
	c, _ := loopback()
	must(t, c.writeRequest(sampleRequest()))
	if got, err := c.readRequest(); err != nil || !reflect.DeepEqual(got, sampleRequest()) {
		t.Errorf("got %+v, %v, want %+v", got, err, sampleRequest())
	}
	for _, want := range []raft.AppendEntriesResponse{{Term: 1, LastLog: 2, Success: true}, {Term: 3, NoRetryBackoff: true}} {
		must(t, c.writeResponse(raft.RPCResponse{Response: &want}))
		var got raft.AppendEntriesResponse
		if err := c.readResponse(&got); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}
	must(t, c.writeResponse(raft.RPCResponse{Error: errors.New("disk full")}))
	if err := c.readResponse(new(raft.AppendEntriesResponse)); err == nil || !strings.Contains(err.Error(), "disk full") {
		t.Errorf("got %v, want the peer's error", err)
	}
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
