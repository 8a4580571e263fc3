package wire

import (
	"fmt"
	"math"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// MaxRenewLeases is the number of leases that fit in one Renew call.
const MaxRenewLeases = 1024

// waitForever encodes leases.Forever.
const waitForever = math.MaxUint32

func toOwner(o leases.Owner) *coorddv1.Owner {
	if o == (leases.Owner{}) {
		return nil
	}
	return &coorddv1.Owner{
		Label: Truncate(o.Label, leases.MaxLabel), Site: Truncate(o.Site, leases.MaxLabel),
		Host: Truncate(o.Host, leases.MaxLabel), Pid: o.PID,
	}
}

func fromOwner(o *coorddv1.Owner) leases.Owner {
	return leases.Owner{Label: o.GetLabel(), Site: o.GetSite(), Host: o.GetHost(), PID: o.GetPid()}
}

// AcquireCall is an Acquire call and the memory for its parts.
type AcquireCall struct {
	coorddv1.Call
	oneof   coorddv1.Call_Acquire
	acquire coorddv1.Acquire
	owner   coorddv1.Owner
	attempt leases.ID
}

// Set validates and encodes c. It rounds durations up to whole milliseconds.
func (m *AcquireCall) Set(c leases.AcquireRequest) error {
	if err := c.Validate(); err != nil {
		return err
	}

	a := &m.acquire
	m.Call.Call = &m.oneof
	m.oneof.Acquire = a
	m.attempt = c.Attempt
	a.Name, a.Attempt, a.TtlMs, a.WaitMs, a.Attributes = c.Name, m.attempt[:], MillisUp(c.TTL), waitForever,
		c.Attributes
	if o := c.Owner; o != (leases.Owner{}) {
		a.Owner = &m.owner
		m.owner.Label = o.Label
		m.owner.Site = o.Site
		m.owner.Host = o.Host
		m.owner.Pid = o.PID
	}
	if c.Wait != leases.Forever {
		a.WaitMs = MillisUp(c.Wait)
		if a.WaitMs == waitForever {
			return leases.Invalidf("wait", c.Wait.String(), "0 to %v, or forever", FromMillis(waitForever-1))
		}
	}
	return nil
}

// ReleaseCall is a Release call and the memory for its parts.
type ReleaseCall struct {
	coorddv1.Call
	oneof   coorddv1.Call_Release
	release coorddv1.Release
	ref     coorddv1.LeaseRef
}

// Set validates and encodes h.
func (m *ReleaseCall) Set(h leases.Ref) error {
	m.Call.Call = &m.oneof
	m.oneof.Release = &m.release
	m.release.Lease = &m.ref
	m.ref.Name, m.ref.Token = h.Name, uint64(h.Token)
	return h.Validate()
}

// CallSize returns an upper limit on c's encoded size, cheaply in the common cases.
func CallSize(c *coorddv1.Call) int {
	const fixed = 96 // IDs, numbers, tags and lengths
	switch x := c.Call.(type) {
	case *coorddv1.Call_Acquire:
		a := x.Acquire
		o := x.Acquire.GetOwner()
		return fixed + len(a.Name) + len(a.Attributes) + len(o.GetLabel()) + len(o.GetSite()) + len(o.GetHost())
	case *coorddv1.Call_Release:
		return fixed + len(x.Release.GetLease().GetName())
	}
	return proto.Size(c)
}

// Dequeue removes the first n elements of a queue. It keeps the memory of an emptied queue, unless
// that is large.
func Dequeue[T any](queue []T, n int) []T {
	clear(queue[:n])
	if n == len(queue) && cap(queue) <= 2*MaxCalls {
		return queue[:0]
	}
	return queue[n:]
}

func FromAcquire(a *coorddv1.Acquire) (leases.AcquireRequest, error) {
	attempt, err := leases.IDFromBytes("attempt", a.Attempt)
	if err != nil {
		return leases.AcquireRequest{}, err
	}
	c := leases.AcquireRequest{
		Name: a.Name, Attempt: attempt, TTL: FromMillis(a.TtlMs), Wait: FromMillis(a.WaitMs),
		Owner: fromOwner(a.Owner), Attributes: a.Attributes,
	}
	if a.WaitMs == waitForever {
		c.Wait = leases.Forever
	}
	return c, c.Validate()
}

// ValidateAttempt checks the arguments of a Withdraw.
func ValidateAttempt(name string, id leases.ID) error {
	if err := leases.ValidateName(name); err != nil {
		return err
	}
	if id.IsZero() {
		return leases.Invalidf("attempt", "none", "16 random bytes")
	}
	return nil
}

func FromWithdraw(w *coorddv1.Withdraw) (string, leases.ID, error) {
	id, err := leases.IDFromBytes("attempt", w.Attempt)
	if err != nil {
		return "", leases.ID{}, err
	}
	return w.Name, id, ValidateAttempt(w.Name, id)
}

func ToRef(h leases.Ref) *coorddv1.LeaseRef {
	return &coorddv1.LeaseRef{Name: Truncate(h.Name, MaxDetail), Token: uint64(h.Token)}
}

func FromRef(h *coorddv1.LeaseRef) (leases.Ref, error) {
	held := leases.Ref{Name: h.GetName(), Token: tokens.Token(h.GetToken())}
	return held, held.Validate()
}

func FromRenew(r *coorddv1.Renew) ([]leases.Ref, error) {
	if len(r.Leases) > MaxRenewLeases {
		return nil, leases.Invalidf("leases", fmt.Sprintf("%d leases", len(r.Leases)), "at most %d", MaxRenewLeases)
	}
	held := make([]leases.Ref, len(r.Leases))
	for i, h := range r.Leases {
		var err error
		if held[i], err = FromRef(h); err != nil {
			return nil, err
		}
	}
	return held, nil
}

func ToTransfer(h leases.Ref, to leases.ID) *coorddv1.Transfer {
	return &coorddv1.Transfer{Lease: ToRef(h), To: to[:]}
}

func FromTransfer(t *coorddv1.Transfer) (leases.Ref, leases.ID, error) {
	held, err := FromRef(t.Lease)
	if err != nil {
		return held, leases.ID{}, err
	}
	to, err := leases.IDFromBytes("to", t.To)
	if err != nil {
		return held, to, err
	}
	return held, to, ValidateSuccessor(to)
}

// ValidateSuccessor checks the target of a Transfer.
func ValidateSuccessor(to leases.ID) error {
	if to.IsZero() {
		return leases.Invalidf("to", "none", "the waiter's attempt")
	}
	return nil
}

func ToGranted(g leases.Grant) *coorddv1.Granted {
	m := &struct { // one allocation for both
		granted coorddv1.Granted
		proof   leases.Proof
	}{proof: g.Proof}
	m.granted = coorddv1.Granted{
		Token: uint64(g.Token), Proof: m.proof[:], AcquiredAtUnixMs: ToUnixMillis(g.AcquiredAt), Waited: g.Waited,
	}
	return &m.granted
}

func FromGranted(g *coorddv1.Granted) (leases.Grant, error) {
	if g.GetToken() == 0 || g.GetToken() > uint64(tokens.Max) {
		return leases.Grant{}, fmt.Errorf("%w: acquire response has no valid token", leases.ErrUnknownOutcome)
	}
	return leases.Grant{
		Token: tokens.Token(g.Token), Proof: fromProof(g.Proof), AcquiredAt: fromUnixMillis(g.AcquiredAtUnixMs),
		Waited: g.Waited,
	}, nil
}

// fromProof treats a proof of the wrong length as unset, which no node accepts.
func fromProof(b []byte) (p leases.Proof) {
	if len(b) == len(p) {
		p = leases.Proof(b)
	}
	return p
}

// ParseProof treats an empty string as an unset proof, which no node accepts.
func ParseProof(s string) (leases.Proof, error) {
	if s == "" {
		return leases.Proof{}, nil
	}
	return leases.ParseProof(s)
}

func ToOpened(i leases.Info) *coorddv1.Opened {
	return &coorddv1.Opened{
		Cluster: i.Cluster[:], Node: Truncate(i.Node, MaxDetail), MaxClockDrift: i.MaxClockDrift,
		MaxTtlMs: MillisUp(i.MaxTTL), ElectionTimeoutMs: MillisUp(i.ElectionTimeout),
		AuthorityLeaseMs: MillisUp(i.AuthorityLease), ReconnectTimeMs: MillisUp(i.ReconnectTime),
		Shards: i.Shards, RenewIntervalMs: MillisUp(i.RenewInterval),
	}
}

func FromOpened(o *coorddv1.Opened) (leases.Info, error) {
	cluster, err := leases.IDFromBytes("cluster", o.Cluster)
	if err != nil {
		return leases.Info{}, err
	}
	if !(o.MaxClockDrift >= 0 && o.MaxClockDrift <= 0.5) {
		return leases.Info{}, leases.Invalidf("max_clock_drift", o.MaxClockDrift, "from 0 to 0.5")
	}
	return leases.Info{
		Cluster: cluster, Node: o.Node, MaxClockDrift: o.MaxClockDrift, MaxTTL: FromMillis(o.MaxTtlMs),
		ElectionTimeout: FromMillis(o.ElectionTimeoutMs), AuthorityLease: FromMillis(o.AuthorityLeaseMs),
		ReconnectTime: FromMillis(o.ReconnectTimeMs), Shards: o.Shards, RenewInterval: FromMillis(o.RenewIntervalMs),
	}, nil
}

func ToEvent(e leases.Event) *coorddv1.Event {
	switch e := e.(type) {
	case leases.Queued:
		return &coorddv1.Event{
			Event: &coorddv1.Event_Queued{
				Queued: &coorddv1.Queued{
					Name: Truncate(e.Name, MaxDetail), Attempt: e.Attempt[:], Position: uint32(max(e.Position, 0)),
					Status: ToStatus(e.Err),
				},
			},
		}
	case leases.Ended:
		return &coorddv1.Event{
			Event: &coorddv1.Event_Ended{Ended: &coorddv1.Ended{Lease: ToRef(e.Ref), Status: ToStatus(e.Err)}},
		}
	case leases.Breaking:
		return &coorddv1.Event{Event: &coorddv1.Event_Breaking{Breaking: ToRef(e.Ref)}}
	}
	return nil
}

// FromEvent returns nil for an unknown or malformed event.
func FromEvent(e *coorddv1.Event) leases.Event {
	switch {
	case e.GetQueued() != nil:
		q := e.GetQueued()
		id, err := leases.IDFromBytes("attempt", q.Attempt)
		if err != nil {
			return nil
		}
		return leases.Queued{Name: q.Name, Attempt: id, Position: int(q.Position), Err: FromStatus(q.Status)}
	case e.GetEnded() != nil:
		held, err := FromRef(e.GetEnded().Lease)
		if err != nil {
			return nil
		}
		return leases.Ended{Ref: held, Err: FromStatus(e.GetEnded().Status)}
	case e.GetBreaking() != nil:
		held, err := FromRef(e.GetBreaking())
		if err != nil {
			return nil
		}
		return leases.Breaking{Ref: held}
	}
	return nil
}

// ToUnixMillis encodes the zero time as 0.
func ToUnixMillis(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMilli()
}

func fromUnixMillis(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}

// MillisUp returns d in milliseconds, rounded up and clamped to the range of uint32.
func MillisUp(d time.Duration) uint32 {
	if d <= 0 {
		return 0
	}
	return uint32(min((uint64(d)+uint64(time.Millisecond)-1)/uint64(time.Millisecond), math.MaxUint32))
}

// FromMillis converts a field in milliseconds.
func FromMillis(ms uint32) time.Duration { return time.Duration(ms) * time.Millisecond }

// Truncate returns s as at most n bytes of valid UTF-8, which protobuf strings require.
func Truncate(s string, n int) string {
	if len(s) <= n && utf8.ValidString(s) {
		return s
	}
	s = strings.ToValidUTF8(s[:min(len(s), n)], "\uFFFD")
	for len(s) > n {
		_, last := utf8.DecodeLastRuneInString(s)
		s = s[:len(s)-last]
	}
	return s
}

// ParseID parses a required hexadecimal ID.
func ParseID(field, s string) (leases.ID, error) {
	id, err := leases.ParseID(s)
	if invalid, ok := err.(*leases.InvalidError); ok {
		invalid.Field = field
		return leases.ID{}, invalid
	}
	if id.IsZero() {
		return leases.ID{}, leases.Invalidf(field, "zeros", "32 hexadecimal digits, chosen at random")
	}
	return id, nil
}
