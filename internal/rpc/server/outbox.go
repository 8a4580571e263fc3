package server

import (
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// outbox batches the replies and events of one session stream. Replies are limited by the slots
// that their calls hold. Excess events are dropped, which is safe because events are only hints.
type outbox struct {
	wake chan struct{} // wakes the writer

	// For serverStream.throttle.
	reduced    chan struct{} // signaled when size or rejections has decreased
	size       atomic.Int64  // of the queued replies, in bytes
	rejections atomic.Int64  // places that the session has yet to take

	mu        sync.Mutex // guards the fields below
	replies   []reply
	events    []*coorddv1.Event
	positions map[leases.ID]*coorddv1.Queued // unsent Queued events, updated in place
	dropped   uint64
	held      bool                      // the reader is about to send the replies itself
	last      *coorddv1.SessionResponse // the final message, set by close
}

// reply is a response and the slot that its call holds.
type reply struct {
	*coorddv1.Reply
	slot chan struct{}
	size int
}

func newOutbox() *outbox {
	return &outbox{
		wake: make(chan struct{}, 1), reduced: make(chan struct{}, 1), positions: make(map[leases.ID]*coorddv1.Queued),
	}
}

func (o *outbox) signal() { notify(o.wake) }

func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (o *outbox) reply(r *coorddv1.Reply, slot chan struct{}) {
	size := replySize(r)
	o.size.Add(int64(size))
	if n := rejectionPlaces(r.Status) + rejectionPlaces(r.Renewed...); n > 0 {
		o.rejections.Add(n)
	}
	o.mu.Lock()
	o.replies = append(o.replies, reply{r, slot, size})
	held := o.held
	o.mu.Unlock()
	if !held {
		o.signal()
	}
}

// hold sets whether replies leave the writer asleep, and reports whether any are queued.
func (o *outbox) hold(held bool) (queued bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.held = held
	return len(o.replies) > 0
}

// event queues e without blocking. It keeps only the newest queue position of each attempt.
func (o *outbox) event(e leases.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	queued, isQueued := e.(leases.Queued)
	if waiting := o.positions[queued.Attempt]; isQueued && waiting != nil {
		waiting.Position, waiting.Status = uint32(max(queued.Position, 0)), wire.ToStatus(queued.Err)
		return
	}
	if len(o.events) >= wire.MaxEvents {
		o.dropped++
		return
	}

	encoded := wire.ToEvent(e)
	if encoded == nil {
		return
	}

	o.events = append(o.events, encoded)
	if isQueued {
		o.positions[queued.Attempt] = encoded.GetQueued()
	}

	o.signal()
}

// close sets the final message, which follows everything already queued.
func (o *outbox) close(last *coorddv1.SessionResponse) {
	o.mu.Lock()
	o.last = last
	o.mu.Unlock()
	o.signal()
}

// next returns the next message, or nil if there is none. In that case it also returns the final
// message, if it is set.
func (o *outbox) next() (msg, last *coorddv1.SessionResponse) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.events)+len(o.replies) == 0 {
		return nil, o.last
	}

	msg = &coorddv1.SessionResponse{Replies: make([]*coorddv1.Reply, 0, min(len(o.replies), wire.MaxCalls))}
	size := 0
	for size < wire.FullMessage && len(msg.Events) < wire.MaxCalls && len(o.events) > 0 {
		e := o.events[0]
		o.events = o.events[1:]
		if q := e.GetQueued(); q != nil {
			delete(o.positions, leases.ID(q.Attempt))
		}
		size += proto.Size(e)
		msg.Events = append(msg.Events, e)
	}

	for size < wire.FullMessage && len(msg.Replies) < min(wire.MaxCalls, len(o.replies)) {
		r := o.replies[len(msg.Replies)]
		<-r.slot
		size += r.size
		o.size.Add(-int64(r.size))
		msg.Replies = append(msg.Replies, r.Reply)
	}

	o.replies = wire.Dequeue(o.replies, len(msg.Replies))
	notify(o.reduced)
	return msg, nil
}

// replySize returns an upper limit on r's encoded size, cheaply in the common case.
func replySize(r *coorddv1.Reply) int {
	if r.Status == nil && len(r.Renewed) == 0 {
		return shortReply
	}
	return proto.Size(r)
}

// shortReply exceeds the size of an ID plus a Granted message.
const shortReply = 64

func (o *outbox) droppedEvents() uint64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.dropped
}
