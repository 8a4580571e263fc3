package lessor

import (
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// mismatch rejects a retry whose parameters differ from the original request.
func (p *pendingAcquire) mismatch(retry *pendingAcquire) error {
	switch {
	case p.TTL != retry.TTL:
		return leases.Invalidf("ttl", retry.TTL.String(), "the attempt's original value, %s", p.TTL)
	case string(p.Attributes) != string(retry.Attributes):
		return &leases.InvalidError{Field: "attributes", Value: "changed", Want: "the attempt's original value"}
	case p.Owner != retry.Owner:
		return leases.Invalidf("owner", retry.Owner.String(), "the attempt's original value, %s", p.Owner)
	}
	return nil
}

// repeatGrant responds to a retry of a granted attempt with the same token and no extra time (S40).
// It proposes no op, because an op ordered after a release would be granted ahead of the waiters.
func (le *Lessor) repeatGrant(c *pendingAcquire, found *leases.Lease) {
	err := le.replicator.confirmRead(c.session.ctx, c.Name)
	if err == nil && le.authority != nil && le.authority.WaitToAcknowledge(c.session.ctx) != nil {
		err = await.Unknown(c.session.ctx)
	}

	le.mu.Lock()
	defer le.mu.Unlock()
	l := le.find(c.Name)
	switch {
	case err != nil:
		c.reply(leases.Grant{}, err)
	case l == nil || l.Token != found.Token: // a later grant may not be safe to acknowledge (A1)
		c.reply(leases.Grant{}, &leases.UnavailableError{Reason: "the attempt's lease has just ended"})
	default:
		granted := &pendingAcquire{
			AcquireRequest: leases.AcquireRequest{TTL: l.TTL, Owner: l.Owner, Attributes: l.Attributes},
		}
		if err := granted.mismatch(c); err != nil {
			c.reply(leases.Grant{}, err)
			return
		}
		c.reply(le.grant(c, table.Result{Outcome: table.Repeated, Lease: l}), nil)
	}
}
