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

// admit is the door to the checkpoints: it returns nil only if this node can show that
// token is the newest grant of a lease, by what it knows itself or what the serving
// node is certain of. A token that nobody vouches for is never let in: it would lock the
// key for ever, or be taken here and refused there.
//
// Errors: a *checkpoints.StaleError, where a greater token is known, or the token was
// certainly not granted; ErrUnavailable, where it cannot be checked now.
func (n *Node) admit(ctx context.Context, lease string, token tokens.Token) error {
	if word := n.ownWord(lease, token); word.said {
		return word.err
	}
	if newest := n.shared.newest(lease); newest > token { // which needs nobody's word
		return &checkpoints.StaleError{Lease: lease, Token: token, Known: newest}
	}
	c, err := n.askAround(ctx, lease, token)
	switch {
	case err != nil:
		return &leases.UnavailableError{Reason: fmt.Sprintf("token %v of lease %q cannot be checked now, so nothing was saved: %v", token, lease, err)}
	case n.vouches(c):
		return nil
	case c.TokenState == leases.TokenEnded && c.Newest == token:
		return &leases.UnavailableError{Reason: fmt.Sprintf("token %v of lease %q cannot be checked, so nothing was saved: it ended in epoch %d, and who was granted the lease since is not known; acquire it anew", token, lease, token.Epoch())}
	}
	return &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}
}

// vouches reports whether what is told of a token shows that it is the newest. An ending of
// an epoch before does not: the arbiter may have granted the lease since, and keeps no
// endings.
func (n *Node) vouches(c leases.CheckResult) bool {
	return c.TokenState == leases.TokenHeld ||
		c.TokenState == leases.TokenEnded && c.Newest == c.Token && c.Token.Epoch() >= n.epochs.newest()
}

// word is what can be said of a token. Unless it is said, somebody else is to be asked.
type word struct {
	said bool
	err  error
}

// ownWord is what this node's own memory says: the table of the Raft group, unless an
// epoch is known that it has not come to, or the registers as they were last read.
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
		return w // the table is that of a former epoch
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

// askAround asks the serving node, which is certain of what it answers (N5).
func (n *Node) askAround(ctx context.Context, lease string, token tokens.Token) (leases.CheckResult, error) {
	limit := 2 * n.cfg.ElectionTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the serving node did not answer within %v", limit))
	defer cancel()
	return n.Check(ctx, lease, token)
}

// passed reports whether the own table has handed out a token or a later one, so that
// it refuses every lower one by itself.
func (n *Node) passed(token tokens.Token) (yes bool) {
	n.fsm.View(func(table *table.Table) {
		yes = table.Epoch() > 0 && table.Epoch() >= n.epochs.newest() && table.Newest() >= token
	})
	return yes
}

// authorityRoot is the root register as it was read last; without an arbiter there is none.
func (n *Node) authorityRoot() (authority.Root, bool) {
	if !n.governed() {
		return authority.Root{}, false
	}
	return n.arbitration.root()
}
