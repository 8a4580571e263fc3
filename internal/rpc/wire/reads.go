package wire

import (
	"fmt"
	"math"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// MaxQueue limits the waiters in a response, so that it fits in one message.
const MaxQueue = 8192

func ToLeaseStatus(s leases.State) *coorddv1.LeaseStatus {
	l := &coorddv1.LeaseStatus{Name: Truncate(s.Name, MaxDetail), Held: s.Held, Waiters: toCount(s.Waiters)}
	if s.Held {
		l.Token, l.Owner, l.Attributes, l.Broken = uint64(s.Token), toOwner(s.Owner), s.Attributes, s.Broken
		l.TtlMs, l.MaxRemainingMs, l.AcquiredAtUnixMs = MillisUp(s.TTL), MillisUp(s.MaxRemaining),
			ToUnixMillis(s.AcquiredAt)
	}
	if s.Last.Token != 0 {
		l.Last = &coorddv1.NotHeld{
			Name: l.Name, Token: uint64(s.Last.Token), Reason: coorddv1.EndReason(s.Last.Reason),
			NextToken: uint64(s.Last.Next),
		}
	}
	return l
}

func FromLeaseStatus(l *coorddv1.LeaseStatus) (leases.State, error) {
	s := leases.State{Name: l.GetName(), Held: l.GetHeld(), Waiters: int(l.GetWaiters())}
	if err := leases.ValidateName(s.Name); err != nil {
		return leases.State{}, BadResponse(err)
	}
	if s.Held {
		s.Token, s.Owner, s.Attributes, s.Broken = tokens.Token(l.Token), fromOwner(l.Owner), l.Attributes, l.Broken
		s.TTL, s.MaxRemaining, s.AcquiredAt = FromMillis(l.TtlMs), FromMillis(l.MaxRemainingMs),
			fromUnixMillis(l.AcquiredAtUnixMs)
		if err := (leases.Ref{Name: s.Name, Token: s.Token}).Validate(); err != nil {
			return leases.State{}, BadResponse(err)
		}
	}
	if last := l.Last; last != nil {
		if last.Token > uint64(tokens.Max) || last.NextToken > uint64(tokens.Max) {
			return leases.State{}, BadResponse(fmt.Errorf("tokens %d and %d of the last lease of %q are out of range",
				last.Token, last.NextToken, s.Name))
		}
		s.Last = leases.EndRecord{
			Token: tokens.Token(last.Token), Reason: fromEndReason(last.Reason), Next: tokens.Token(last.NextToken),
		}
	}
	return s, nil
}

func ToListResponse(p leases.Page) *coorddv1.ListResponse {
	r := &coorddv1.ListResponse{
		Epoch: p.At.Epoch, Revision: p.At.Revision, Next: p.Next, Leases: make([]*coorddv1.LeaseStatus, len(p.Leases)),
	}
	for i, s := range p.Leases {
		r.Leases[i] = ToLeaseStatus(s)
	}
	return r
}

func FromListResponse(r *coorddv1.ListResponse) (leases.Page, error) {
	p := leases.Page{At: leases.Position{Epoch: r.Epoch, Revision: r.Revision}, Next: r.Next}
	for _, l := range r.Leases {
		s, err := FromLeaseStatus(l)
		if err != nil {
			return leases.Page{}, err
		}
		p.Leases = append(p.Leases, s)
	}
	return p, nil
}

func ToQueueResponse(waiters []leases.Waiter) *coorddv1.QueueResponse {
	r := &coorddv1.QueueResponse{}
	for _, w := range waiters[:min(len(waiters), MaxQueue)] {
		r.Waiters = append(r.Waiters, &coorddv1.Waiter{
			Position: toCount(w.Position), Id: w.ID.String(), Owner: toOwner(w.Owner),
			WaitingMs: uint64(max(w.Waiting, 0) / time.Millisecond),
		})
	}
	return r
}

func FromQueueResponse(r *coorddv1.QueueResponse) ([]leases.Waiter, error) {
	var waiters []leases.Waiter
	for _, w := range r.Waiters {
		id, err := ParseID("waiter", w.Id)
		if err != nil {
			return nil, BadResponse(err)
		}
		waiting := leases.Forever
		if w.WaitingMs <= uint64(leases.Forever/time.Millisecond) {
			waiting = time.Duration(w.WaitingMs) * time.Millisecond
		}
		waiters = append(waiters,
			leases.Waiter{Position: int(w.Position), ID: id, Owner: fromOwner(w.Owner), Waiting: waiting})
	}
	return waiters, nil
}

func ToWatchResponse(b leases.Batch) *coorddv1.WatchResponse {
	r := &coorddv1.WatchResponse{Epoch: b.At.Epoch, Revision: b.At.Revision}
	for _, c := range b.Changes {
		r.Changes = append(r.Changes, &coorddv1.Change{
			Revision: c.Revision, Kind: coorddv1.ChangeKind(c.Kind), Name: Truncate(c.Name, MaxDetail),
			Token: uint64(c.Token), NextToken: uint64(c.Next), Free: c.Free,
			Owner: toOwner(c.Owner), TtlMs: MillisUp(c.TTL), Attributes: c.Attributes,
			AcquiredAtUnixMs: ToUnixMillis(c.AcquiredAt),
		})
	}
	return r
}

func FromWatchResponse(r *coorddv1.WatchResponse) (leases.Batch, error) {
	b := leases.Batch{At: leases.Position{Epoch: r.Epoch, Revision: r.Revision}}
	for _, c := range r.Changes {
		change, err := fromChange(c)
		if err != nil {
			return leases.Batch{}, err
		}
		b.Changes = append(b.Changes, change)
	}
	return b, nil
}

// fromChange accepts kinds from later releases, because Free still gives their effect.
func fromChange(c *coorddv1.Change) (leases.Change, error) {
	if err := (leases.Ref{Name: c.Name, Token: tokens.Token(c.Token)}).Validate(); err != nil {
		return leases.Change{}, BadResponse(err)
	}
	if c.Kind <= 0 || c.Kind > math.MaxUint8 || c.NextToken > uint64(tokens.Max) {
		return leases.Change{}, BadResponse(fmt.Errorf("change of %q has invalid kind %d or next token %d",
			c.Name, c.Kind, c.NextToken))
	}
	return leases.Change{
		Revision: c.Revision, Kind: leases.ChangeKind(c.Kind), Name: c.Name, Token: tokens.Token(c.Token),
		Next: tokens.Token(c.NextToken), Free: c.Free,
		Owner: fromOwner(c.Owner), TTL: FromMillis(c.TtlMs), Attributes: c.Attributes,
		AcquiredAt: fromUnixMillis(c.AcquiredAtUnixMs),
	}, nil
}

// BadResponse returns the error for a malformed response to a read.
func BadResponse(err error) error {
	return &leases.UnavailableError{Reason: Truncate("malformed response: "+err.Error(), MaxReason)}
}

func toPosition(p leases.Position) *coorddv1.Position {
	return &coorddv1.Position{Epoch: p.Epoch, Revision: p.Revision}
}

func fromPosition(p *coorddv1.Position) leases.Position {
	return leases.Position{Epoch: p.GetEpoch(), Revision: p.GetRevision()}
}

// fromEndReason maps reasons from later releases to ReasonUnknown.
func fromEndReason(w coorddv1.EndReason) leases.EndReason {
	if w < 0 || w > coorddv1.EndReason_END_REASON_TRANSFERRED {
		return leases.ReasonUnknown
	}
	return leases.EndReason(w)
}

func toCount(n int) uint32 { return uint32(min(max(n, 0), math.MaxUint32)) }

func ToCheckResponse(c leases.CheckResult) *coorddv1.CheckResponse {
	return &coorddv1.CheckResponse{
		TokenState: coorddv1.TokenState(c.TokenState), NewestToken: uint64(c.Newest),
		Reason: coorddv1.EndReason(c.Reason), Broken: c.Broken,
	}
}

// FromCheckResponse rejects inconsistent responses and token states from later releases.
func FromCheckResponse(h leases.Ref, r *coorddv1.CheckResponse) (leases.CheckResult, error) {
	c := leases.CheckResult{
		Name: h.Name, Token: h.Token, Newest: tokens.Token(r.NewestToken), Reason: fromEndReason(r.Reason),
		Broken: r.Broken,
	}

	ok := c.Newest <= tokens.Max
	switch r.TokenState {
	case coorddv1.TokenState_TOKEN_STATE_HELD:
		ok = ok && c.Newest == h.Token
	case coorddv1.TokenState_TOKEN_STATE_SUPERSEDED:
		ok = ok && c.Newest > h.Token
	case coorddv1.TokenState_TOKEN_STATE_ENDED, coorddv1.TokenState_TOKEN_STATE_NEVER_ISSUED:
		ok = ok && c.Newest <= h.Token
	default:
		ok = false
	}
	if !ok {
		return leases.CheckResult{}, BadResponse(fmt.Errorf("token %v of %q cannot be %v when the newest is %d",
			h.Token, h.Name, r.TokenState, r.NewestToken))
	}

	c.TokenState = leases.TokenState(r.TokenState)
	return c, nil
}

// ValidateWatch checks the arguments of a watch.
func ValidateWatch(prefix string, from leases.Position) error {
	if err := leases.ValidatePart("prefix", prefix); err != nil {
		return err
	}
	if from.Epoch > tokens.MaxEpoch || from.Epoch == 0 && from.Revision != 0 {
		return leases.Invalidf("epoch", from.Epoch, "from 1 to %d with a revision, or 0 for both", tokens.MaxEpoch)
	}
	return nil
}
