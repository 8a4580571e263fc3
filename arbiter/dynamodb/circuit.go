package dynamodb

import (
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

const (
	// openThreshold is the number of consecutive lost or throttled calls that opens the circuit.
	openThreshold = 3
	// probeInterval is the time between calls that an open circuit lets through.
	probeInterval = time.Second
)

type circuitState string

const (
	stateUnused  circuitState = "unused"  // no call has finished yet
	stateHealthy circuitState = "healthy" // the last call succeeded
	stateFailing circuitState = "failing" // the last call failed or was rejected
	stateOpen    circuitState = "open"    // calls fail immediately, except for one probe per second
)

// circuitStats summarizes all calls since the store was opened.
type circuitStats struct {
	State     circuitState
	RoundTrip time.Duration // latency of the last try that got a response, or 0
	Failures  int           // consecutive failed calls
	Err       error         // error of the last call, or nil

	Calls   uint64 // finished calls, excluding Skipped
	Failed  uint64 // finished calls that failed
	Skipped uint64 // calls that the open circuit rejected
}

// circuit is a circuit breaker that keeps calls from piling up on an unresponsive store. It is safe
// for concurrent use.
type circuit struct {
	clock clock.Clock
	log   *slog.Logger

	mu      sync.Mutex // guards the fields below
	stats   circuitStats
	misses  int           // consecutive lost or throttled calls
	probing bool          // a probe is in flight
	next    clock.Instant // earliest start of the next probe
}

func newCircuit(c clock.Clock, log *slog.Logger) *circuit {
	return &circuit{clock: c, log: log, stats: circuitStats{State: stateUnused}}
}

func (c *circuit) Stats() circuitStats {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.stats
}

// begin admits a call, or returns an error if the circuit is open. The caller must pass probe to
// end or abandon when the call finishes.
func (c *circuit) begin() (probe bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stats.State != stateOpen {
		return false, nil
	}
	now := c.clock.Now()
	if c.probing || now.Before(c.next) {
		c.stats.Skipped++
		return false, fmt.Errorf("request not sent after %d consecutive failures (retrying every %v); last error: %v", c.misses, probeInterval, c.stats.Err)
	}
	c.probing, c.next = true, now.Add(probeInterval)
	return true, nil
}

// abandon finishes a call without counting it.
func (c *circuit) abandon(probe bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if probe {
		c.probing = false
	}
}

// end records a call's outcome. A rejection counts as a failure but shows that the store responds.
func (c *circuit) end(probe bool, v outcome, err error) {
	c.abandon(probe)
	c.mu.Lock()
	defer c.mu.Unlock()
	previous := c.stats.State
	c.stats.Calls++
	c.stats.Err = err
	switch v {
	case succeeded:
		c.misses, c.stats.Failures, c.stats.State = 0, 0, stateHealthy
	case rejected:
		c.misses, c.stats.State = 0, stateFailing
	default:
		c.misses++
		if c.stats.State != stateOpen {
			c.stats.State = stateFailing
		}
	}
	if v != succeeded {
		c.stats.Failures++
		c.stats.Failed++
	}
	switch {
	case c.misses >= openThreshold && previous != stateOpen:
		c.stats.State, c.next = stateOpen, c.clock.Now().Add(probeInterval)
		c.log.Warn("arbiter is not responding; probing once per second", "calls", c.misses, "err", err)
	case previous == stateOpen && c.stats.State != stateOpen:
		c.log.Info("arbiter is responding again")
	}
}

func (c *circuit) recordRoundTrip(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stats.RoundTrip = d
}
