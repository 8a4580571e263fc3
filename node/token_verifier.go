package node

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/statesync"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// tokenVerifier implements statesync.TokenVerifier.
type tokenVerifier struct {
	*env
	driver  *authorityDriver
	lessors *lessorManager
	router  *router
	syncer  *statesync.Syncer

	peerEpoch atomic.Uint32 // the highest reported by a peer
}

// Verify returns nil only if p is the token's proof (S83), and local state or the serving node
// shows that the token is the lease's newest. An unverified token could lock a checkpoint forever,
// or be accepted by one member and rejected by another.
func (v *tokenVerifier) Verify(ctx context.Context, lease string, token tokens.Token, p leases.Proof) error {
	ref := leases.Ref{Name: lease, Token: token}
	if err := ref.Validate(); err != nil {
		return err
	}
	if err := v.lessors.proofKey().Verify(ref, p); err != nil {
		return err
	}
	if decided, err := v.checkLocal(lease, token); decided {
		return err
	}
	if newest := v.syncer.NewestToken(lease); newest > token { // stale without asking the serving node
		return &checkpoints.StaleError{Lease: lease, Token: token, Known: newest}
	}
	return v.VerifyCurrent(ctx, lease, token)
}

// VerifyCurrent implements statesync.TokenVerifier.
func (v *tokenVerifier) VerifyCurrent(ctx context.Context, lease string, token tokens.Token) error {
	c, err := v.checkRemote(ctx, lease, token)
	switch {
	case err != nil:
		return errs.Errorf(leases.ErrUnavailable, "checkpoint not saved: cannot verify token %v of lease %q: %v",
			token, lease, err)
	case v.provesNewest(c):
		return nil
	case c.TokenState == leases.TokenEnded && c.Newest == token:
		return errs.Errorf(leases.ErrUnavailable,
			"checkpoint not saved: cannot verify token %v of lease %q: it ended in epoch %d and later grants are "+
				"unknown; acquire the lease again", token, lease, token.Epoch())
	}
	return &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}
}

// provesNewest reports whether c proves that its token is the newest. An end record from an earlier
// epoch does not: fallback mode may have granted the lease since, and it keeps no end records.
func (v *tokenVerifier) provesNewest(c leases.CheckResult) bool {
	return c.TokenState == leases.TokenHeld ||
		c.TokenState == leases.TokenEnded && c.Newest == c.Token && c.Token.Epoch() >= v.externalEpoch()
}

// checkLocal checks a token against the cached shards, or against the lease table if that has
// reached the newest known epoch. If decided is false, ask the serving node.
func (v *tokenVerifier) checkLocal(lease string, token tokens.Token) (decided bool, err error) {
	if leases.DomainOf(lease) != "" { // only the delegate knows
		return false, nil
	}
	if l := v.cachedLease(lease); l != nil {
		switch {
		case l.Token == token:
			return true, nil
		case l.Token > token:
			return true, &checkpoints.StaleError{Lease: lease, Token: token, Known: l.Token}
		}
	}
	if root, known := v.driver.root(); known && root.Mode == authority.Fallback {
		return false, nil // the table is from an earlier epoch
	}

	v.fsm.View(func(table *table.Table) {
		if table.Epoch() == 0 || table.Epoch() < v.externalEpoch() {
			return
		}
		switch c := table.Check(lease, token); {
		case v.provesNewest(c):
			decided = true
		case c.TokenState == leases.TokenSuperseded:
			decided = true
			err = &checkpoints.StaleError{Lease: lease, Token: token, Known: c.Newest}
		}
	})
	return decided, err
}

func (v *tokenVerifier) cachedLease(name string) *leases.Lease {
	if le := v.lessors.active(); le != nil {
		return le.CachedLease(name, v.externalEpoch())
	}
	return nil
}

// checkRemote gets a confirmed result from the serving node (N5).
func (v *tokenVerifier) checkRemote(ctx context.Context, lease string, token tokens.Token) (leases.CheckResult, error) {
	limit := 2 * v.cfg.ElectionTimeout
	ctx, cancel := context.WithTimeoutCause(ctx, limit, fmt.Errorf("the serving node did not respond within %v", limit))
	defer cancel()
	return v.router.Check(ctx, lease, token)
}

// Issued implements statesync.TokenVerifier.
func (v *tokenVerifier) Issued(token tokens.Token) (ok bool) {
	v.fsm.View(func(table *table.Table) {
		ok = table.Epoch() > 0 && table.Epoch() >= v.externalEpoch() && table.Newest() >= token
	})
	return ok
}

// ObserveEpoch implements statesync.TokenVerifier.
func (v *tokenVerifier) ObserveEpoch(epoch uint32) {
	for before := v.peerEpoch.Load(); epoch > before &&
		!v.peerEpoch.CompareAndSwap(before, epoch); before = v.peerEpoch.Load() {
	}
}

// externalEpoch returns the highest epoch seen in the root register or reported by a peer. A lease
// table below that epoch is out of date.
func (v *tokenVerifier) externalEpoch() uint32 {
	newest := v.peerEpoch.Load()
	if root, known := v.driver.root(); known {
		newest = max(newest, root.Epoch)
	}
	return newest
}

// NewestEpoch implements statesync.TokenVerifier.
func (v *tokenVerifier) NewestEpoch() (newest uint32) {
	v.fsm.View(func(t *table.Table) { newest = t.Epoch() })
	return max(newest, v.externalEpoch())
}
