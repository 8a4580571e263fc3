package wire

import (
	"fmt"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// MaxReclaimLeases limits one Reclaim call, which then takes up to 0.4 MB.
const MaxReclaimLeases = 256

// maxMillis is the end of the year 9999, the limit of RFC 3339.
const maxMillis = 253402300799999

// ValidateReclaim checks one lease of a reclaim request.
func ValidateReclaim(c leases.ReclaimRequest) error {
	if err := c.Validate(); err != nil {
		return err
	}
	if ms := ToUnixMillis(c.AcquiredAt); ms < 0 || ms > maxMillis {
		return leases.Invalidf("acquired at", ms, "milliseconds since 1970, at most %d", int64(maxMillis))
	}
	return nil
}

// ValidateReclaimEpoch checks the epoch of a reclaim request.
func ValidateReclaimEpoch(epoch uint32) error {
	if epoch == 0 || epoch > tokens.MaxEpoch {
		return leases.Invalidf("epoch", epoch, "from 1 to %d, as returned by the failed renewal", tokens.MaxEpoch)
	}
	return nil
}

func ToReclaimLease(c leases.ReclaimRequest) *coorddv1.ReclaimLease {
	return &coorddv1.ReclaimLease{
		Lease: ToRef(c.Ref), TtlMs: MillisUp(c.TTL), Owner: toOwner(c.Owner), Attributes: c.Attributes,
		AcquiredAtUnixMs: ToUnixMillis(c.AcquiredAt),
		Proof:            c.Proof[:],
	}
}

func FromReclaimLease(c *coorddv1.ReclaimLease) (leases.ReclaimRequest, error) {
	lease := leases.ReclaimRequest{
		Ref: leases.Ref{Name: c.GetLease().GetName(), Token: tokens.Token(c.GetLease().GetToken())},
		TTL: FromMillis(c.GetTtlMs()), Owner: fromOwner(c.GetOwner()), Attributes: c.GetAttributes(),
		AcquiredAt: fromUnixMillis(c.GetAcquiredAtUnixMs()),
		Proof:      fromProof(c.GetProof()),
	}
	return lease, ValidateReclaim(lease)
}

func FromReclaim(r *coorddv1.Reclaim) ([]leases.ReclaimRequest, error) {
	if err := ValidateReclaimEpoch(r.Epoch); err != nil {
		return nil, err
	}
	if len(r.Leases) == 0 || len(r.Leases) > MaxReclaimLeases {
		return nil, leases.Invalidf("leases", fmt.Sprintf("%d leases", len(r.Leases)),
			"1 to %d leases", MaxReclaimLeases)
	}

	all := make([]leases.ReclaimRequest, len(r.Leases))
	for i, c := range r.Leases {
		var err error
		if all[i], err = FromReclaimLease(c); err != nil {
			return nil, err
		}
	}
	return all, nil
}
