// Package clienttest provides client options for this module's tests.
package clienttest

import (
	"encoding/binary"
	"errors"
	"sync"

	"github.com/coordd/coordd/internal/clientopt"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
)

// WithSession replaces the client's random session ID.
func WithSession(id leases.ID) func(*clientopt.Options) {
	return func(o *clientopt.Options) { o.Session = id }
}

// WithRules applies rule switches. It installs hooks only if a disabled rule needs them, so that
// all other tests run the production code path.
func WithRules(r rules.Set) func(*clientopt.Options) {
	return func(o *clientopt.Options) {
		o.Rules = r
		if !r.On(rules.AttemptRandom) || !r.On(rules.AttemptFinal) || !r.On(rules.LateResponse) {
			o.Hooks = &hooks{rules: r, releasing: map[string]leases.ID{}}
		}
	}
}

// hooks implements the unsafe behavior that each disabled rule would prevent.
type hooks struct {
	rules rules.Set

	mu        sync.Mutex // guards the fields below
	counter   uint64
	releasing map[string]leases.ID // attempts with a release in flight, by lease name
}

// AttemptID may reuse an ID (S47) or return a predictable one (S52).
func (h *hooks) AttemptID(name string, session leases.ID) leases.ID {
	h.mu.Lock()
	defer h.mu.Unlock()
	if id, ok := h.releasing[name]; ok && !h.rules.On(rules.AttemptFinal) {
		return id
	}
	if h.rules.On(rules.AttemptRandom) {
		return leases.NewID()
	}
	h.counter++
	binary.BigEndian.PutUint64(session[8:], h.counter)
	return session
}

func (h *hooks) Releasing(name string, attempt leases.ID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.releasing[name] = attempt
}

func (h *hooks) Released(name string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.releasing, name)
}

func (h *hooks) AcceptLateGrants() bool { return !h.rules.On(rules.AttemptFinal) }

func (h *hooks) Revive(cause error) bool {
	return !h.rules.On(rules.LateResponse) && errors.Is(cause, leases.ErrExpired)
}
