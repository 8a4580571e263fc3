package server

import (
	"fmt"
	"sync/atomic"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/transport/internal/wire"
)

// dispatch starts the calls in msg. An error is a protocol violation and ends the stream.
func (c *serverStream) dispatch(msg *coorddv1.SessionRequest) error {
	if msg.Open != nil {
		return &leases.InvalidError{Field: "message", Value: "a second Open", Want: "one, in the first message"}
	}
	if len(msg.Calls) > wire.MaxCalls {
		return &leases.InvalidError{Field: "message", Value: fmt.Sprintf("%d calls", len(msg.Calls)), Want: fmt.Sprintf("at most %d calls", wire.MaxCalls)}
	}
	for _, call := range msg.Calls {
		if call.Id <= c.lastID {
			return &leases.InvalidError{Field: "call id", Value: fmt.Sprint(call.Id), Want: fmt.Sprintf("greater than %d, the previous ID", c.lastID)}
		}
		c.lastID = call.Id
		c.start(call)
	}
	return nil
}

// start starts one call. It blocks to apply backpressure, but never for an acquire.
func (c *serverStream) start(call *coorddv1.Call) {
	switch x := call.Call.(type) {
	case *coorddv1.Call_Acquire:
		select {
		case c.acquires <- struct{}{}:
			if c.startAcquire(call.Id, x.Acquire) {
				return
			}
			c.serve("Acquire", call.Id, c.acquires, func(r *coorddv1.Reply) { c.acquire(x.Acquire, r) })
		default:
			c.reject(call.Id, &leases.ExhaustedError{Resource: "pending acquires per connection", Limit: uint64(c.maxAcquires)})
		}
	case *coorddv1.Call_Renew:
		if c.acquireSlot(c.renews) {
			c.serve("Renew", call.Id, c.renews, func(r *coorddv1.Reply) { c.renew(x.Renew, r) })
		}
	case *coorddv1.Call_Reclaim:
		if c.acquireSlot(c.renews) {
			c.serve("Reclaim", call.Id, c.renews, func(r *coorddv1.Reply) { c.reclaim(x.Reclaim, r) })
		}
	case *coorddv1.Call_Withdraw:
		if c.acquireSlot(c.others) {
			c.serve("Withdraw", call.Id, c.others, func(r *coorddv1.Reply) { c.withdraw(x.Withdraw, r) })
		}
	case *coorddv1.Call_Release:
		if c.acquireSlot(c.others) && !c.startRelease(call.Id, x.Release) {
			c.serve("Release", call.Id, c.others, func(r *coorddv1.Reply) { c.release(x.Release, r) })
		}
	case *coorddv1.Call_Transfer:
		if c.acquireSlot(c.others) {
			c.serve("Transfer", call.Id, c.others, func(r *coorddv1.Reply) { c.transfer(x.Transfer, r) })
		}
	default:
		c.reject(call.Id, &leases.InvalidError{Field: "call", Value: "unknown type", Want: "Acquire, Withdraw, Renew, Reclaim, Release or Transfer"})
	}
}

// acquireSlot waits for a slot. It returns false if the stream ends first.
func (c *serverStream) acquireSlot(slot chan struct{}) bool {
	select {
	case slot <- struct{}{}:
		return true
	case <-c.ctx.Done():
		return false
	}
}

func (c *serverStream) reject(id uint64, err error) {
	if c.acquireSlot(c.others) {
		c.out.reply(&coorddv1.Reply{Id: id, Status: wire.ToStatus(err)}, c.others)
	}
}

// serve runs f in a new goroutine and sends the reply that f fills in.
func (c *serverStream) serve(method string, id uint64, slot chan struct{}, f func(*coorddv1.Reply)) {
	if !c.beginCall() {
		return
	}
	c.running.Go(func() {
		defer c.endCall()
		r := &coorddv1.Reply{Id: id}
		defer func() {
			if p := recover(); p != nil {
				r = &coorddv1.Reply{Id: id, Status: wire.ToStatus(panicError(c.log, method, p))}
			}
			c.out.reply(r, slot)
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
func (c *serverStream) startAcquire(id uint64, a *coorddv1.Acquire) bool {
	if c.async == nil {
		return false
	}
	req, err := wire.FromAcquire(a)
	if err != nil {
		return false
	}
	return c.startAsync("Acquire", id, c.acquires, func(s *asyncCall) bool {
		return c.async.StartAcquire(req, func(g leases.Grant, err error) {
			if err != nil {
				s.reply(&coorddv1.Reply{Id: id, Status: callStatus(err)})
				return
			}
			s.reply(&coorddv1.Reply{Id: id, Granted: wire.ToGranted(g)})
		})
	})
}

// startRelease is like startAcquire.
func (c *serverStream) startRelease(id uint64, x *coorddv1.Release) bool {
	if c.async == nil {
		return false
	}
	ref, err := wire.FromRef(x.Lease)
	if err != nil {
		return false
	}
	return c.startAsync("Release", id, c.others, func(s *asyncCall) bool {
		return c.async.StartRelease(ref, func(err error) {
			s.reply(&coorddv1.Reply{Id: id, Status: callStatus(err)})
		})
	})
}

// asyncCall is a call that completes by callback.
type asyncCall struct {
	*serverStream
	slot    chan struct{}
	replied atomic.Bool // prevents a second reply after a panic
}

// startAsync runs start and reports whether the call will get a reply, which includes a panic.
func (c *serverStream) startAsync(method string, id uint64, slot chan struct{}, start func(*asyncCall) bool) (started bool) {
	if !c.beginCall() {
		return false
	}
	s := &asyncCall{serverStream: c, slot: slot}
	defer func() {
		if p := recover(); p != nil {
			s.reply(&coorddv1.Reply{Id: id, Status: wire.ToStatus(panicError(c.log, method, p))})
			started = true
		}
	}()
	if started = start(s); !started {
		c.endCall()
	}
	return started
}

func (s *asyncCall) reply(r *coorddv1.Reply) {
	if !s.replied.Swap(true) {
		s.out.reply(r, s.slot)
		s.endCall()
	}
}

func callStatus(err error) *coorddv1.Status { return wire.ToStatus(writeError(err)) }

func (c *serverStream) acquire(a *coorddv1.Acquire, r *coorddv1.Reply) {
	req, err := wire.FromAcquire(a)
	if err == nil {
		var g leases.Grant
		if g, err = c.session.Acquire(c.ctx, req); err == nil {
			r.Granted = wire.ToGranted(g)
		}
	}
	r.Status = callStatus(err)
}

func (c *serverStream) withdraw(w *coorddv1.Withdraw, r *coorddv1.Reply) {
	name, id, err := wire.FromWithdraw(w)
	if err == nil {
		err = c.session.Withdraw(c.ctx, name, id)
	}
	r.Status = callStatus(err)
}

func (c *serverStream) release(x *coorddv1.Release, r *coorddv1.Reply) {
	ref, err := wire.FromRef(x.Lease)
	if err == nil {
		err = c.session.Release(c.ctx, ref)
	}
	r.Status = callStatus(err)
}

func (c *serverStream) transfer(x *coorddv1.Transfer, r *coorddv1.Reply) {
	ref, to, err := wire.FromTransfer(x)
	if err == nil {
		r.Transferred, err = c.session.Transfer(c.ctx, ref, to)
	}
	r.Status = callStatus(err)
}

func (c *serverStream) renew(x *coorddv1.Renew, r *coorddv1.Reply) {
	ref, err := wire.FromRenew(x)
	if err != nil {
		r.Status = wire.ToStatus(err)
		return
	}
	results, err := c.session.Renew(c.ctx, ref)
	setResults(r, len(ref), results, err)
}

func (c *serverStream) reclaim(x *coorddv1.Reclaim, r *coorddv1.Reply) {
	ref, err := wire.FromReclaim(x)
	if err != nil {
		r.Status = wire.ToStatus(err)
		return
	}
	results, err := c.session.Reclaim(c.ctx, x.Epoch, ref)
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
	for i, err := range results {
		if r.Renewed[i] = wire.ToStatus(err); err == nil {
			r.Renewed[i] = &coorddv1.Status{}
		}
	}
}
