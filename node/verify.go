package node

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/table"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// tokenVerifier implements statesync.TokenVerifier.
type tokenVerifier struct {
	*Node
	peerEpoch atomic.Uint32 // the highest reported by a peer
}

// Verify returns nil only if local state or the serving node proves that token is the newest grant
// of the lease. An unverified token could lock a checkpoint forever, or be accepted by one member
// and rejected by another.
func (n *tokenVerifier) Verify(ctx context.Context, lease string, token tokens.Token) error {
	if check := n.checkLocal(lease, token); check.decided {
		return check.err
	}
	if newest := n.syncer.NewestToken(lease); newest > token { // stale without asking the serving node
		return &checkpoints.StaleError{Lease: lease, Token: token, Known: newest}
	}
	c, err := n.checkRemote(ctx, lease, token)
	switch {
	case err != nil:
		return &leases.UnavailableError{Reason: fmt.Sprintf("checkpoint not saved: cannot verify token %v of lease %q: %v", token, lease, err)}
	case n.provesNewest(c):
		return nil
	case c.TokenState == leases.TokenEnded && c.Newest == token:
		return &leases.UnavailableError{Reason: fmt.Sprintf("checkpoint not saved: cannot verify token %v of lease %q: it ended in epoch %d and later grants are unknown; acquire the lease again", token, lease, token.Epoch())}
	}
	return &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}
}

// provesNewest reports whether c proves that its token is the newest. An end record from an earlier
// epoch does not: fallback mode may have granted the lease since, and it keeps no end records.
func (n *tokenVerifier) provesNewest(c leases.CheckResult) bool {
	return c.TokenState == leases.TokenHeld ||
		c.TokenState == leases.TokenEnded && c.Newest == c.Token && c.Token.Epoch() >= n.externalEpoch()
}

// tokenCheck is the result of a local check. If decided is false, ask the serving node.
type tokenCheck struct {
	decided bool
	err     error
}

// checkLocal checks a token against the cached shards, or against the lease table if that has
// reached the newest known epoch.
func (n *tokenVerifier) checkLocal(lease string, token tokens.Token) (check tokenCheck) {
	if l := n.cachedLease(lease); l != nil {
		switch {
		case l.Token == token:
			return tokenCheck{decided: true}
		case l.Token > token:
			return tokenCheck{decided: true, err: &checkpoints.StaleError{Lease: lease, Token: token, Known: l.Token}}
		}
	}
	if root, known := n.authorityRoot(); known && root.Mode == authority.Fallback {
		return check // the table is from an earlier epoch
	}
	n.fsm.View(func(table *table.Table) {
		if table.Epoch() == 0 || table.Epoch() < n.externalEpoch() {
			return
		}
		switch c := table.Check(lease, token); {
		case n.provesNewest(c):
			check.decided = true
		case c.TokenState == leases.TokenSuperseded:
			check = tokenCheck{decided: true, err: &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}}
		}
	})
	return check
}

func (n *tokenVerifier) cachedLease(name string) *leases.Lease {
	if le := n.activeLessor(); le != nil {
		return le.CachedLease(name, n.externalEpoch())
	}
	return nil
}

// checkRemote gets a confirmed result from the serving node (N5).
func (n *tokenVerifier) checkRemote(ctx context.Context, lease string, token tokens.Token) (leases.CheckResult, error) {
	limit := 2 * n.cfg.ElectionTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the serving node did not respond within %v", limit))
	defer cancel()
	return n.Check(ctx, lease, token)
}

// Issued implements statesync.TokenVerifier.
func (n *tokenVerifier) Issued(token tokens.Token) (yes bool) {
	n.fsm.View(func(table *table.Table) {
		yes = table.Epoch() > 0 && table.Epoch() >= n.externalEpoch() && table.Newest() >= token
	})
	return yes
}

// ObserveEpoch implements statesync.TokenVerifier.
func (n *tokenVerifier) ObserveEpoch(epoch uint32) {
	for before := n.peerEpoch.Load(); epoch > before && !n.peerEpoch.CompareAndSwap(before, epoch); before = n.peerEpoch.Load() {
	}
}

// externalEpoch returns the highest epoch seen in the root register or reported by a peer. A lease
// table below that epoch is out of date.
func (n *tokenVerifier) externalEpoch() uint32 {
	newest := n.peerEpoch.Load()
	if root, known := n.authorityRoot(); known {
		newest = max(newest, root.Epoch)
	}
	return newest
}

// NewestEpoch implements statesync.TokenVerifier.
func (n *tokenVerifier) NewestEpoch() (newest uint32) {
	n.fsm.View(func(t *table.Table) { newest = t.Epoch() })
	return max(newest, n.externalEpoch())
}
