package client

import (
	"cmp"

	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/leases"
)

// hiddenAPI has the methods of a Client that only this package and the coordd command call. They are
// documented at clienthook.Client, and most of them are in run_records.go.
type hiddenAPI struct{ client *Client }

func (c *Client) hidden() hiddenAPI { return hiddenAPI{c} }

func init() {
	clienthook.Of = func(c any) clienthook.Client { return c.(*Client).hidden() }
	clienthook.RenewErr = func(l any) error { return l.(*Lease).renewErr() }
	clienthook.OnLimit = func(f func(error)) any { return onLimit(f) }
	clienthook.SoleWriter = func() any { return withSoleWriter() }
}

// onLimit implements clienthook.OnLimit.
func onLimit(f func(error)) LeaseOption { return func(o *leaseOptions) { o.onLimit = f } }

// withSoleWriter implements clienthook.SoleWriter.
func withSoleWriter() CheckpointOption { return func(o *checkpointOptions) { o.soleWriter = true } }

// ConnectionErr implements clienthook.Client.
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
