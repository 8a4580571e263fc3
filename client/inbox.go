package client

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// inbox holds the events for one lease that the goroutine in Acquire or Release has not processed
// yet. Responses, queue positions and timeouts come from goroutines that all leases share, and which
// must not block. They leave the event here and signal Lease.wake, so that the waiter needs only that
// one channel. Lease.mu guards the inbox.
type inbox struct {
	responses []response
	position  int   // latest queue position; 0 if none arrived
	blocked   error // see leases.Queued.Err; valid with position
	timedOut  bool  // the response timeout or resend interval elapsed
}

// response is the result of one request.
type response struct {
	seq   int // numbers an attempt's requests from 1, or is releaseSeq
	grant leases.Grant
	err   error
}

// releaseSeq marks the response to a release, as opposed to a late one to an acquire request.
const releaseSeq = 0

func (r response) isRelease() bool { return r.seq == releaseSeq }

// post updates the inbox and wakes the attempt.
func (l *Lease) post(put func(*inbox)) {
	l.mu.Lock()
	defer l.mu.Unlock()

	put(&l.inbox)
	signal(l.wake)
}

// respond posts a response.
func (l *Lease) respond(r response) {
	l.post(func(in *inbox) { in.responses = append(in.responses, r) })
}

// wait waits for a signal on wake. It returns false if ctx ends first.
func (l *Lease) wait(ctx context.Context) bool {
	done := ctx.Done()
	if done == nil { // much cheaper than a select
		<-l.wake
		return true
	}

	select {
	case <-l.wake:
		return true
	case <-done:
		return false
	}
}

// takeInbox returns the inbox and clears it.
func (l *Lease) takeInbox() inbox {
	l.mu.Lock()
	defer l.mu.Unlock()

	in := l.inbox
	l.inbox = inbox{}
	return in
}

// signal sends on c without blocking.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
