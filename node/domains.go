package node

import (
	"github.com/coordd/coordd/internal/nodehook/domainhook"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/domains"
)

// Domains requests domains for a node and finds their delegates. A domain is written like "@jobs"; see
// leases.DomainOf. The methods do not wait for the network, and are safe for concurrent use.
type Domains struct {
	manager *domains.Manager
	cluster *domainCluster
}

func init() {
	domainhook.Of = func(backend any) domainhook.Requester {
		if n, ok := backend.(interface{ Domains() Domains }); ok {
			return n.Domains()
		}

		return nil
	}
}

// Delegate is the member that serves a domain.
type Delegate struct {
	Name, Site string
	Address    string // the member's advertised host:port
	Local      bool   // it is this node
}

// Request asks that this node serve a domain, so that clients in its process acquire those names without
// the network. The domain moves here with its leases, usually within 2 s, and stays even while it is idle.
// It does not move while its delegate requests it too, or away from its site in Config.DomainSites. A running
// delegate also keeps it until this node has been up for 30 s.
//
// The request lasts until Withdraw or Node.Close, and repeating it has no effect. The error matches
// leases.ErrInvalid for a malformed domain, and leases.ErrExhausted beyond Config.MaxDomains requests.
func (d Domains) Request(domain string) error { return d.manager.Demand.Request(domain) }

// Withdraw ends this node's request for a domain, if there is one. The node keeps serving the domain
// until it moves or becomes idle.
func (d Domains) Withdraw(domain string) { d.manager.Demand.Withdraw(domain) }

// Delegate returns the member that serves a domain, or false if this node knows of none. The result is
// a hint for routing work: it may lag behind a move, or name a crashed member until the domain is free.
// Only a lease grants exclusive access.
func (d Domains) Delegate(domain string) (Delegate, bool) {
	if d.manager.Serves(domain) {
		cfg := &d.cluster.cfg
		return Delegate{Name: cfg.Name, Site: cfg.Site, Address: cfg.Advertise, Local: true}, true
	}

	if !leases.IsDomain(domain) {
		return Delegate{}, false
	}
	return d.cluster.remoteDelegate(domain)
}
