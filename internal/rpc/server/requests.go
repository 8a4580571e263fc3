package server

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// defaultPage is the page size of a list request without a limit.
const defaultPage = 100

// requestFields maps the field names of package leases to those of the unary requests.
var requestFields = map[string]string{
	"owner label": "owner.label", "owner site": "owner.site", "owner host": "owner.host",
	"acquired at": "acquired_at_unix_ms",
}

// withRequestField renames the field of a validation error to match the request message.
func withRequestField(err error) error {
	invalid, ok := err.(*leases.InvalidError)
	if !ok {
		return err
	}
	if field, other := requestFields[invalid.Field]; other {
		return &leases.InvalidError{Field: field, Value: invalid.Value, Want: invalid.Want}
	}
	return err
}

// fromAcquireRequest generates missing IDs. It rejects an attempt without a session, because a
// retry would get a new session and queue behind its own earlier grant.
func fromAcquireRequest(r *coorddv1.AcquireRequest) (a unaryAcquire, err error) {
	id := leases.NewID()
	a.session = leases.NewID()
	a.generated = r.Attempt == ""
	if !a.generated {
		if id, err = wire.ParseID("attempt", r.Attempt); err != nil {
			return a, err
		}
	}
	if !a.generated || r.Session != "" {
		if a.session, err = wire.ParseID("session", r.Session); err != nil {
			return a, err
		}
	}

	ttl := r.TtlMs
	a.ttlSet = ttl != 0
	if !a.ttlSet {
		ttl = uint32(leases.DefaultTTL.Milliseconds())
	}

	a.request, err = wire.FromAcquire(&coorddv1.Acquire{
		Name: r.Name, Attempt: id[:], TtlMs: ttl, WaitMs: r.WaitMs, Owner: r.Owner, Attributes: r.Attributes,
	})
	return a, ttlErrorInMillis(err, r.TtlMs, fmt.Sprintf("or 0 for %d", leases.DefaultTTL.Milliseconds()))
}

// ttlErrorInMillis restates a TTL validation error in milliseconds.
func ttlErrorInMillis(err error, ttl uint32, more string) error {
	if invalid, ok := err.(*leases.InvalidError); ok && invalid.Field == "ttl" {
		return &leases.InvalidError{
			Field: "ttl_ms", Value: fmt.Sprint(ttl), Want: fmt.Sprintf("from %d to %d, %s",
				leases.MinTTL.Milliseconds(), leases.MaxTTL.Milliseconds(), more),
		}
	}
	return err
}

func toAcquireResponse(a unaryAcquire, g leases.Grant) *coorddv1.AcquireResponse {
	return &coorddv1.AcquireResponse{
		Name: a.request.Name, Session: a.session.String(), Attempt: a.request.Attempt.String(), Token: uint64(g.Token),
		TtlMs:            wire.MillisUp(a.request.TTL),
		AcquiredAtUnixMs: wire.ToUnixMillis(g.AcquiredAt), Waited: g.Waited, Proof: g.Proof.String(),
	}
}

type withdrawal struct {
	name             string
	session, attempt leases.ID
}

func fromWithdrawRequest(r *coorddv1.WithdrawRequest) (w withdrawal, err error) {
	w.name = r.Name
	if err = leases.ValidateName(r.Name); err != nil {
		return w, err
	}
	if w.session, err = wire.ParseID("session", r.Session); err != nil {
		return w, err
	}
	w.attempt, err = wire.ParseID("attempt", r.Attempt)
	return w, err
}

// parseHolder validates the fields that identify a lease and its holder.
func parseHolder(session, name string, token uint64) (leases.ID, leases.Ref, error) {
	ref := leases.Ref{Name: name, Token: tokens.Token(token)}
	if err := ref.Validate(); err != nil {
		return leases.ID{}, ref, err
	}
	id, err := wire.ParseID("session", session)
	return id, ref, err
}

func fromReclaimRequest(r *coorddv1.ReclaimRequest) (leases.ID, leases.ReclaimRequest, error) {
	session, _, err := parseHolder(r.Session, r.Name, r.Token)
	if err != nil {
		return session, leases.ReclaimRequest{}, err
	}
	if err := wire.ValidateReclaimEpoch(r.Epoch); err != nil {
		return session, leases.ReclaimRequest{}, err
	}

	lease, err := wire.FromReclaimLease(&coorddv1.ReclaimLease{
		Lease: &coorddv1.LeaseRef{Name: r.Name, Token: r.Token}, TtlMs: r.TtlMs, Owner: r.Owner,
		Attributes: r.Attributes, AcquiredAtUnixMs: r.AcquiredAtUnixMs,
	})
	if err == nil {
		lease.Proof, err = wire.ParseProof(r.Proof)
	}
	return session, lease, ttlErrorInMillis(err, r.TtlMs, "as returned by the acquire")
}

// ToLeaseStatus converts s for a Status response.
func ToLeaseStatus(s leases.State) *coorddv1.LeaseStatus { return wire.ToLeaseStatus(s) }

// MillisUp returns d in milliseconds, rounded up and clamped to the range of uint32.
func MillisUp(d time.Duration) uint32 { return wire.MillisUp(d) }
