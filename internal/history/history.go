// Package history records clients' requests, the responses and the periods in which they held
// leases, and checks the record against coordd's guarantees. Tests and drills use it.
package history

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// Kind is the type of a request.
type Kind uint8

// The requests of a leases.Session, and an operator's Break.
const (
	Acquire Kind = iota + 1
	Renew
	Release
	Withdraw
	Transfer // checked like a Release; the successor's Acquire records the new grant
	Break
	Reclaim
)

func (k Kind) String() string {
	return [...]string{"?", "acquire", "renew", "release", "withdraw", "transfer", "break", "reclaim"}[k]
}

// Outcome is the result of a request.
type Outcome uint8

// The outcomes.
const (
	Unknown  Outcome = iota // no response; the request may take effect at any later time, or never
	Done                    // succeeded
	Held                    // rejected: another client holds the lease
	NotHeld                 // rejected: not held with that token, or the attempt has ended
	NoEffect                // failed without effect, and reveals nothing about the lease
)

func (o Outcome) String() string {
	return [...]string{"no response", "done", "held by another", "not held", "no effect"}[o]
}

// Event is one request and its response.
type Event struct {
	Kind    Kind
	Client  string // display name
	Session leases.ID
	Name    string
	Attempt leases.ID     // for Acquire and Withdraw; for Transfer, the successor's waiter ID
	Token   tokens.Token  // unset for Withdraw and for an Acquire that was not granted
	TTL     time.Duration // for Acquire
	Now     bool          // for Break: free the name immediately
	Epoch   uint32        // for Reclaim

	Invoke, Return clock.Instant // without a response, Return is when the client gave up
	Outcome        Outcome
	Err            error // the error returned to the client

	// Positions in the total order of invocations and returns, which is finer than the clock.
	invoked, returned int
}

func (e *Event) String() string {
	s := fmt.Sprintf("[%v–%v] %s: %v %q", at(e.Invoke), at(e.Return), e.Client, e.Kind, e.Name)
	if !e.Attempt.IsZero() {
		s += fmt.Sprintf(" attempt %.8s", e.Attempt)
	}
	if e.Token != 0 {
		s += fmt.Sprintf(" token %v", e.Token)
	}
	if e.Now {
		s += " now"
	}
	if e.Epoch != 0 {
		s += fmt.Sprintf(" in epoch %d", e.Epoch)
	}

	s += fmt.Sprintf(": %v", e.Outcome)
	if e.Err != nil {
		s += fmt.Sprintf(" (%v)", e.Err)
	}
	return s
}

// Hold is the period in which a client considered a lease valid. It ends when the client gives the
// lease up, learns of its loss, or reaches the last deadline that it computed.
type Hold struct {
	Client                string
	Name                  string
	Token                 tokens.Token
	From, Until, Deadline clock.Instant // on the recorder's clock; Until is exclusive
}

func (h *Hold) String() string {
	return fmt.Sprintf("[%v–%v, deadline %v] %s held %q with token %v", at(h.From), at(h.Until), at(h.Deadline),
		h.Client, h.Name, h.Token)
}

// at converts an instant to the time since the clock's origin, for printing.
func at(i clock.Instant) time.Duration { return time.Duration(i).Round(time.Microsecond) }

// History is a snapshot of a Recorder.
type History struct {
	Epoch  uint32   // highest epoch passed to Recorder.Epoch
	Events []*Event // in invocation order
	Holds  []*Hold
}

// Counts measures the activity in a history, so that tests can reject one that proves too little.
type Counts struct {
	Events     int
	Grants     int // distinct tokens granted
	Rejections int // acquires rejected because the lease was held
	Renewals   int
	Releases   int
	Transfers  int // with or without a successor
	Breaks     int
	Reclaims   int
	NoResponse int // attempts whose first request got no response
}

// Counts tallies the history's events.
func (h History) Counts() Counts {
	c := Counts{Events: len(h.Events)}
	granted := map[tokens.Token]bool{}
	tried := map[leases.ID]bool{}
	for _, e := range h.Events {
		first := e.Kind == Acquire && !tried[e.Attempt]
		switch {
		case e.Kind == Acquire && e.Outcome == Done:
			granted[e.Token] = true
		case e.Kind == Acquire && e.Outcome == Held:
			c.Rejections++
		case first && e.Outcome == Unknown:
			c.NoResponse++
		case e.Kind == Renew && e.Outcome == Done:
			c.Renewals++
		case e.Kind == Release && e.Outcome == Done:
			c.Releases++
		case e.Kind == Transfer && e.Outcome == Done:
			c.Transfers++
		case e.Kind == Break && e.Outcome == Done:
			c.Breaks++
		case e.Kind == Reclaim && e.Outcome == Done:
			c.Reclaims++
		}
		if first {
			tried[e.Attempt] = true
		}
	}

	c.Grants = len(granted)
	return c
}
