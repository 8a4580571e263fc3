package lessor

import (
	"bytes"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/await"
)

// A client that gets no response to an acquire sends it again with the same attempt, a random ID for
// that one acquire. The retry must not create a second lease. If the original request is still
// pending, the retry replaces it (see Lessor.replace). This file handles the other case, in which the
// attempt was granted and the response was lost.

// checkRetry rejects a retry whose parameters differ from those of the original request.
func checkRetry(original, retry *leases.AcquireRequest) error {
	switch {
	case original.TTL != retry.TTL:
		return leases.Invalidf("ttl", retry.TTL.String(), "the attempt's original value, %s", original.TTL)
	case !bytes.Equal(original.Attributes, retry.Attributes):
		return &leases.InvalidError{Field: "attributes", Value: "changed", Want: "the attempt's original value"}
	case original.Owner != retry.Owner:
		return leases.Invalidf("owner", retry.Owner.String(), "the attempt's original value, %s", original.Owner)
	}
	return nil
}

// repeatGrant responds to a retry whose attempt was found to hold a lease. It gets the same token and
// no extra time, because the client counts the TTL from its first request (S40). repeatGrant blocks,
// so it runs in its own goroutine.
//
// It proposes no op. An acquire op would also return the existing lease, but if it were ordered after
// a release, it would be granted a new one ahead of the waiters.
func (le *Lessor) repeatGrant(retry *pendingAcquire, found *leases.Lease) {
	err := le.confirmGrant(retry)

	le.mu.Lock()
	defer le.mu.Unlock()

	current := le.find(retry.Name)
	if err != nil { // checked only now, because responding needs mu
		retry.fail(err)
		return
	}

	// confirmGrant covers only the lease that was found before it. A later one may belong to
	// another client, or not be safe to acknowledge yet.
	if current == nil || current.Token != found.Token {
		retry.fail(&leases.UnavailableError{Reason: "the attempt's lease has just ended"})
		return
	}

	original := leases.AcquireRequest{TTL: current.TTL, Owner: current.Owner, Attributes: current.Attributes}
	if err := checkRetry(&original, &retry.AcquireRequest); err != nil {
		retry.fail(err)
		return
	}

	result := table.Result{Outcome: table.Repeated, Lease: current}
	retry.reply(le.completeGrant(result, retry.waited), nil)
}

// confirmGrant waits for what the result of an op would have guaranteed: that this node's view of the
// name is current (N5), and that the grants committed so far may be acknowledged. A commit is not
// enough for that. The other members may have taken over through the arbiter before it, and would
// then grant the name again (A1).
func (le *Lessor) confirmGrant(retry *pendingAcquire) error {
	ctx := retry.session.ctx
	if err := le.replicator.confirmRead(ctx, retry.Name); err != nil {
		return err
	}

	if le.authority == nil { // only a Raft leader with an arbiter has to wait
		return nil
	}
	if err := le.authority.WaitToAcknowledge(ctx); err != nil {
		return await.Unknown(ctx) // the wait fails only if ctx ends
	}
	return nil
}
