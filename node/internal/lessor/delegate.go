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

// ServeDelegate handles a member's request about the lease on a domain. Such requests never queue.
func (le *Lessor) ServeDelegate(ctx context.Context, op table.Op, proof leases.Proof) (resp delegation.Response) {
	if resp.Err = errors.Join(op.Validate(), leases.ValidateDomain(op.Name)); resp.Err != nil {
		return resp
	}

	ref := leases.Ref{Name: op.Name, Token: op.Token}
	switch op.Kind {
	case table.KindDelegate:
		return le.delegate(ctx, op)
	case table.KindReserve:
		r, err := le.proposeAndWait(ctx, op)
		if err == nil && r.Outcome == table.Reserved {
			return delegation.Response{Block: r.Block}
		}
		resp.Err = le.delegationError(ref, r, err)
	case table.KindRenew:
		resp.Err = single(le.renew(ctx, op.Session, []leases.Ref{ref}))
	case table.KindReclaim:
		resp.Err = single(le.reclaim(ctx, &session{id: op.Session, quota: noQuota}, op.Epoch, []leases.ReclaimRequest{
			{
				Ref: ref, Proof: proof, TTL: op.TTL, Owner: op.Owner, Attributes: op.Attributes,
				AcquiredAt: op.AcquiredAt,
			},
		}))
	case table.KindRelease:
		resp.Err = le.release(ctx, op.Session, ref)
	default:
		resp.Err = leases.Invalidf("op", op.Kind.String(), "delegate, reserve, renew, reclaim or release")
	}
	return resp
}

func noQuota(string) *quotas.Quota { return nil }

func single(results []error, err error) error {
	if err != nil {
		return err
	}
	return results[0]
}

// delegate grants or replaces a domain. Config.Limits.TTL does not apply, because it already limits
// the leases that the domain must cover.
func (le *Lessor) delegate(ctx context.Context, op table.Op) delegation.Response {
	if op.TTL > leases.MaxTTL {
		return delegation.Response{Err: leases.Invalidf("ttl", op.TTL, "at most %v", leases.MaxTTL)}
	}
	if le.authority != nil {
		if err := le.authority.WaitForTTL(ctx, op.TTL); err != nil {
			return delegation.Response{Err: err}
		}
	}

	op.AcquiredAt = time.Now()
	done := make(chan delegation.Response, 1)
	finish := func(r table.Result, err error) {
		if err == nil && (r.Outcome == table.Granted || r.Outcome == table.Transferred || r.Outcome == table.Repeated) {
			done <- delegation.Response{Grant: le.grant(&pendingAcquire{}, r), Block: r.Block}
			return
		}
		done <- delegation.Response{Err: le.delegationError(leases.Ref{Name: op.Name, Token: op.Token}, r, err)}
	}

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

// delegationError explains a failed Delegate or Reserve op.
func (le *Lessor) delegationError(ref leases.Ref, r table.Result, err error) error {
	switch {
	case err != nil:
		return err
	case r.Outcome == table.Absent:
		return notHeld(ref, r.End)
	case r.Outcome == table.Rejected:
		return &leases.HeldError{Name: ref.Name, Holder: r.Lease.Owner, Since: r.Lease.AcquiredAt}
	case r.Outcome == table.TokensExhausted:
		return errs.Errorf(leases.ErrExhausted,
			"domain %s has used up its fencing tokens until the next epoch; "+
				"restore Raft mode and the arbiter (see coordd status)", ref.Name)
	}
	return le.acquireError(ref.Name, r, nil)
}
