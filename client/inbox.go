package client

import "github.com/coordd/coordd/leases"

// inbox holds the events that an attempt has not processed yet.
type inbox struct {
	responses []response
	position  int  // latest queue position; 0 if none arrived
	timedOut  bool // the response timeout or resend interval elapsed
}

// response is the result of an attempt's request number seq.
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
