package raftgroup

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/node/internal/await"
)

const (
	// minPipelineRoundTrip is the round trip from which a peer counts as distant. For a closer
	// peer, a pipeline saves less than its smaller batches cost.
	minPipelineRoundTrip = 2 * time.Millisecond
	// maxPipelined limits the unanswered requests to one peer.
	maxPipelined = 16
	// minSamples keeps one slow heartbeat from making a new peer distant.
	minSamples = 3
	// redialInterval is the pause between a leader's dials of a peer that is down.
	redialInterval = 200 * time.Millisecond
)

// transport replaces the way in which Raft's transport replicates entries. It uses a cheaper
// encoding, and a pipeline to distant peers. It measures distance with heartbeats, which wait for
// neither the disk nor other requests.
type transport struct {
	*raft.NetworkTransport
	stream  raft.StreamLayer
	timeout time.Duration // of one request
	rpcs    chan raft.RPC
	closed  chan struct{}
	// awaitStored waits until this node has its log on disk up to index. Set it before Raft starts.
	awaitStored func(index uint64) error
	group       atomic.Pointer[Group] // nil until Raft has started

	mu    sync.Mutex // guards peers and their contents, and the closing of closed
	peers map[raft.ServerID]*peer
}

var (
	_ raft.WithPreVote = (*transport)(nil)
	_ raft.WithClose   = (*transport)(nil)
)

type peer struct {
	used      time.Time
	idle      *appendConn // may be nil
	down      bool        // the latest heartbeat failed
	redialing bool        // AppendEntries waits for a connection
	responded time.Time   // to the latest successful heartbeat
	stalled   bool        // a heartbeat has been held up since then

	// The minimum of the latest heartbeats' round trips excludes dialing and scheduling delays.
	samples [32]time.Duration
	count   int
}

func (p *peer) setIdle(c *appendConn) {
	if p.idle != nil {
		_ = p.idle.Close()
	}
	p.idle = c
}

func newTransport(cfg raft.NetworkTransportConfig) *transport {
	t := &transport{
		stream: cfg.Stream, timeout: cfg.Timeout, rpcs: make(chan raft.RPC), closed: make(chan struct{}),
		peers: map[raft.ServerID]*peer{}, awaitStored: func(uint64) error { return nil },
	}

	cfg.Stream = splitLayer{cfg.Stream, t}
	t.NetworkTransport = raft.NewNetworkTransportWithConfig(&cfg)
	go func() {
		for {
			select {
			case rpc := <-t.NetworkTransport.Consumer():
				t.deliver(rpc)
			case <-t.closed:
				return
			}
		}
	}()
	return t
}

// Consumer implements raft.Transport.
func (t *transport) Consumer() <-chan raft.RPC { return t.rpcs }

func (t *transport) deliver(rpc raft.RPC) {
	if req, ok := rpc.Command.(*raft.AppendEntriesRequest); ok {
		if err := checkEntries(req); err != nil {
			rpc.Respond(nil, err)
			return
		}
	}
	select {
	case t.rpcs <- rpc:
	case <-t.closed:
	}
}

// serve passes the requests on c to Raft, one at a time.
func (t *transport) serve(c *appendConn) error {
	for {
		req, err := c.readRequest()
		if err != nil {
			return err
		}
		result := make(chan raft.RPCResponse, 1)
		t.deliver(raft.RPC{Command: req, RespChan: result})
		select {
		case r := <-result:
			if err := c.writeResponse(r); err != nil {
				return err
			}
		case <-t.closed:
			return io.EOF
		}
	}
}

// Close implements raft.WithClose. Call it after Raft has stopped sending. It is idempotent.
func (t *transport) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.IsShutdown() {
		close(t.closed)
	}
	for _, p := range t.peers {
		p.setIdle(nil)
	}
	return t.NetworkTransport.Close()
}

// update calls f with mu held. It first forgets the peers that this node no longer leads, because
// they may have left, and their connections may have broken unnoticed.
func (t *transport) update(id raft.ServerID, f func(*peer)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	for other, p := range t.peers {
		if now.Sub(p.used) > 2*t.timeout {
			p.setIdle(nil)
			delete(t.peers, other)
		}
	}

	p := t.peers[id]
	if p == nil {
		p = new(peer)
		t.peers[id] = p
	}

	p.used = now
	f(p)
}

// conn takes the peer's idle connection, or dials.
func (t *transport) conn(id raft.ServerID, target raft.ServerAddress) (c *appendConn, err error) {
	t.update(id, func(p *peer) {
		c = p.idle
		p.idle = nil
	})
	if c != nil {
		return c, nil
	}

	conn, err := t.stream.Dial(target, t.timeout)
	if err != nil {
		return nil, err
	}

	_ = conn.SetDeadline(time.Now().Add(t.timeout)) // fails only if the write does
	if _, err := conn.Write([]byte{appendPreface}); err != nil {
		_ = conn.Close()
		return nil, err
	}
	return &appendConn{Conn: conn, r: bufio.NewReader(conn)}, nil
}

// AppendEntries implements raft.Transport.
func (t *transport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if req.PrevLogEntry == 0 && len(req.Entries) == 0 {
		return t.heartbeat(id, target, req, resp)
	}

	c, err := t.conn(id, target)
	if err != nil {
		c, err = t.redial(id, target, req.Term, err)
	}
	if err != nil {
		return err
	}

	_ = c.SetDeadline(time.Now().Add(t.timeout))
	if err = c.writeRequest(req); err == nil {
		err = c.readResponse(resp)
	}
	if err != nil {
		_ = c.Close()
		return err
	}

	t.update(id, func(p *peer) { p.setIdle(c) })
	return t.holdAck(req, resp)
}

// redial dials a peer for as long as this node replicates to it. After errors, Raft would pause for up to
// 10 s, and commits could wait that long for a peer that has restarted.
func (t *transport) redial(
	id raft.ServerID, target raft.ServerAddress, term uint64, err error,
) (c *appendConn, _ error) {
	defer t.update(id, func(p *peer) { p.redialing = false })
	for err != nil && t.replicates(id, term) {
		t.update(id, func(p *peer) { p.redialing = true })
		time.Sleep(redialInterval)
		c, err = t.conn(id, target)
	}
	return c, err
}

// TransferLeadership makes s the leader. It refuses a peer that redial waits for, because a second
// transfer to that peer would block Raft, which rejects every write meanwhile.
func (g *Group) TransferLeadership(ctx context.Context, s raft.Server) error {
	var redialing bool
	g.transport.update(s.ID, func(p *peer) { redialing = p.redialing })
	if redialing {
		return fmt.Errorf("%s accepts no Raft connection", s.ID)
	}
	return await.Future(ctx, g.Raft.LeadershipTransferToServer(s.ID, s.Address))
}

// replicates reports whether this node still leads term, and id is one of its servers.
func (t *transport) replicates(id raft.ServerID, term uint64) bool {
	g := t.group.Load()
	return g != nil && g.Leads(term) && slices.ContainsFunc(g.Servers(), func(s raft.Server) bool { return s.ID == id })
}

// holdAck delays a follower's acknowledgement until the leader has stored the same entries, because
// Raft already counts the leader's copy (N10). After an error, Raft must not see the response.
func (t *transport) holdAck(req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if !resp.Success {
		return nil
	}
	return t.awaitStored(req.PrevLogEntry + uint64(len(req.Entries)))
}

// heartbeat uses Raft's own encoding, for which the receiver has a fast path.
func (t *transport) heartbeat(
	id raft.ServerID, target raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	sent := time.Now()
	err := t.NetworkTransport.AppendEntries(id, target, req, resp)
	took := time.Since(sent)

	g := t.group.Load()
	stalled := g != nil && took > max(g.leaderLease(), minStall)

	var recovered bool
	t.update(id, func(p *peer) { recovered = p.recordHeartbeat(took, stalled, err) })
	if recovered {
		g.cfg.Observer.LinkRecovered(identity.NameOf(string(id)))
	}

	return err
}

// recordHeartbeat reports whether the heartbeat has ended a stall. A peer that restarts refuses
// connections at once, which is no stall.
func (p *peer) recordHeartbeat(took time.Duration, stalled bool, err error) (recovered bool) {
	p.down = err != nil
	p.stalled = p.stalled || stalled
	if p.down {
		return false
	}

	p.samples[p.count%len(p.samples)] = took
	p.count++
	p.responded = time.Now()

	recovered = p.stalled
	p.stalled = false

	return recovered
}

// silence returns the time since a peer last responded to a heartbeat.
func (t *transport) silence(id raft.ServerID) time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()

	var responded time.Time
	if p := t.peers[id]; p != nil {
		responded = p.responded
	}

	return time.Since(responded)
}

// distance returns the round trip to a distant peer, and 0 for any other.
func (t *transport) distance(id raft.ServerID) (roundTrip time.Duration, down bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.peers[id]
	if p == nil {
		return 0, false
	}
	if p.count >= minSamples {
		if d := slices.Min(p.samples[:min(p.count, len(p.samples))]); d >= minPipelineRoundTrip {
			return d, p.down
		}
	}
	return 0, p.down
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
