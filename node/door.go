package node

import (
	"context"
	"fmt"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Verify returns nil only if local state or the serving node proves that token is the newest grant
// of the lease. An unverified token could lock a checkpoint forever, or be accepted by one member
// and rejected by another.
func (n *Node) admit(ctx context.Context, lease string, token tokens.Token) error {
	if word := n.ownWord(lease, token); word.said {
		return word.err
	}
	if newest := n.shared.newest(lease); newest > token { // stale without asking the serving node
		return &checkpoints.StaleError{Lease: lease, Token: token, Known: newest}
	}
	c, err := n.askAround(ctx, lease, token)
	switch {
	case err != nil:
		return &leases.UnavailableError{Reason: fmt.Sprintf("checkpoint not saved: cannot verify token %v of lease %q: %v", token, lease, err)}
	case n.vouches(c):
		return nil
	case c.TokenState == leases.TokenEnded && c.Newest == token:
		return &leases.UnavailableError{Reason: fmt.Sprintf("checkpoint not saved: cannot verify token %v of lease %q: it ended in epoch %d and later grants are unknown; acquire the lease again", token, lease, token.Epoch())}
	}
	return &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}
}

// provesNewest reports whether c proves that its token is the newest. An end record from an earlier
// epoch does not: fallback mode may have granted the lease since, and it keeps no end records.
func (n *Node) vouches(c leases.CheckResult) bool {
	return c.TokenState == leases.TokenHeld ||
		c.TokenState == leases.TokenEnded && c.Newest == c.Token && c.Token.Epoch() >= n.epochs.newest()
}

// tokenCheck is the result of a local check. If decided is false, ask the serving node.
type word struct {
	said bool
	err  error
}

// checkLocal checks a token against the cached shards, or against the lease table if that has
// reached the newest known epoch.
func (n *Node) ownWord(lease string, token tokens.Token) (w word) {
	if l := n.registered(lease); l != nil {
		switch {
		case l.Token == token:
			return word{said: true}
		case l.Token > token:
			return word{said: true, err: &checkpoints.StaleError{Lease: lease, Token: token, Known: l.Token}}
		}
	}
	if root, known := n.authorityRoot(); known && root.Mode == authority.Fallback {
		return w // the table is from an earlier epoch
	}
	n.fsm.View(func(table *table.Table) {
		if table.Epoch() == 0 || table.Epoch() < n.epochs.newest() {
			return
		}
		switch c := table.Check(lease, token); {
		case n.vouches(c):
			w.said = true
		case c.TokenState == leases.TokenSuperseded:
			w = word{said: true, err: &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}}
		}
	})
	return w
}

// registered is the lease of a name as this node has last read it in the registers, if it
// serves by them in the newest epoch; else nil.
func (n *Node) registered(name string) *leases.Lease {
	t := n.leads()
	if t == nil {
		return nil
	}
	r, ok := t.replicator.(*registerReplicator)
	if !ok || r.regime.Epoch < n.epochs.newest() {
		return nil
	}
	return r.find(name)
}

// checkRemote gets a confirmed result from the serving node (N5).
func (n *Node) askAround(ctx context.Context, lease string, token tokens.Token) (leases.CheckResult, error) {
	limit := 2 * n.cfg.ElectionTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the serving node did not respond within %v", limit))
	defer cancel()
	return n.Check(ctx, lease, token)
}

// Issued implements statesync.TokenVerifier.
func (n *Node) passed(token tokens.Token) (yes bool) {
	n.fsm.View(func(table *table.Table) {
		yes = table.Epoch() > 0 && table.Epoch() >= n.epochs.newest() && table.Newest() >= token
	})
	return yes
}

// authorityRoot returns the cached root register, or false if there is none.
func (n *Node) authorityRoot() (authority.Root, bool) {
	if !n.governed() {
		return authority.Root{}, false
	}
	return n.arbitration.root()
}
