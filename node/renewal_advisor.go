package node

import (
	"cmp"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/protocol/timing"
)

const (
	// leasesPerRequest is how many leases in a batch cost as much CPU to renew as a request does.
	leasesPerRequest = 32
	// adviceLifetime spares most renewals the locks that counting leases and clients needs.
	adviceLifetime = 250 * time.Millisecond
)

// renewalAdvisor chooses leases.Info.RenewInterval. While the load allows, holders renew early, which
// leaves more time for a takeover (V31). It is safe for concurrent use.
type renewalAdvisor struct {
	*env
	driver *authorityDriver

	interval, validUntil atomic.Int64 // a time.Duration for remote clients, and a clock.Instant
}

// applies reports whether a renewal in the domain costs no write, and may be followed by a takeover.
func (a *renewalAdvisor) applies(domain string) bool {
	if domain != "" {
		return false
	}
	root, _ := a.driver.root()
	return root.Mode == authority.Raft && a.cfg.hooks.Rules.On(rules.EarlyRenewal)
}

// embeddedInterval ignores the load, because an embedded client's renewals cost almost nothing.
func (a *renewalAdvisor) embeddedInterval(domain string) time.Duration {
	if !a.applies(domain) {
		return 0
	}
	return timing.MinEarlyRenewInterval
}

func (a *renewalAdvisor) remoteInterval(domain string) time.Duration {
	if !a.applies(domain) {
		return 0
	}
	if now := a.clock.Now(); int64(now) >= a.validUntil.Load() {
		a.interval.Store(int64(a.affordableInterval()))
		a.validUntil.Store(int64(now.Add(adviceLifetime)))
	}
	return time.Duration(a.interval.Load())
}

func (a *renewalAdvisor) affordableInterval() time.Duration {
	var requests int
	a.fsm.View(func(t *table.Table) { requests = t.Len() })
	clients, limit := a.gate.Clients.Cluster()
	if a.cfg.TLS != nil { // otherwise clients are not counted, and each lease may have its own
		requests = min(requests, clients+requests/leasesPerRequest)
	}
	return timing.EarlyRenewInterval(requests, cmp.Or(limit, ClientsPerCPU))
}
