package raftgroup

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// minPipelineRoundTrip is the round trip from which a peer counts as distant. For a closer
	// peer, a pipeline saves less than its smaller batches cost.
	minPipelineRoundTrip = 2 * time.Millisecond
	// maxPipelined limits the unanswered requests to one peer.
	maxPipelined = 16
	// minSamples keeps one slow heartbeat from making a new peer distant.
	minSamples = 3
)

// transport adds pipelined replication to distant peers. It measures distance with heartbeats,
// which wait for neither the disk nor other requests.
type transport struct {
	*raft.NetworkTransport

	mu    sync.Mutex // guards peers and their contents
	peers map[raft.ServerID]*roundTrips
}

var (
	_ raft.WithPreVote = (*transport)(nil)
	_ raft.WithClose   = (*transport)(nil)
)

// roundTrips holds the durations of the latest heartbeats to one peer. Their minimum excludes
// dialing and scheduling delays.
type roundTrips struct {
	samples [32]time.Duration
	count   int
	updated time.Time
	down    bool // the latest heartbeat failed
}

func newTransport(cfg raft.NetworkTransportConfig) *transport {
	cfg.MaxRPCsInFlight = maxPipelined + 2 // Raft's queues hold two fewer, and must never fill
	return &transport{NetworkTransport: raft.NewNetworkTransportWithConfig(&cfg), peers: map[raft.ServerID]*roundTrips{}}
}

// AppendEntries implements raft.Transport.
func (t *transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if heartbeat := req.PrevLogEntry == 0 && len(req.Entries) == 0; !heartbeat {
		return t.NetworkTransport.AppendEntries(id, target, req, resp)
	}
	sent := time.Now()
	err := t.NetworkTransport.AppendEntries(id, target, req, resp)
	t.observe(id, time.Since(sent), err)
	return err
}

func (t *transport) observe(id raft.ServerID, roundTrip time.Duration, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.peers[id]
	if r == nil {
		maps.DeleteFunc(t.peers, func(_ raft.ServerID, r *roundTrips) bool { return time.Since(r.updated) > time.Minute })
		r = new(roundTrips)
		t.peers[id] = r
	}
	r.updated, r.down = time.Now(), err != nil
	if err == nil {
		r.samples[r.count%len(r.samples)] = roundTrip
		r.count++
	}
}

// distance returns the round trip to a distant peer, and 0 for any other.
func (t *transport) distance(id raft.ServerID) (roundTrip time.Duration, down bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.peers[id]
	if r == nil {
		return 0, false
	}
	if r.count >= minSamples {
		if d := slices.Min(r.samples[:min(r.count, len(r.samples))]); d >= minPipelineRoundTrip {
			return d, r.down
		}
	}
	return 0, r.down
}

// QuorumRoundTrip returns the network round trip that a leader needs to commit an entry. It returns
// 0 if the leader and its nearby voters form a majority, or if it reaches no majority.
func (g *Group) QuorumRoundTrip() time.Duration {
	servers := g.Configuration().Servers
	reached := make([]time.Duration, 0, 8)
	for _, s := range servers {
		if d, down := g.transport.distance(s.ID); s.Suffrage == raft.Voter && !down {
			reached = append(reached, d)
		}
	}
	slices.Sort(reached)
	if i := Voters(servers) / 2; i < len(reached) {
		return reached[i]
	}
	return 0
}

// AppendEntriesPipeline implements raft.Transport. If it declines, Raft asks again after the next
// successful request.
func (t *transport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	if d, _ := t.distance(id); d == 0 {
		return nil, raft.ErrPipelineReplicationNotSupported
	}
	inner, err := t.NetworkTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	p := &pipeline{
		inner: inner, slots: make(chan struct{}, maxPipelined), responses: make(chan raft.AppendFuture),
		failed: make(chan struct{}), closed: make(chan struct{}),
	}
	p.forwarding.Go(p.forward)
	return p, nil
}

// pipeline keeps Raft's pipeline from hanging. Raft stops consuming responses after a rejection or
// a newer term, and its sender then blocks forever on a full queue (hashicorp/raft issue 612). Here
// the sender waits only for a slot, and such a response ends the wait. So does a network error or
// the transport's timeout.
type pipeline struct {
	inner      raft.AppendPipeline
	slots      chan struct{} // one element per unanswered request
	responses  chan raft.AppendFuture
	failed     chan struct{} // closed once err is set
	err        error
	closed     chan struct{}
	closeOnce  sync.Once
	forwarding sync.WaitGroup
}

func (p *pipeline) AppendEntries(req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	select {
	case <-p.failed: // even if a slot is free
		return nil, p.err
	default:
	}
	select {
	case p.slots <- struct{}{}:
		return p.inner.AppendEntries(req, resp)
	case <-p.failed:
		return nil, p.err
	}
}

// forward passes responses to Raft, up to the last one that Raft will consume.
func (p *pipeline) forward() {
	p.err = raft.ErrPipelineShutdown
	defer close(p.failed)
	for {
		var f raft.AppendFuture
		select {
		case f = <-p.inner.Consumer():
		case <-p.closed:
			return
		}
		if err := f.Error(); err != nil {
			p.err = err // not forwarded, because Raft would count it as contact with the peer
			return
		}
		select {
		case p.responses <- f:
		case <-p.closed:
			return
		}
		if resp := f.Response(); !resp.Success || resp.Term > f.Request().Term {
			return
		}
		<-p.slots
	}
}

func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

func (p *pipeline) Close() error {
	p.closeOnce.Do(func() { close(p.closed) })
	p.forwarding.Wait()
	return p.inner.Close()
}
