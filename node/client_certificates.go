package node

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/coordd/coordd/internal/pki/certexpiry"
	"github.com/coordd/coordd/internal/rpc/admission"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/mux"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/transport"
)

// ExpiringCertificate is a certificate in use that has expired, or will within 30 days and a quarter of its lifetime.
type ExpiringCertificate struct {
	Kind    string   // "client", "member" or "ca"
	Name    string   // its common name
	Hosts   []string // from which a client has connected with it
	Expires time.Time
}

// clientCertificates tracks the certificates of the whole cluster's clients. It is safe for concurrent use.
type clientCertificates struct {
	tracker certexpiry.Tracker
	report  atomic.Pointer[[]certexpiry.Use] // from the last refresh, or nil
}

// observe records a connection that is open now. Members report their own certificates.
func (c *clientCertificates) observe(conn admission.CertifiedConn) {
	if !mux.IsMember(conn.Chains) {
		c.tracker.Observe(certexpiry.NewUse(conn.Chains, conn.Source, conn.Opened, time.Now()))
	}
}

// refresh updates the report from this member's open connections and the peers' reports.
func (c *clientCertificates) refresh(open []admission.CertifiedConn, peers []directory.Peer) {
	now := time.Now()

	var own []certexpiry.Use
	for _, conn := range open {
		if !mux.IsMember(conn.Chains) {
			own = append(own, certexpiry.NewUse(conn.Chains, conn.Source, conn.Opened, now))
		}
	}

	var others []certexpiry.Use
	for _, peer := range peers {
		for _, p := range peer.Security.GetClientCertificates() {
			others = append(others, certexpiry.Use{
				Client: certexpiry.Client{Name: p.GetName(), Host: p.GetHost()}, CA: p.GetCa(),
				Expires: time.UnixMilli(p.GetExpiresUnixMs()), WarnAt: time.UnixMilli(p.GetWarnUnixMs()),
				Presented: time.UnixMilli(p.GetPresentedUnixMs()), Seen: time.UnixMilli(p.GetSeenUnixMs()),
				Open: p.GetOpen(),
			})
		}
	}

	c.report.Store(new(c.tracker.Exchange(own, others, now)))
}

func (c *clientCertificates) uses() []certexpiry.Use {
	if report := c.report.Load(); report != nil {
		return *report
	}
	return nil
}

// proto returns the report for the other members.
func (c *clientCertificates) proto() (report []*peerv1.ClientCertificate) {
	for _, u := range c.uses() {
		report = append(report, &peerv1.ClientCertificate{
			Name: u.Name, Host: u.Host, Ca: u.CA,
			ExpiresUnixMs: u.Expires.UnixMilli(), WarnUnixMs: u.WarnAt.UnixMilli(),
			PresentedUnixMs: u.Presented.UnixMilli(), SeenUnixMs: u.Seen.UnixMilli(), Open: u.Open,
		})
	}

	return report
}

// expiringCertificates lists the member's own certificate or CA if it is expiring, and those of the clients.
// Each kind and name appears once, with its first expiry, because uses has the earliest first.
func expiringCertificates(own transport.CertificateStatus, uses []certexpiry.Use) (list []ExpiringCertificate) {
	if own.Expiring {
		kind := "ca"
		if own.First.Equal(own.Leaf) {
			kind = "member"
		}
		list = append(list, ExpiringCertificate{Kind: kind, Name: certexpiry.Name(own.First), Expires: own.NotAfter})
	}

	for _, u := range uses {
		if !u.Expiring() {
			continue
		}

		next := ExpiringCertificate{Kind: "client", Name: u.Name, Hosts: []string{u.Host}, Expires: u.Expires}
		if u.CA != "" {
			next = ExpiringCertificate{Kind: "ca", Name: u.CA, Expires: u.Expires}
		}

		i := slices.IndexFunc(
			list,
			func(c ExpiringCertificate) bool { return c.Kind == next.Kind && c.Name == next.Name },
		)
		if i < 0 {
			list = append(list, next)
		} else {
			list[i].Hosts = append(list[i].Hosts, next.Hosts...)
		}
	}

	return list
}
