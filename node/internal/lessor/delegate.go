package lessor

import (
	"context"
	"errors"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/delegation"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// A domain such as "@jobs" is itself a lease in the cluster's table, called the delegation. The
// member that holds it grants the names under it from memory (see Domain). This file is the other
// side of that: the cluster's lessor, which grants and renews delegations and reserves the blocks of
// fencing tokens that a delegate hands out (section 9 of docs/design/protocol.md).

// ServeDelegate handles a member's request about the lease on a domain. Such requests have no open
// session and never queue. proof is the signature that came with the grant. Only a reclaim uses it,
// which restores the delegation after the arbiter has taken over from Raft.
func (le *Lessor) ServeDelegate(ctx context.Context, op table.Op, proof leases.Proof) delegation.Response {
	if err := errors.Join(op.Validate(), leases.ValidateDomain(op.Name)); err != nil {
		return delegation.Response{Err: err}
	}

	ref := leases.Ref{Name: op.Name, Token: op.Token}
	switch op.Kind {
	case table.KindDelegate:
		return le.delegate(ctx, op)
	case table.KindReserve:
		return le.reserveTokens(ctx, op)
	case table.KindRenew:
		return delegation.Response{Err: le.renewDelegation(ctx, op.Session, ref)}
	case table.KindReclaim:
		return delegation.Response{Err: le.reclaimDelegation(ctx, op, proof)}
	case table.KindRelease:
		return delegation.Response{Err: le.release(ctx, op.Session, ref)}
	default:
		err := leases.Invalidf("op", op.Kind.String(), "delegate, reserve, renew, reclaim or release")
		return delegation.Response{Err: err}
	}
}

// delegate grants a free domain, or replaces the delegation that has op's token, which moves the
// domain to another member (D5). The response includes the first block of tokens.
func (le *Lessor) delegate(ctx context.Context, op table.Op) delegation.Response {
	// Config.Limits.TTL does not apply, because a delegation must outlast leases with that TTL.
	if op.TTL > leases.MaxTTL {
		return delegation.Response{Err: leases.Invalidf("ttl", op.TTL, "at most %v", leases.MaxTTL)}
	}

	// A Raft leader with an arbiter must first raise the TTL ceiling, the arbiter's record of the
	// longest possible TTL, as for any lease (W5).
	if le.authority != nil {
		if err := le.authority.WaitForTTL(ctx, op.TTL); err != nil {
			return delegation.Response{Err: err}
		}
	}

	op.AcquiredAt = time.Now()
	ref := leases.Ref{Name: op.Name, Token: op.Token}

	// The callback builds the response, because a grant needs its deadline even if ctx has ended.
	done := make(chan delegation.Response, 1)
	finish := func(result table.Result, err error) { done <- le.finishDelegate(ref, result, err) }

	le.mu.Lock()
	if err := le.checkCeiling(op.TTL); err != nil {
		finish(table.Result{}, err)
	} else {
		le.proposeGrant(op, finish)
	}
	le.mu.Unlock()

	select {
	case resp := <-done:
		return resp
	case <-ctx.Done():
		return delegation.Response{Err: await.Unknown(ctx)}
	}
}

// finishDelegate handles the result of a Delegate op. The caller must hold mu.
func (le *Lessor) finishDelegate(ref leases.Ref, result table.Result, err error) delegation.Response {
	if err != nil {
		return delegation.Response{Err: err}
	}

	switch result.Outcome {
	case table.Granted, table.Transferred, table.Repeated:
		const waited = false // a delegation never queues
		return delegation.Response{Grant: le.completeGrant(result, waited), Block: result.Block}
	default:
		return delegation.Response{Err: le.delegationError(ref, result)}
	}
}

// reserveTokens reserves another block of tokens for the holder of a domain (D3).
func (le *Lessor) reserveTokens(ctx context.Context, op table.Op) delegation.Response {
	result, err := le.proposeAndWait(ctx, op)
	if err != nil {
		return delegation.Response{Err: err}
	}

	if result.Outcome != table.Reserved {
		ref := leases.Ref{Name: op.Name, Token: op.Token}
		return delegation.Response{Err: le.delegationError(ref, result)}
	}
	return delegation.Response{Block: result.Block}
}

func (le *Lessor) renewDelegation(ctx context.Context, session leases.ID, ref leases.Ref) error {
	results, err := le.renew(ctx, session, []leases.Ref{ref})
	if err != nil {
		return err
	}
	return results[0]
}

// reclaimDelegation restores a delegation after a takeover, like any other lease (D6).
func (le *Lessor) reclaimDelegation(ctx context.Context, op table.Op, proof leases.Proof) error {
	req := leases.ReclaimRequest{
		Ref:        leases.Ref{Name: op.Name, Token: op.Token},
		Proof:      proof,
		TTL:        op.TTL,
		Owner:      op.Owner,
		Attributes: op.Attributes,
		AcquiredAt: op.AcquiredAt,
	}

	// A reclaim uses only the ID and the quotas of its session, and a member has no quotas.
	member := &session{id: op.Session, quota: noQuota}

	results, err := le.reclaim(ctx, member, op.Epoch, []leases.ReclaimRequest{req})
	if err != nil {
		return err
	}
	return results[0]
}

func noQuota(string) *quotas.Quota { return nil }

// delegationError explains why the table refused a Delegate or Reserve op.
func (le *Lessor) delegationError(ref leases.Ref, result table.Result) error {
	switch result.Outcome {
	case table.Absent:
		return notHeld(ref, result.End)
	case table.Rejected:
		return &leases.HeldError{Name: ref.Name, Holder: result.Lease.Owner, Since: result.Lease.AcquiredAt}
	case table.TokensExhausted:
		return errs.Errorf(leases.ErrExhausted,
			"domain %s has used up its fencing tokens until the next epoch; "+
				"restore Raft mode and the arbiter (see coordd status)", ref.Name)
	default:
		return le.acquireError(ref.Name, result, nil)
	}
}
