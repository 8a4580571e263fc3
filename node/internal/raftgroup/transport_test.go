package raftgroup

import (
	"errors"
	"net"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
)

// connect returns a transport that has measured its distance to peer "b", and b's requests.
func connect(t *testing.T, roundTrip time.Duration) (*transport, <-chan raft.RPC) {
	fabric := memnet.New(1)
	fabric.DelayAll(roundTrip/2, 0)
	t.Cleanup(func() { time.Sleep(roundTrip) }) // until b sees its connections close
	listener, err := fabric.Host("b").Listen(t.Context(), "b:1")
	must(t, err)
	start := func(stream raft.StreamLayer) *transport {
		tr := newTransport(raft.NetworkTransportConfig{
			Stream: stream, MaxPool: 1, Timeout: time.Second, Logger: hclog.NewNullLogger(),
		})
		t.Cleanup(func() { tr.CloseStreams(); must(t, tr.Close()) })
		return tr
	}
	a := start(newStreamLayer(t.Context(), Config{Dial: func(string, time.Duration) (net.Conn, error) {
		return fabric.Host("a").Dial(t.Context(), "b:1")
	}}))
	b := start(struct {
		net.Listener
		dialer
	}{Listener: listener})
	b.SetHeartbeatHandler(func(rpc raft.RPC) { rpc.Respond(&raft.AppendEntriesResponse{Success: true}, nil) })
	for range minSamples {
		must(t, a.AppendEntries("b", "b", &raft.AppendEntriesRequest{
			Term: 1, RPCHeader: raft.RPCHeader{Addr: []byte("a")},
		}, &raft.AppendEntriesResponse{}))
	}
	return a, b.Consumer()
}

type dialer interface {
	Dial(raft.ServerAddress, time.Duration) (net.Conn, error)
}

func TestNearbyPeerGetsNoPipeline(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, _ := connect(t, minPipelineRoundTrip/2)
		if _, err := a.AppendEntriesPipeline("b", "b"); !errors.Is(err, raft.ErrPipelineReplicationNotSupported) {
			t.Errorf("got %v, want no pipeline", err)
		}
	})
}

// Raft's consumer stops after the first bad response, while its sender keeps sending.
func TestPipelineSenderDoesNotHang(t *testing.T) {
	for name, bad := range map[string]*raft.AppendEntriesResponse{
		"rejection": {Term: 1}, "newer term": {Term: 2, Success: true}, "silence": nil,
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				const good = 3 * maxPipelined
				a, requests := connect(t, 20*time.Millisecond)
				p, err := a.AppendEntriesPipeline("b", "b")
				must(t, err)
				defer p.Close()
				go func() {
					for i := 0; ; i++ {
						select {
						case rpc := <-requests:
							if i != good {
								rpc.Respond(&raft.AppendEntriesResponse{Term: 1, Success: true}, nil)
							} else if bad != nil {
								rpc.Respond(bad, nil)
							}
						case <-t.Context().Done():
							return
						}
					}
				}()
				go func() {
					for range good + 1 {
						select {
						case f := <-p.Consumer():
							if f.Response().Term == 0 {
								t.Error("Raft would count a timeout as contact with the peer")
							}
						case <-t.Context().Done():
						}
					}
				}()
				sent := 0
				for ; sent < 10*good; sent++ {
					if _, err := p.AppendEntries(&raft.AppendEntriesRequest{Term: 1, PrevLogEntry: 1},
						&raft.AppendEntriesResponse{}); err != nil {
						break
					}
				}
				if sent <= good || sent > good+maxPipelined {
					t.Errorf("sent %d requests, want %d to %d", sent, good+1, good+maxPipelined)
				}
			})
		})
	}
}
