package leases

import (
	"cmp"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/coordd/coordd/tokens"
)

// Request limits. Values outside them are rejected with an *InvalidError, never adjusted.
const (
	MinTTL        = time.Second
	DefaultTTL    = 20 * time.Second
	MaxTTL        = 5 * time.Minute
	MaxName       = 512 // bytes
	MaxAttributes = 512 // bytes
	MaxLabel      = 128 // bytes, for each of Owner's Label, Site and Host
)

// MaxClockDrift is the largest allowed relative difference between the rates of two clocks.
const MaxClockDrift = 0.01

// AddDrift returns how long to wait to be sure that d has passed on another machine's clock:
// d*(1+MaxClockDrift), rounded up and capped at Forever.
func AddDrift(d time.Duration) time.Duration {
	if s := math.Ceil(float64(d) * (1 + MaxClockDrift)); s < math.MaxInt64 {
		return time.Duration(s)
	}
	return Forever
}

// SubDrift returns how long it is safe to rely on a period d that another machine measures:
// d*(1-MaxClockDrift), rounded down.
func SubDrift(d time.Duration) time.Duration { return time.Duration(float64(d) * (1 - MaxClockDrift)) }

// FirstDeadline limits the initial lifetime of a lease granted from the queue, so that a dead
// waiter blocks the name only briefly.
const FirstDeadline = 5 * time.Second

// Forever is an unlimited wait.
const Forever = time.Duration(math.MaxInt64)

// Owner describes a lease's holder. It is informational and grants no rights.
type Owner struct {
	Label string `json:"label,omitempty"`
	Site  string `json:"site,omitempty"`
	Host  string `json:"host,omitempty"`
	PID   uint32 `json:"pid,omitempty"`
}

// String returns a short description, such as "billing on host7 (pid 12, aws)".
func (o Owner) String() string {
	s := o.Label
	s = cmp.Or(s, "an unnamed client")
	if o.Host != "" {
		s += " on " + o.Host
	}

	var more []string
	if o.PID != 0 {
		more = append(more, fmt.Sprintf("pid %d", o.PID))
	}
	if o.Site != "" {
		more = append(more, o.Site)
	}
	if len(more) > 0 {
		s += " (" + strings.Join(more, ", ") + ")"
	}
	return s
}

// AcquireRequest is a request for a lease.
type AcquireRequest struct {
	Name       string
	Attempt    ID // random; the same for all retries of this request
	TTL        time.Duration
	Wait       time.Duration // how long to queue, from 0 to Forever
	Owner      Owner
	Attributes []byte // opaque metadata stored with the lease
}

// Validate returns an *InvalidError if a field is outside its limits.
func (r AcquireRequest) Validate() error {
	if err := ValidateAcquirable(r.Name); err != nil {
		return err
	}
	return r.validateFields()
}

func (r *AcquireRequest) validateFields() error {
	switch {
	case r.Attempt.IsZero():
		return Invalidf("attempt", "none", "16 random bytes")
	case r.TTL < MinTTL || r.TTL > MaxTTL || r.TTL%time.Millisecond != 0:
		return Invalidf("ttl", r.TTL.String(), "from %v to %v, in whole milliseconds", MinTTL, MaxTTL)
	case r.Wait < 0:
		return Invalidf("wait", r.Wait.String(), "0 or more")
	case len(r.Attributes) > MaxAttributes:
		return Invalidf("attributes", fmt.Sprintf("%d bytes", len(r.Attributes)), "at most %d bytes", MaxAttributes)
	}

	for _, f := range []struct{ field, value string }{
		{"owner label", r.Owner.Label}, {"owner site", r.Owner.Site}, {"owner host", r.Owner.Host},
	} {
		if len(f.value) > MaxLabel || !printable(f.value) {
			return Invalidf(f.field, truncate(f.value, 40), "at most %d bytes of printable UTF-8", MaxLabel)
		}
	}
	return nil
}

// Grant is the response to a successful acquire. The holder must count the TTL from when it first
// sent the attempt.
type Grant struct {
	Token      tokens.Token
	Proof      Proof     // secret; needed to reclaim the lease and to write its checkpoints
	AcquiredAt time.Time // by the granting node's clock; informational
	// Waited means that the initial deadline may be shorter than the TTL (see FirstDeadline). The
	// holder must renew the lease once before relying on it.
	Waited bool
}

// Ref identifies one grant of a lease.
type Ref struct {
	Name  string       `json:"name"`
	Token tokens.Token `json:"token"`
}

// Validate returns an *InvalidError if the name or token is invalid.
func (r Ref) Validate() error {
	if err := ValidateName(r.Name); err != nil {
		return err
	}
	if r.Token == 0 || r.Token > tokens.Max {
		return Invalidf("token", uint64(r.Token), "1 to %d", uint64(tokens.Max))
	}
	return nil
}

// ReclaimRequest restores a lease after a takeover. It describes the whole lease, because the
// serving node may have no record of it.
type ReclaimRequest struct {
	Ref
	Proof      Proof // from the Grant
	TTL        time.Duration
	Owner      Owner
	Attributes []byte
	AcquiredAt time.Time
}

// Validate returns an *InvalidError if a field is outside its limits.
func (r ReclaimRequest) Validate() error {
	if err := r.Ref.Validate(); err != nil {
		return err
	}
	return (&AcquireRequest{Attempt: ID{1}, TTL: r.TTL, Owner: r.Owner, Attributes: r.Attributes}).validateFields()
}
