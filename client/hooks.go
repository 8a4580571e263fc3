package client

import (
	"cmp"

	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
)

// hiddenAPI has the methods of a Client that only this package and the coordd command call. They are
// documented at clienthook.Client, and most of them are in run_records.go. init passes them to that
// internal package, so that they need not be exported.
type hiddenAPI struct{ client *Client }

func (c *Client) hidden() hiddenAPI { return hiddenAPI{c} }

func init() {
	clienthook.Of = func(c any) clienthook.Client { return c.(*Client).hidden() }
	clienthook.RenewErr = func(l any) error { return l.(*Lease).renewErr() }
	clienthook.OnLimit = func(f func(error)) any { return onLimit(f) }
	clienthook.SoleWriter = func() any { return withSoleWriter() }
}

// onLimit implements clienthook.OnLimit. f is called when an acquire starts to wait for capacity, or
// for the cluster to allow its TTL.
func onLimit(f func(error)) LeaseOption { return func(o *leaseOptions) { o.onLimit = f } }

// withSoleWriter implements clienthook.SoleWriter.
func withSoleWriter() CheckpointOption { return func(o *checkpointOptions) { o.soleWriter = true } }

// ConnectionErr implements clienthook.Client. It returns why the client has no working session to the
// node that grants name, or nil if it has one.
func (h hiddenAPI) ConnectionErr(name string) error {
	c := h.client

	c.mu.Lock()
	sessions := cmp.Or(c.domains[leases.DomainOf(name)], c.sessions)
	c.mu.Unlock()

	sessions.mu.Lock()
	defer sessions.mu.Unlock()

	if sessions.session != nil {
		return sessions.session.Err()
	}
	return sessions.err
}
