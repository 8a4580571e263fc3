package raftgroup

import (
	"time"

	"github.com/hashicorp/raft"
)

// AppendEntriesPipeline implements raft.Transport. If it declines, Raft asks again after the next
// successful request.
func (t *transport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	if d, _ := t.distance(id); d == 0 {
		return nil, raft.ErrPipelineReplicationNotSupported
	}

	c, err := t.conn(id, target)
	if err != nil {
		return nil, err
	}

	p := &pipeline{
		conn: c, timeout: t.timeout, holdAck: t.holdAck, responses: make(chan raft.AppendFuture),
		pending: make(chan *exchange, maxPipelined-1), // receive holds one more
		failed:  make(chan struct{}), closed: make(chan struct{}),
	}

	go func() {
		p.err = p.receive()
		close(p.failed)
	}()
	return p, nil
}

// pipeline implements raft.AppendPipeline. Raft stops consuming responses after a rejection or a
// newer term, and the sender of its own pipeline then blocks forever (hashicorp/raft issue 612).
// Here such a response fails the sender, as does a network error or a timeout.
type pipeline struct {
	conn      *appendConn
	timeout   time.Duration
	holdAck   func(*raft.AppendEntriesRequest, *raft.AppendEntriesResponse) error
	pending   chan *exchange
	responses chan raft.AppendFuture
	failed    chan struct{} // closed once err is set
	err       error
	closed    chan struct{}
}

// exchange is a request and its response. Raft sees it only once it has succeeded.
type exchange struct {
	start time.Time
	req   *raft.AppendEntriesRequest
	resp  *raft.AppendEntriesResponse
}

func (e *exchange) Error() error                          { return nil }
func (e *exchange) Start() time.Time                      { return e.start }
func (e *exchange) Request() *raft.AppendEntriesRequest   { return e.req }
func (e *exchange) Response() *raft.AppendEntriesResponse { return e.resp }

// AppendEntries returns no future, because Raft takes them from Consumer.
func (p *pipeline) AppendEntries(
	req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	select {
	case <-p.failed: // even if pending has room
		return nil, p.err
	default:
	}

	select {
	case <-p.failed:
		return nil, p.err
	case p.pending <- &exchange{time.Now(), req, resp}:
	}

	_ = p.conn.SetWriteDeadline(time.Now().Add(p.timeout))
	return nil, p.conn.writeRequest(req)
}

// receive passes responses to Raft, up to the last one that Raft will consume.
func (p *pipeline) receive() error {
	for {
		var e *exchange
		select {
		case e = <-p.pending:
		case <-p.closed:
			return raft.ErrPipelineShutdown
		}
		_ = p.conn.SetReadDeadline(time.Now().Add(p.timeout))
		if err := p.conn.readResponse(e.resp); err != nil {
			return err // not passed on, because Raft would count it as contact with the peer
		}
		if err := p.holdAck(e.req, e.resp); err != nil {
			return err
		}
		select {
		case p.responses <- e:
		case <-p.closed:
		}
		if !e.resp.Success || e.resp.Term > e.req.Term {
			return raft.ErrPipelineShutdown
		}
	}
}

func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// Close must be called once.
func (p *pipeline) Close() error {
	close(p.closed)
	err := p.conn.Close()
	<-p.failed
	return err
}
