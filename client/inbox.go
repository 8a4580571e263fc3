package client

import (
	"context"

	"github.com/coordd/coordd/leases"
)

// inbox holds the events that an attempt or release has not processed yet.
type inbox struct {
	responses []response
	position  int   // latest queue position; 0 if none arrived
	blocked   error // see leases.Queued.Err; valid with position
	timedOut  bool  // the response timeout or resend interval elapsed
}

// response is the result of an attempt's request number seq, or of the release if seq is 0.
type response struct {
	seq   int
	grant leases.Grant
	err   error
}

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
func (l *Lease) takeInbox() (in inbox) {
	l.mu.Lock()
	defer l.mu.Unlock()
	in, l.inbox = l.inbox, in
	return in
}

// signal sends on c without blocking.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
