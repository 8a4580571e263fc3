package lessor

import (
	"context"
	"errors"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// A release ends a lease at its holder's request. It is one op, which applies only if the lease
// still has the holder's session and token, so a delayed duplicate cannot end a later lease. Once
// the op is applied, the replicator calls Lessor.ended, which offers the name to the first waiter.

// release ends session's lease and waits for the result. It serves Session.Release, a delegate that
// gives up its domain, and a transfer that cannot grant. It needs no admit, because ctx ends the
// wait. The first waiter is proposed only after the release has been applied.
func (le *Lessor) release(ctx context.Context, session leases.ID, ref leases.Ref) error {
	if err := le.validateRef(ref); err != nil {
		return err
	}

	result, err := le.proposeAndWait(ctx, releaseOp(session, ref))
	return releaseError(ref, result, err)
}

// startRelease is a non-blocking release of a validated ref, for StartRelease. If it returns nil,
// req gets a response no later than the end of its session: admit fails if the lessor is not
// serving or the session has ended, and otherwise registers req with the session.
func (le *Lessor) startRelease(req *request, ref leases.Ref) error {
	le.mu.Lock()
	defer le.mu.Unlock()

	if err := le.admit(req, nil); err != nil { // nil: the request is not an acquire
		return err
	}

	le.propose(releaseOp(req.session.id, ref), func(result table.Result, err error) {
		req.reply(leases.Grant{}, releaseError(ref, result, err))
	})

	// Propose the first waiter's grant right behind the release, so that both can share a commit.
	// That is safe whatever becomes of the release. advanceEarly does nothing if the lease has
	// ended already, and the table rejects the grant if the name is still held.
	le.advanceEarly(req.session.id, ref)
	return nil
}

func releaseOp(session leases.ID, ref leases.Ref) table.Op {
	return table.Op{Kind: table.KindRelease, Name: ref.Name, Session: session, Token: ref.Token}
}

// releaseError converts the result of a release to an error, which is nil for a success.
func releaseError(ref leases.Ref, result table.Result, err error) error {
	// Just after the arbiter has taken over from Raft, a lease may be unknown until its holder
	// restores it, which gives ErrGrace. This holder never will, so the lease is as good as
	// released.
	if errors.Is(err, leases.ErrGrace) {
		return nil
	}
	if err != nil {
		return err
	}

	if result.Outcome != table.Freed {
		return notHeld(ref, result.End)
	}
	return nil
}
