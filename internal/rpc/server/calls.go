package server

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// A call or a lease in a batch takes as little as 2 bytes of a message, but up to entryMemory once decoded.
// maxEntries is more than a message of valid ones has after wire.FullMessage and one more batch.
const entryMemory, maxEntries = 256, 32768

// countEntries returns the number of calls and of leases in batches in an encoded SessionRequest, or in
// a part at the given depth. It stops at malformed input, which the decoder rejects.
func countEntries(b []byte, depth int) (n int) {
	const request, call, batch = 0, 1, 2
	for len(b) > 0 {
		field, kind, size := protowire.ConsumeField(b)
		if size < 0 {
			break
		}
		if kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(b)
			switch value, _ := protowire.ConsumeBytes(b[tag:]); {
			case depth == request && field == 2: // calls
				n += 1 + countEntries(value, call)
			case depth == call && (field == 4 || field == 7): // renew, reclaim
				n += countEntries(value, batch)
			case depth == batch:
				n++
			}
		}
		b = b[size:]
	}
	return n
}

// dispatch starts the calls in msg. An error is a protocol violation and ends the stream.
func (ss *serverStream) dispatch(msg *coorddv1.SessionRequest) error {
	if msg.Open != nil {
		return &leases.InvalidError{Field: "message", Value: "a second Open", Want: "one, in the first message"}
	}
	if len(msg.Calls) > wire.MaxCalls {
		return &leases.InvalidError{
			Field: "message", Value: fmt.Sprintf("%d calls", len(msg.Calls)), Want: fmt.Sprintf("at most %d calls",
				wire.MaxCalls),
		}
	}

	entries := len(msg.Calls)
	for _, call := range msg.Calls {
		entries += len(call.GetRenew().GetLeases()) + len(call.GetReclaim().GetLeases())
	}
	defer admission.CountHeld(ss.caller.local, entries*entryMemory)()
	if msg.AuthToken != "" {
		ss.caller.refresh(ss.ctx, msg.AuthToken)
	}
	if n := len(msg.Calls); n > 0 { // a client that has further leases counts again with its next renewal
		last := msg.Calls[n-1]
		ss.client.Touch(last.GetRelease() == nil && last.GetWithdraw() == nil && last.GetTransfer() == nil)
	}

	for _, call := range msg.Calls {
		if call.Id <= ss.lastID {
			return &leases.InvalidError{
				Field: "call id", Value: fmt.Sprint(call.Id),
				Want: fmt.Sprintf("greater than %d, the previous ID", ss.lastID),
			}
		}
		ss.lastID = call.Id
		if err := ss.throttle(); err != nil {
			return err
		}
		if err := ss.authorize(call); err != nil {
			ss.reject(call.Id, err)
		} else {
			ss.start(call)
		}
	}
	return nil
}

// authorize checks a call. Batches are checked per lease, by permitted.
func (ss *serverStream) authorize(call *coorddv1.Call) error {
	var name string
	switch x := call.Call.(type) {
	case *coorddv1.Call_Renew, *coorddv1.Call_Reclaim, nil:
		return nil
	case *coorddv1.Call_Acquire:
		name = x.Acquire.GetName()
		if ss.overQuota != nil {
			return ss.overQuota
		}
	case *coorddv1.Call_Withdraw:
		name = x.Withdraw.GetName()
	case *coorddv1.Call_Release:
		name = x.Release.GetLease().GetName()
	case *coorddv1.Call_Transfer:
		name = x.Transfer.GetLease().GetName()
	}
	return ss.caller.require(auth.Acquire, name)
}

// permitted calls send with the leases of a batch that c may hold, and returns a result for every
// lease. A holder that loses the permission for one name must keep its other leases.
func permitted[T any](c call, batch []T, name func(T) string, send func([]T) ([]error, error)) ([]error, error) {
	if len(batch) == 0 || c.May(auth.Acquire, "") {
		return send(batch)
	}

	results := make([]error, len(batch))
	allowed := make([]T, 0, len(batch))
	for i, lease := range batch {
		results[i] = c.require(auth.Acquire, name(lease))
		if results[i] == nil {
			allowed = append(allowed, lease)
		}
	}
	if len(allowed) == 0 {
		return results, nil
	}

	sent, err := send(allowed)
	if err != nil || len(sent) != len(allowed) {
		return nil, err
	}

	for i := range results {
		if results[i] == nil {
			results[i], sent = sent[0], sent[1:]
		}
	}
	return results, nil
}

// start starts one call. It blocks to apply backpressure, but never for an acquire.
func (ss *serverStream) start(call *coorddv1.Call) {
	switch x := call.Call.(type) {
	case *coorddv1.Call_Acquire:
		select {
		case ss.acquires <- struct{}{}:
			if ss.startAcquire(call.Id, x.Acquire) {
				return
			}
			ss.serve("Acquire", call.Id, ss.acquires, func(r *coorddv1.Reply) { ss.acquire(x.Acquire, r) })
		default:
			ss.reject(call.Id,
				&leases.ExhaustedError{Resource: "pending acquires per connection", Limit: uint64(ss.maxAcquires)})
		}
	case *coorddv1.Call_Renew:
		ss.serveBatch("Renew", call.Id, len(x.Renew.GetLeases()), func(r *coorddv1.Reply) { ss.renew(call, r) })
	case *coorddv1.Call_Reclaim:
		ss.serveBatch("Reclaim", call.Id, len(x.Reclaim.GetLeases()),
			func(r *coorddv1.Reply) { ss.reclaim(call, r) })
	case *coorddv1.Call_Withdraw, *coorddv1.Call_Release, *coorddv1.Call_Transfer:
		if ss.acquireSlot(ss.others) && (!ss.throttled() || ss.takeSharedSlot(call)) {
			ss.startOther(call)
		}
	default:
		ss.reject(call.Id, &leases.InvalidError{
			Field: "call", Value: "unknown type", Want: "Acquire, Withdraw, Renew, Reclaim, Release or Transfer",
		})
	}
}

// startOther starts a withdrawal, release or transfer that has its slots.
func (ss *serverStream) startOther(call *coorddv1.Call) {
	switch x := call.Call.(type) {
	case *coorddv1.Call_Withdraw:
		ss.serve("Withdraw", call.Id, ss.others, func(r *coorddv1.Reply) { ss.withdraw(x.Withdraw, r) })
	case *coorddv1.Call_Release:
		if !ss.startRelease(call.Id, x.Release) {
			ss.serve("Release", call.Id, ss.others, func(r *coorddv1.Reply) { ss.release(x.Release, r) })
		}
	case *coorddv1.Call_Transfer:
		ss.serve("Transfer", call.Id, ss.others, func(r *coorddv1.Reply) { ss.transfer(x.Transfer, r) })
	}
}

type queuedCall struct {
	call    *coorddv1.Call
	uncount func() // its memory
}

// takeSharedSlot reports whether call has a slot of its rule. Otherwise it queues the call, so that the
// slow releases of another client do not keep the reader from this session's renewals.
func (ss *serverStream) takeSharedSlot(call *coorddv1.Call) bool {
	select {
	case ss.quota.Releases <- struct{}{}:
		return true
	default:
	}

	size := proto.Size(call)
	if size > 2*leases.MaxName { // no valid call is that large
		return ss.acquireSlot(ss.quota.Releases)
	}

	queued := queuedCall{call, admission.CountHeld(ss.caller.local, entryMemory+size)}
	ss.mu.Lock()
	defer ss.mu.Unlock()
	ss.queued = append(ss.queued, queued)
	if len(ss.queued) == 1 {
		ss.running.Go(func() { ss.startQueued(queued) })
	}
	return false
}

// startQueued starts the queued calls, of which next is the first. It drops them once the stream has ended.
func (ss *serverStream) startQueued(next queuedCall) {
	for next.call != nil {
		if err := ss.throttle(); err != nil {
			ss.end(err)
		}
		if ss.ctx.Err() == nil && ss.acquireSlot(ss.quota.Releases) {
			ss.startOther(next.call)
		}
		next.uncount()
		ss.mu.Lock()
		ss.queued[0] = queuedCall{}
		ss.queued = ss.queued[1:]
		if len(ss.queued) > 0 {
			next = ss.queued[0]
		} else {
			next = queuedCall{}
			ss.queued = nil
		}
		ss.mu.Unlock()
	}
}

// acquireSlot waits for a slot. It returns false if the stream ends first.
func (ss *serverStream) acquireSlot(slot chan struct{}) bool {
	select {
	case slot <- struct{}{}:
		return true
	default:
	}

	ss.out.hold(false) // only sent replies free their slots
	ss.out.signal()
	select {
	case slot <- struct{}{}:
		return true
	case <-ss.ctx.Done():
		return false
	}
}

func (ss *serverStream) reject(id uint64, err error) {
	if ss.acquireSlot(ss.others) {
		ss.out.reply(&coorddv1.Reply{Id: id, Status: wire.ToStatus(err)}, ss.others)
	}
}

// serveBatch is like serve for a renewal or reclaim of n leases, but waits for its places.
func (ss *serverStream) serveBatch(method string, id uint64, n int, f func(*coorddv1.Reply)) {
	if ss.quota != nil {
		ss.out.hold(false) // the wait must not delay finished replies
		ss.out.signal()
	}
	if leave, ok := ss.caller.awaitPlaces(ss.ctx, n); ok && ss.acquireSlot(ss.renews) {
		ss.serve(method, id, ss.renews, func(r *coorddv1.Reply) { f(r); leave() })
	}
}

// serve runs f in a new goroutine and sends the reply that f fills in.
func (ss *serverStream) serve(method string, id uint64, slot chan struct{}, f func(*coorddv1.Reply)) {
	if !ss.beginCall() {
		ss.freeSharedSlot(slot)
		return
	}

	ss.running.Go(func() {
		defer ss.endCall()
		defer ss.freeSharedSlot(slot)
		r := &coorddv1.Reply{Id: id}
		defer func() {
			if p := recover(); p != nil {
				r = &coorddv1.Reply{Id: id, Status: wire.ToStatus(panicError(ss.log, method, p))}
			}
			ss.out.reply(r, slot)
		}()
		f(r)
	})
}

// asyncSession is a session that can report results by callback, which saves a goroutine per call.
type asyncSession interface {
	// StartAcquire and StartRelease never block. If they return true, done is called exactly once:
	// possibly before they return, and at the latest when the session ends. done must not block or
	// call the session. If they return false, nothing was started and the caller must use the
	// blocking method.
	StartAcquire(c leases.AcquireRequest, done func(leases.Grant, error)) bool
	StartRelease(h leases.Ref, done func(error)) bool
}

// startAcquire tries the callback path. If it returns false, nothing was started.
func (ss *serverStream) startAcquire(id uint64, a *coorddv1.Acquire) bool {
	if ss.async == nil {
		return false
	}

	req, err := wire.FromAcquire(a)
	if err != nil {
		return false
	}
	return ss.startAsync("Acquire", id, ss.acquires, func(s *asyncCall) bool {
		return ss.async.StartAcquire(req, func(g leases.Grant, err error) {
			if err != nil {
				s.reply(nil, err)
				return
			}
			s.reply(wire.ToGranted(g), nil)
		})
	})
}

// startRelease is like startAcquire.
func (ss *serverStream) startRelease(id uint64, x *coorddv1.Release) bool {
	if ss.async == nil {
		return false
	}
	ref, err := wire.FromRef(x.Lease)
	if err != nil {
		return false
	}
	return ss.startAsync("Release", id, ss.others, func(s *asyncCall) bool {
		return ss.async.StartRelease(ref, func(err error) { s.reply(nil, err) })
	})
}

// asyncCall is a call that completes by callback.
type asyncCall struct {
	*serverStream
	slot    chan struct{}
	msg     coorddv1.Reply
	replied atomic.Bool // prevents a second reply after a panic
}

// startAsync runs start and reports whether the call will get a reply, which includes a panic.
func (ss *serverStream) startAsync(
	method string, id uint64, slot chan struct{}, start func(*asyncCall) bool,
) (started bool) {
	if !ss.beginCall() {
		return false
	}

	s := &asyncCall{serverStream: ss, slot: slot}
	s.msg.Id = id
	defer func() {
		if p := recover(); p != nil {
			s.reply(nil, panicError(ss.log, method, p))
			started = true
		}
	}()

	started = start(s)
	if !started {
		ss.endCall()
	}
	return started
}

func (c *asyncCall) reply(granted *coorddv1.Granted, err error) {
	if !c.replied.Swap(true) {
		c.msg.Granted, c.msg.Status = granted, callStatus(err)
		c.out.reply(&c.msg, c.slot)
		c.freeSharedSlot(c.slot)
		c.endCall()
	}
}

func callStatus(err error) *coorddv1.Status { return wire.ToStatus(writeError(err)) }

func (ss *serverStream) acquire(a *coorddv1.Acquire, r *coorddv1.Reply) {
	req, err := wire.FromAcquire(a)
	if err == nil {
		var g leases.Grant
		if g, err = ss.session.Acquire(ss.ctx, req); err == nil {
			r.Granted = wire.ToGranted(g)
		}
	}
	r.Status = callStatus(err)
}

func (ss *serverStream) withdraw(w *coorddv1.Withdraw, r *coorddv1.Reply) {
	name, id, err := wire.FromWithdraw(w)
	if err == nil {
		err = ss.session.Withdraw(ss.ctx, name, id)
	}
	r.Status = callStatus(err)
}

func (ss *serverStream) release(x *coorddv1.Release, r *coorddv1.Reply) {
	ref, err := wire.FromRef(x.Lease)
	if err == nil {
		err = ss.session.Release(ss.ctx, ref)
	}
	r.Status = callStatus(err)
}

func (ss *serverStream) transfer(x *coorddv1.Transfer, r *coorddv1.Reply) {
	ref, to, err := wire.FromTransfer(x)
	if err == nil {
		r.Transferred, err = ss.session.Transfer(ss.ctx, ref, to)
	}
	r.Status = callStatus(err)
}

// contextOf returns the context for a renewal or reclaim.
func (ss *serverStream) contextOf(call *coorddv1.Call) (context.Context, context.CancelFunc) {
	if call.TimeoutMs == 0 {
		return ss.ctx, func() {}
	}
	return context.WithTimeout(ss.ctx, time.Duration(call.TimeoutMs)*time.Millisecond)
}

func (ss *serverStream) renew(call *coorddv1.Call, r *coorddv1.Reply) {
	ctx, cancel := ss.contextOf(call)
	defer cancel()
	ref, err := wire.FromRenew(call.GetRenew())
	if err != nil {
		r.Status = wire.ToStatus(err)
		return
	}
	results, err := permitted(ss.caller, ref, func(l leases.Ref) string { return l.Name },
		func(batch []leases.Ref) ([]error, error) { return ss.session.Renew(ctx, batch) })
	r.RenewIntervalMs = ss.renewIntervalMs(ss.domain)
	setResults(r, len(ref), results, err)
}

func (ss *serverStream) reclaim(call *coorddv1.Call, r *coorddv1.Reply) {
	ctx, cancel := ss.contextOf(call)
	defer cancel()
	ref, err := wire.FromReclaim(call.GetReclaim())
	if err != nil {
		r.Status = wire.ToStatus(err)
		return
	}
	results, err := permitted(ss.caller, ref, func(l leases.ReclaimRequest) string { return l.Name },
		func(batch []leases.ReclaimRequest) ([]error, error) {
			return ss.session.Reclaim(ctx, call.GetReclaim().Epoch, batch)
		})
	setResults(r, len(ref), results, err)
}

// setResults fills in the reply to a batch call for n leases.
func setResults(r *coorddv1.Reply, n int, results []error, err error) {
	if err == nil && len(results) != n {
		err = &wire.InternalError{Reason: fmt.Sprintf("%d results for %d leases", len(results), n)}
	}
	if err != nil {
		r.Status = callStatus(err)
		return
	}
	r.Renewed = make([]*coorddv1.Status, n)
	ok := &coorddv1.Status{} // shared, so that an unread reply holds little more than its encoded size
	for i, err := range results {
		r.Renewed[i] = cmp.Or(wire.ToStatus(err), ok)
	}
}
