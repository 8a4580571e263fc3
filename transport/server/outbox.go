package server

import (
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// outbox batches the replies and events of one session stream. Replies are limited by the slots
// that their calls hold. Excess events are dropped, which is safe because events are only hints.
type outbox struct {
	wake chan struct{} // wakes the writer

	mu        sync.Mutex // guards the fields below
	replies   []reply
	events    []*coorddv1.Event
	positions map[leases.ID]*coorddv1.Queued // unsent Queued events, updated in place
	dropped   uint64
	last      *coorddv1.SessionResponse // the final message, set by close
}

// reply is a response and the slot that its call holds.
type reply struct {
	*coorddv1.Reply
	slot chan struct{}
}

func newOutbox() *outbox {
	return &outbox{wake: make(chan struct{}, 1), positions: make(map[leases.ID]*coorddv1.Queued)}
}

func (o *outbox) signal() {
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

func (o *outbox) reply(r *coorddv1.Reply, slot chan struct{}) {
	o.mu.Lock()
	o.replies = append(o.replies, reply{r, slot})
	o.mu.Unlock()
	o.signal()
}

// event queues e without blocking. It keeps only the newest queue position of each attempt.
func (o *outbox) event(e leases.Event) {
	o.mu.Lock()
	defer o.mu.Unlock()
	queued, isQueued := e.(leases.Queued)
	if waiting := o.positions[queued.Attempt]; isQueued && waiting != nil {
		waiting.Position = uint32(max(queued.Position, 0))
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

// next returns the next message, or nil if there is none yet, and whether it is the final one.
func (o *outbox) next() (msg *coorddv1.SessionResponse, last bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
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
	for size < wire.FullMessage && len(msg.Replies) < wire.MaxCalls && len(o.replies) > 0 {
		r := o.replies[0]
		o.replies[0] = reply{}
		o.replies = o.replies[1:]
		<-r.slot
		size += replySize(r.Reply)
		msg.Replies = append(msg.Replies, r.Reply)
	}
	switch {
	case len(msg.Events)+len(msg.Replies) > 0:
		return msg, false
	case o.last != nil:
		return o.last, true
	}
	return nil, false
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
