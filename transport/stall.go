package transport

import (
	"context"
	"sync"
	"time"

	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
)

// In fallback mode every member serves, so a client need not depend on the link between the sites.
// If that link is dead, a request times out, and the client opens its next session at the standby
// (standby.go). A link that keeps failing for a second causes no timeout, but delays every request
// that it hits. So a session also ends if its member is silent while the standby responds.

const (
	// stallTime is how long a member may be silent after a request before the client checks it.
	stallTime = 400 * time.Millisecond
	// stallCheckTime is how long the member and the standby have to respond to that check.
	stallCheckTime = 300 * time.Millisecond
)

var errStalled = errs.Errorf(leases.ErrUnavailable, "the member is silent, but another one responds")

// leaveIfStalled ends the session if the standby responds while its own member does not. It returns
// when the session ends.
func (s *session) leaveIfStalled() {
	// Until all clients have reconnected, a silent member is probably just busy.
	if !s.sleep(s.info.ReconnectTime) {
		return
	}

	for {
		select {
		case <-s.sent:
		case <-s.done:
			return
		}

		reads := s.link.reads.Load()
		if !s.sleep(stallTime) {
			return
		}

		// The request may only be waiting for the arbiter, or for a lease.
		silent := s.awaitsReply() && s.link.reads.Load() == reads
		if silent && s.onlyStandbyResponds() {
			s.end(errStalled)
			return
		}
	}
}

// sleep waits for d. It returns false if the session ends first.
func (s *session) sleep(d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-s.done:
		return false
	}
}

func (s *session) awaitsReply() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.replies < s.lastID
}

// onlyStandbyResponds checks the session's member and the standby. It makes no new connection.
func (s *session) onlyStandbyResponds() bool {
	c := s.conn

	c.mu.Lock()
	standbys := c.reconnect.standbys
	hasStandby := len(standbys) > 0 && c.standbyReady(standbys[0])
	c.mu.Unlock()

	if !hasStandby {
		return false
	}

	standby, err := c.acquireLink(standbys[0])
	if err != nil {
		return false
	}

	const discard = false
	defer c.releaseLink(standby, discard)

	ctx, cancel := context.WithTimeout(s.stream.Context(), stallCheckTime)
	defer cancel()

	// Any data from the member counts, so the result of its check does not matter.
	reads := s.link.reads.Load()

	var check sync.WaitGroup
	check.Go(func() { _, _ = healthv1.NewHealthClient(s.link.cc).Check(ctx, &healthv1.HealthCheckRequest{}) })

	_, err = healthv1.NewHealthClient(standby.cc).Check(ctx, &healthv1.HealthCheckRequest{})
	check.Wait()

	return err == nil && s.link.reads.Load() == reads
}
