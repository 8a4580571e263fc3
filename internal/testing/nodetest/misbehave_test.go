package nodetest

import (
	"cmp"
	"context"
	"sync"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// misbehavingClient changes a client's calls so that it breaks the client rules that are disabled.
type misbehavingClient struct {
	leases.Backend
	rules   rules.Set
	session leases.ID // if not zero, replaces the client's session ID
	sent    sync.Map  // the client's attempt IDs so far
}

// repeatedAttempt is the ID of every attempt of a client that repeats them.
var repeatedAttempt = leases.ID{1}

// misbehave is a ClientConfig.Tamper. It changes nothing if all rules are enabled.
func (c *Cluster) misbehave(b leases.Backend) leases.Backend {
	return &misbehavingClient{Backend: b, rules: c.cfg.Rules}
}

func (m *misbehavingClient) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	s, err := m.Backend.Open(ctx, cmp.Or(m.session, id), domain, on)
	if err != nil {
		return nil, err
	}
	return misbehavingSession{s, m}, nil
}

type misbehavingSession struct {
	leases.Session
	*misbehavingClient
}

func (s misbehavingSession) attemptID(id leases.ID) leases.ID {
	if s.rules.On(rules.AttemptRandom) && s.rules.On(rules.AttemptFinal) && s.rules.On(rules.FirstSend) {
		return id
	}
	return repeatedAttempt
}

func (s misbehavingSession) Acquire(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
	if _, retry := s.sent.LoadOrStore(req.Attempt, true); retry && !s.rules.On(rules.FirstSend) {
		// The client starts over and measures the TTL from then. The cluster sees only a retry.
		return leases.Grant{}, &leases.NotHeldError{Name: req.Name, Reason: leases.ReasonWithdrawn}
	}
	req.Attempt = s.attemptID(req.Attempt)
	g, err := s.Session.Acquire(ctx, req)
	g.Waited = g.Waited && s.rules.On(rules.Confirm)
	return g, err
}

func (s misbehavingSession) Withdraw(ctx context.Context, name string, attempt leases.ID) error {
	if !s.rules.On(rules.FirstSend) {
		return nil // see Acquire
	}
	return s.Session.Withdraw(ctx, name, s.attemptID(attempt))
}
