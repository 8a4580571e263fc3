package client

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// maxBatch is the maximum number of leases per request.
const maxBatch = 1024

// renewer renews a client's leases in batches, and reclaims them after a takeover. Batches run
// concurrently, so a slow request does not delay the others.
type renewer struct {
	client *Client

	mu    sync.Mutex // guards the fields below; innermost lock, may be taken under Lease.mu
	due   agenda     // leases with no request in flight
	epoch uint32     // latest takeover logged
}

// renewal is a lease's renewal schedule.
type renewal struct {
	turn
	kept  bool
	tries int // consecutive failures
}

func newRenewer(c *Client) *renewer {
	r := &renewer{client: c}
	r.due = agenda{clock: c.clock, look: r.look}
	return r
}

// renewInterval returns the delay between sending a successful request and the next renewal.
func period(ttl time.Duration) time.Duration { return ttl/3 - rand.N(ttl/30) }

// add starts renewing l at the given time. The caller must hold l.mu.
func (r *renewer) keep(l *Lease, at clock.Instant) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l.renewal.kept = true
	r.due.put(&l.renewal.turn, at)
}

// remove stops renewing l.
func (r *renewer) drop(l *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l.renewal.kept = false
	r.due.drop(&l.renewal.turn)
}

func (r *renewer) stop() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.due.stop()
}

func (r *renewer) look() {
	for part := range slices.Chunk(r.take(r.client.clock.Now()), maxBatch) {
		r.client.spawn(func() { r.renew(part) })
	}
}

// popDue returns the leases to renew now. To form larger batches, it includes those due within a
// twelfth of the first lease's TTL.
func (r *renewer) take(now clock.Instant) (batch []*Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	then := now
	for t := r.due.take(then); t != nil; t = r.due.take(then) {
		if len(batch) == 0 {
			then = now.Add(t.lease.claim.TTL / 12)
		}
		batch = append(batch, t.lease)
	}
	r.due.rang()
	return batch
}

// renew renews a batch, and immediately reclaims any leases affected by a takeover.
func (r *renewer) renew(batch []*Lease) {
	todo := []round{{leases: batch}}
	for len(todo) > 0 {
		next := todo[0]
		todo = append(todo[1:], r.ask(next)...)
	}
}

// renewBatch is one request: a renewal if epoch is zero, and otherwise a reclaim in that epoch.
type round struct {
	epoch  uint32
	leases []*Lease
}

// call sends a batch, applies the results and returns the leases that must be reclaimed.
func (r *renewer) ask(n round) []round {
	c := r.client
	first, last := n.leases[0].claim.TTL, n.leases[0].claim.TTL
	for _, l := range n.leases {
		first, last = min(first, l.claim.TTL), max(last, l.claim.TTL)
	}
	// After the longest TTL, every held lease in the batch has expired anyway.
	ctx, cancel := atMost(c.ctx, last)
	defer cancel()
	var sent clock.Instant
	var asked []*Lease
	var answers []error
	err := c.conversation.ask(ctx, patience(first), func(ctx context.Context, s leases.Session) error {
		sent = c.clock.Now() // after connecting, but before sending
		if asked = r.ready(n); len(asked) == 0 {
			return nil
		}
		var err error
		if answers, err = n.send(ctx, s, asked); err != nil {
			answers = nil
			return err
		}
		return nothingKnown(answers)
	})
	if len(answers) == 0 && err != nil {
		for _, l := range n.leases {
			r.unanswered(l, err)
		}
		return nil
	}
	return r.answer(n.epoch, sent, asked, answers)
}

// ready returns the leases that may be sent now, and reschedules the rest unless they have ended.
func (r *renewer) ready(n round) (asked []*Lease) {
	for _, l := range n.leases {
		event, want := (*holder.Holder).Renew, holder.Send
		if n.epoch != 0 {
			event, want = reclaim(n.epoch), holder.SendReclaim
		}
		if l.step(event) == want {
			asked = append(asked, l)
		} else {
			r.again(l)
		}
	}
	return asked
}

// reclaim returns the holder event for a takeover in epoch.
func reclaim(epoch uint32) func(*holder.Holder, clock.Instant) holder.Verdict {
	return func(h *holder.Holder, now clock.Instant) holder.Verdict { return h.Reclaim(epoch, now) }
}

// send returns one result per lease.
func (n round) send(ctx context.Context, s leases.Session, asked []*Lease) (answers []error, err error) {
	if n.epoch == 0 {
		held := make([]leases.Ref, len(asked))
		for i, l := range asked {
			held[i] = leases.Ref{Name: l.Name(), Token: l.Token()}
		}
		answers, err = s.Renew(ctx, held)
	} else {
		claimed := make([]leases.ReclaimRequest, len(asked))
		for i, l := range asked {
			claimed[i] = l.claimed()
		}
		answers, err = s.Reclaim(ctx, n.epoch, claimed)
	}
	if err == nil && len(answers) != len(asked) {
		err = &leases.UnavailableError{Reason: fmt.Sprintf("sent %d leases to renew or reclaim but received %d results", len(asked), len(answers))}
	}
	return answers, err
}

// allTransient returns the first error if every result is a transient failure. This detects a node
// that cannot reach the arbiter, which fails each lease separately.
func nothingKnown(answers []error) error {
	if slices.ContainsFunc(answers, certain) {
		return nil
	}
	return answers[0]
}

// applyResults updates each lease and returns those that must be reclaimed, grouped by epoch.
func (r *renewer) answer(epoch uint32, sent clock.Instant, asked []*Lease, answers []error) (todo []round) {
	lost := map[uint32][]*Lease{}
	for i, l := range asked {
		err := answers[i]
		switch {
		case err == nil:
			r.renewed(l, sent)
		case errors.Is(err, leases.ErrNotHeld):
			l.step(func(h *holder.Holder, now clock.Instant) holder.Verdict { return h.Refused(err, now) })
		default:
			if later := l.lostIn(err, epoch); later != 0 {
				lost[later] = append(lost[later], l)
			} else {
				r.unanswered(l, err)
			}
		}
	}
	for epoch, all := range lost {
		n := round{epoch, all}
		r.notice(n)
		todo = append(todo, n)
	}
	return todo
}

// reclaimEpoch returns the epoch in which to reclaim l. It returns 0 unless err reports a takeover
// later than sentEpoch and l can still be reclaimed.
func (l *Lease) lostIn(err error, sentEpoch uint32) uint32 {
	var grace *leases.GraceError
	if !errors.As(err, &grace) || grace.Epoch <= sentEpoch || l.step(reclaim(grace.Epoch)) != holder.SendReclaim {
		return 0
	}
	return grace.Epoch
}

// logTakeover logs each takeover once.
func (r *renewer) notice(n round) {
	r.mu.Lock()
	news := n.epoch > r.epoch
	r.epoch = max(r.epoch, n.epoch)
	r.mu.Unlock()
	if news {
		r.client.log.Info("reclaiming leases after a takeover", "epoch", n.epoch, "leases", len(n.leases))
	}
}

// renewed handles a successful renewal or reclaim.
func (r *renewer) renewed(l *Lease, sent clock.Instant) {
	v := l.step(func(h *holder.Holder, now clock.Instant) holder.Verdict { return h.Renewed(sent, now) })
	if v == holder.Send {
		r.again(l) // the response was too late to confirm the grant
		return
	}
	r.next(l, sent)
}

// renewFailed records a transient error and schedules a retry.
func (r *renewer) unanswered(l *Lease, err error) {
	l.unanswered(err)
	r.again(l)
}

func (r *renewer) next(l *Lease, sent clock.Instant) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l.renewal.tries = 0
	r.turn(l, sent.Add(period(l.claim.TTL)))
}

func (r *renewer) again(l *Lease) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l.renewal.tries++
	r.turn(l, r.client.clock.Now().Add(backoff(l.renewal.tries, patience(l.claim.TTL))))
}

// schedule requires mu to be held.
func (r *renewer) turn(l *Lease, at clock.Instant) {
	if l.renewal.kept { // false if l was removed while its request was in flight
		r.due.put(&l.renewal.turn, at)
	}
}
