package domains

import (
	"maps"
	"slices"
	"sync"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// Demand records which domains the application in this process requests and uses. Members report
// theirs to each other, and delegates place the domains accordingly. It is safe for concurrent use.
type Demand struct {
	maxRequests int
	added       chan struct{} // signals a new request; capacity 1

	mu        sync.Mutex // guards the fields below; innermost lock
	requested map[string]bool
	sessions  map[string][]<-chan struct{} // the sessions' Done channels, by domain
}

func newDemand(maxRequests int) *Demand {
	return &Demand{
		maxRequests: maxRequests,
		added:       make(chan struct{}, 1),
		requested:   map[string]bool{},
		sessions:    map[string][]<-chan struct{}{},
	}
}

// Request asks for a domain until Withdraw is called.
func (d *Demand) Request(domain string) error {
	if err := leases.ValidateDomain(domain); err != nil {
		return err
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if d.requested[domain] {
		return nil
	}
	if len(d.requested) >= d.maxRequests {
		return &leases.ExhaustedError{Resource: "requested domains", Limit: uint64(d.maxRequests), Flag: "MaxDomains"}
	}

	d.requested[domain] = true
	await.Signal(d.added)
	return nil
}

// Withdraw ends the request for a domain, if there is one.
func (d *Demand) Withdraw(domain string) {
	d.mu.Lock()
	defer d.mu.Unlock()

	delete(d.requested, domain)
}

// Requested returns the requested domains, sorted.
func (d *Demand) Requested() []string {
	d.mu.Lock()
	defer d.mu.Unlock()

	return slices.Sorted(maps.Keys(d.requested))
}

func (d *Demand) requests(domain string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	return d.requested[domain]
}

// AddSession counts a domain as used until done is closed. That happens at the latest when it moves.
func (d *Demand) AddSession(domain string, done <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.forgetEnded()
	d.sessions[domain] = append(d.sessions[domain], done)
}

// Used returns the domains that have a session, sorted.
func (d *Demand) Used() []string {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.forgetEnded()
	return slices.Sorted(maps.Keys(d.sessions))
}

func (d *Demand) uses(domain string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	return slices.ContainsFunc(d.sessions[domain], func(done <-chan struct{}) bool { return !isClosed(done) })
}

// forgetEnded must be called with mu held.
func (d *Demand) forgetEnded() {
	for domain, sessions := range d.sessions {
		d.sessions[domain] = slices.DeleteFunc(sessions, isClosed)
		if len(d.sessions[domain]) == 0 {
			delete(d.sessions, domain)
		}
	}
}
