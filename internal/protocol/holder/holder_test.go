package holder

import (
	"errors"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

const second = clock.Instant(time.Second)

var token = tokens.New(3, 7)

var (
	errRejected = &leases.NotHeldError{Name: "x", Reason: leases.ReasonExpired}
	errBroken   = &leases.NotHeldError{Name: "x", Reason: leases.ReasonBroken}

	errWithdrawn = errors.New("withdrawn")
)

func newHolder(r rules.Set) *Holder {
	h := New("x", 10*time.Second, r)
	return &h
}

// step is one event and its expected result.
type step struct {
	name  string
	do    func(h *Holder) Action
	want  Action
	stage Stage
	until clock.Instant // expected deadline, if held
}

func sent(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Attempted(at) }
}

func granted(waited bool, at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Granted(leases.Grant{Token: 7, Waited: waited}, at) }
}

func renewed(sent, at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Renewed(sent, at) }
}

func reclaimed(epoch uint32, at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Reclaim(epoch, at) }
}

func rejected(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Rejected(errRejected, at) }
}

func broken(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Rejected(errBroken, at) }
}

func gone(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.Gone(errBroken, at) }
}

func checkExpiry(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action { return h.CheckExpiry(at) }
}

func withdrawn(h *Holder) Action {
	if h.Withdraw(errWithdrawn) {
		return End
	}
	return Ignore
}

func released(at clock.Instant) func(*Holder) Action {
	return func(h *Holder) Action {
		if h.Release(at) {
			return End
		}
		return Ignore
	}
}

func TestHolderTransitions(t *testing.T) {
	const s = second
	tests := []struct {
		name  string
		rules rules.Set
		steps []step
		errs  []error
	}{
		{name: "TTL counts from the send time", steps: []step{
			{"sent", sent(1 * s), Send, Waiting, 0},
			{"granted", granted(false, 3*s), Extend, Held, 10*s + 9*s/10},
		}},
		{name: "TTL counts from the first send (S40)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"sent again", sent(3 * s), Send, Waiting, 0},
			{"granted", granted(false, 4*s), Extend, Held, 9*s + 9*s/10},
		}},
		{name: "without FirstSend, TTL counts from the last send", rules: rules.Without(rules.FirstSend), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"sent again", sent(3 * s), Send, Waiting, 0},
			{"granted", granted(false, 4*s), Extend, Held, 12*s + 9*s/10},
		}},
		{name: "slow grant needs confirmation", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 5*s), Send, Confirming, 0},
			{"confirmed", renewed(5*s, 6*s), Extend, Held, 14*s + 9*s/10},
		}},
		{name: "queued grant needs confirmation (S45)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"confirmed", renewed(1*s, 2*s), Extend, Held, 10*s + 9*s/10},
		}},
		{name: "without Confirm, queued grant is valid immediately", rules: rules.Without(rules.Confirm), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Extend, Held, 9*s + 9*s/10},
		}},
		{name: "late confirmation is retried", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"late", renewed(1*s, 12*s), Send, Confirming, 0},
			{"in time", renewed(12*s, 13*s), Extend, Held, 21*s + 9*s/10},
		}},
		{name: "rejected confirmation ends the attempt", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"rejected", rejected(2 * s), End, Ended, 0},
			{"duplicate grant", granted(false, 3*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost, leases.ErrNotHeld}},
		{name: "deadline never moves back", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"renewed", renewed(3*s, 4*s), Extend, Held, 12*s + 9*s/10},
			{"an older one", renewed(2*s, 5*s), Ignore, Held, 12*s + 9*s/10},
		}},
		{name: "late response does not revive an expired lease (S13)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{
				"just before", func(h *Holder) Action {
					return h.CheckExpiry(9*s + 9*s/10 - 1)
				}, Ignore, Held, 9*s + 9*s/10,
			},
			{"renewed too late", renewed(9*s, 9*s+9*s/10), End, Ended, 0},
			{"again", renewed(9*s, 10*s), Ignore, Ended, 0},
			{"to be renewed", func(h *Holder) Action { return h.Renew(10 * s) }, Ignore, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "rejection ends the lease", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"rejected", rejected(1 * s), End, Ended, 0},
			{"renewed", renewed(0, 2*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost, leases.ErrNotHeld}},
		{name: "grant after withdrawal is ignored (S47)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"withdrawn", withdrawn, End, Ended, 0},
			{"granted", granted(false, 1*s), Ignore, Ended, 0},
			{"sent again", sent(2 * s), Ignore, Ended, 0},
		}, errs: []error{errWithdrawn}},
		{name: "withdrawal during confirmation", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"withdrawn", withdrawn, End, Ended, 0},
			{"confirmed", renewed(1*s, 2*s), Ignore, Ended, 0},
		}},
		{name: "held lease cannot be withdrawn", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"withdrawn", withdrawn, Ignore, Held, 9*s + 9*s/10},
		}},
		{name: "renewal after release is ignored (S47)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"released", released(1 * s), End, Ended, 0},
			{"renewed", renewed(0, 2*s), Ignore, Ended, 0},
			{"released again", released(2 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrReleased}},
		{name: "released too late", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"released", released(10 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "broken lease ends but needs a release", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"notified again", broken(2 * s), Ignore, Ended, 0},
			{"renewed", renewed(0, 2*s), Ignore, Ended, 0},
			{"to be renewed", func(h *Holder) Action { return h.Renew(2 * s) }, Ignore, Ended, 0},
			{"released", released(3 * s), End, Ended, 0},
			{"released again", released(4 * s), Ignore, Ended, 0},
			{"at its deadline", checkExpiry(10 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost, leases.ErrNotHeld}},
		{name: "broken lease settles at its deadline", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"just before", checkExpiry(9*s + 9*s/10 - 1), Ignore, Ended, 0},
			{"at its deadline", checkExpiry(9*s + 9*s/10), Settle, Ended, 0},
			{"later", checkExpiry(10 * s), Ignore, Ended, 0},
			{"released", released(10 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "release of a broken lease checks the deadline", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"released", released(9*s + 9*s/10), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "broken lease settles when the cluster frees it", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"ended", gone(2 * s), Settle, Ended, 0},
			{"notified again", gone(2 * s), Ignore, Ended, 0},
			{"released", released(3 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "ended immediately by an operator", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"ended", gone(1 * s), End, Ended, 0},
			{"released", released(2 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost, leases.ErrNotHeld}},
		{name: "broken too late", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(10 * s), End, Ended, 0},
			{"released", released(10 * s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "grant broken before confirmation is withdrawn", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"broken", broken(2 * s), End, Ended, 0},
			{"confirmed", renewed(1*s, 2*s), Ignore, Ended, 0},
			{"later", checkExpiry(20 * s), Ignore, Ended, 0},
			{"withdrawn", withdrawn, End, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "broken and abandoned", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"abandoned", func(h *Holder) Action { return h.Abandon(leases.ErrClosed) }, Settle, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "reclaim extends the deadline", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"taken over", reclaimed(2, 3*s), SendReclaim, Held, 9*s + 9*s/10},
			{"reclaimed", renewed(3*s, 4*s), Extend, Held, 12*s + 9*s/10},
			{"delayed older response", renewed(2*s, 5*s), Ignore, Held, 12*s + 9*s/10},
			{"takeover reported again", reclaimed(2, 6*s), SendReclaim, Held, 12*s + 9*s/10},
		}},
		{name: "outdated takeover is ignored", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"taken over twice", reclaimed(4, 3*s), SendReclaim, Held, 9*s + 9*s/10},
			{"the first takeover", reclaimed(2, 4*s), Ignore, Held, 9*s + 9*s/10},
			{"the second again", reclaimed(4, 5*s), SendReclaim, Held, 9*s + 9*s/10},
			{"a third", reclaimed(6, 6*s), SendReclaim, Held, 9*s + 9*s/10},
		}},
		{name: "takeover up to the token's epoch is ignored", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{
				"granted", func(h *Holder) Action {
					return h.Granted(leases.Grant{Token: tokens.New(3, 1)}, 0)
				}, Extend, Held, 9*s + 9*s/10,
			},
			{"before", reclaimed(2, 1*s), Ignore, Held, 9*s + 9*s/10},
			{"the same", reclaimed(3, 1*s), Ignore, Held, 9*s + 9*s/10},
			{"after", reclaimed(4, 1*s), SendReclaim, Held, 9*s + 9*s/10},
		}},
		{name: "late reclaim response does not revive the lease (S13)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"taken over", reclaimed(2, 9*s), SendReclaim, Held, 9*s + 9*s/10},
			{"reclaimed too late", renewed(9*s, 10*s), End, Ended, 0},
			{"takeover reported again", reclaimed(2, 10*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "expired lease is not reclaimed", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"taken over", reclaimed(2, 9*s+9*s/10), End, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "without LateResponse, an expired lease revives", rules: rules.Without(
			rules.LateResponse,
		), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"renewed too late", renewed(5*s, 10*s), Extend, Held, 14*s + 9*s/10},
			{"expired", checkExpiry(15 * s), End, Ended, 0},
			{"renewed too late again", renewed(9*s, 16*s), Extend, Held, 18*s + 9*s/10},
			{"expired again", checkExpiry(19 * s), End, Ended, 0},
			{"response older than the TTL", renewed(9*s, 19*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrExpired}},
		{name: "without LateResponse, a released lease stays ended", rules: rules.Without(
			rules.LateResponse,
		), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"released", released(9 * s), End, Ended, 0},
			{"renewed too late", renewed(5*s, 10*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrReleased}},
		{name: "takeover ends an unconfirmed grant (S46)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"of the token's epoch", reclaimed(0, 2*s), Ignore, Confirming, 0},
			{"taken over", reclaimed(2, 2*s), End, Ended, 0},
			{"takeover reported again", reclaimed(2, 2*s), Ignore, Ended, 0},
			{"confirmed", renewed(1*s, 2*s), Ignore, Ended, 0},
			{"withdrawn", withdrawn, End, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "without ReclaimValid, an unconfirmed grant is reclaimed", rules: rules.Without(
			rules.ReclaimValid,
		), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"taken over", reclaimed(2, 2*s), SendReclaim, Confirming, 0},
			{"reclaimed", renewed(2*s, 3*s), Extend, Held, 11*s + 9*s/10},
		}},
		{name: "without ReclaimValid, an unconfirmed grant still expires", rules: rules.Without(
			rules.ReclaimValid,
		), steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(true, 1*s), Send, Confirming, 0},
			{"taken over", reclaimed(2, 9*s+9*s/10), End, Ended, 0},
		}, errs: []error{leases.ErrLost}},
		{name: "pending attempt is not reclaimed", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"taken over", reclaimed(2, 1*s), Ignore, Waiting, 0},
			{"granted", granted(false, 2*s), Extend, Held, 9*s + 9*s/10},
		}},
		{name: "released lease is not reclaimed (S47)", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"taken over", reclaimed(2, 1*s), SendReclaim, Held, 9*s + 9*s/10},
			{"released", released(2 * s), End, Ended, 0},
			{"takeover reported again", reclaimed(2, 2*s), Ignore, Ended, 0},
			{"reclaimed", renewed(1*s, 3*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrReleased}},
		{name: "broken lease is not reclaimed", steps: []step{
			{"sent", sent(0), Send, Waiting, 0},
			{"granted", granted(false, 0), Extend, Held, 9*s + 9*s/10},
			{"broken", broken(1 * s), End, Ended, 0},
			{"taken over", reclaimed(2, 2*s), Ignore, Ended, 0},
		}, errs: []error{leases.ErrLost}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			h := newHolder(test.rules)
			for _, s := range test.steps {
				got := s.do(h)
				if got != s.want || h.stage != s.stage || h.stage == Held && h.deadline != s.until {
					t.Fatalf("%s: got action %d, stage %d, deadline %d, want %d, %d, %d",
						s.name, got, h.stage, h.deadline, s.want, s.stage, s.until)
				}
			}
			for _, want := range test.errs {
				if !errors.Is(h.err, want) {
					t.Errorf("got error %v, want %v", h.err, want)
				}
			}
		})
	}
}

// A handover may still copy the grant to the arbiter, so the client must withdraw it.
func TestUnconfirmedGrantNeedsReleaseAfterTakeover(t *testing.T) {
	h := newHolder(rules.Set{})
	h.Attempted(0)
	h.Granted(leases.Grant{Token: 7, Waited: true}, 1)
	if h.Reclaim(2, 2); !h.NeedsRelease() {
		t.Error("after the takeover: NeedsRelease = false, want true")
	}
	if !h.Withdraw(errWithdrawn) || h.NeedsRelease() {
		t.Errorf("after withdrawal: NeedsRelease = %v, want false", h.NeedsRelease())
	}
}

// model is a reference implementation of section 3 of the protocol.
type model struct {
	ttl          time.Duration
	first        clock.Instant   // when the attempt was first sent
	counted      []clock.Instant // send times of the accepted grant and renewals
	granted      bool
	epoch        uint32 // latest known takeover
	ended        bool
	needsRelease bool
}

func (m *model) valid(now clock.Instant) bool {
	return !m.ended && m.inTime(now)
}

// inTime reports whether any accepted request is still within its TTL.
func (m *model) inTime(now clock.Instant) bool {
	for _, s := range m.counted {
		if now < s.Add(leases.SubDrift(m.ttl)) {
			return true
		}
	}
	return false
}

// advance moves time forward. Expiry is permanent.
func (m *model) advance(now clock.Instant) {
	if len(m.counted) > 0 && !m.valid(now) {
		m.ended = true
	}
	m.needsRelease = m.needsRelease && (len(m.counted) == 0 || m.inTime(now))
}

func TestHolderMatchesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h, m := newHolder(rules.Set{}), &model{ttl: 10 * time.Second, epoch: token.Epoch()}
		now, deadline := clock.Instant(0), clock.Instant(0)
		attempted := false
		var inFlight []clock.Instant // send times of pending renewals and reclaims
		pick := func(t *rapid.T) clock.Instant {
			if len(inFlight) == 0 {
				t.Skip("no renewal is in flight")
			}
			i := rapid.IntRange(0, len(inFlight)-1).Draw(t, "which")
			s := inFlight[i]
			if rapid.Bool().Draw(t, "last duplicate") {
				inFlight = append(inFlight[:i], inFlight[i+1:]...)
			}
			return s
		}
		t.Repeat(map[string]func(*rapid.T){
			"time": func(t *rapid.T) {
				now += clock.Instant(rapid.Int64Range(0, int64(4*second)).Draw(t, "passes"))
				m.advance(now)
				h.CheckExpiry(now)
			},
			"attempt": func(t *rapid.T) {
				if h.Attempted(now) == Send && !attempted {
					attempted, m.first = true, now
				}
			},
			"grant": func(t *rapid.T) {
				if !attempted {
					t.Skip("no request was sent")
				}
				waited := rapid.Bool().Draw(t, "waited")
				if !m.granted && !m.ended {
					m.granted = true
					if !waited && m.first.Add(leases.SubDrift(m.ttl)).Sub(now) >= m.ttl/2 {
						m.counted = append(m.counted, m.first)
					}
				}
				h.Granted(leases.Grant{Token: token, Waited: waited}, now)
			},
			"renew": func(t *rapid.T) {
				if got, want := h.Renew(now) == Send, m.granted && !m.ended; got != want {
					t.Fatalf("renew: got %v, want %v", got, want)
				}
				if h.stage != Ended && m.granted {
					inFlight = append(inFlight, now)
				}
			},
			"renewed": func(t *rapid.T) {
				s := pick(t)
				if !m.ended && now < s.Add(leases.SubDrift(m.ttl)) {
					m.counted = append(m.counted, s)
				}
				h.Renewed(s, now)
			},
			"reclaim": func(t *rapid.T) {
				epoch := rapid.Uint32Range(token.Epoch()-1, token.Epoch()+5).Draw(t, "epoch")
				relevant := m.granted && !m.ended && epoch >= m.epoch && epoch > token.Epoch()
				if got, want := h.Reclaim(epoch, now) == SendReclaim, relevant && m.valid(now); got != want {
					t.Fatalf("reclaim in epoch %d after %d: got %v, want %v", epoch, m.epoch, got, want)
				}
				switch {
				case relevant && m.valid(now):
					m.epoch = epoch
					inFlight = append(inFlight, now)
				case relevant:
					m.ended, m.needsRelease = true, true
				}
			},
			"rejected": func(t *rapid.T) {
				pick(t)
				m.ended = true
				h.Rejected(errRejected, now)
			},
			"broken": func(t *rapid.T) {
				if !m.granted {
					t.Skip("there is nothing to break")
				}
				m.needsRelease = m.needsRelease || !m.ended
				m.ended = true
				h.Rejected(errBroken, now)
			},
			"gone": func(t *rapid.T) {
				if !m.granted {
					t.Skip("there is nothing to end")
				}
				m.ended, m.needsRelease = true, false
				h.Gone(errBroken, now)
			},
			"renew failed": func(t *rapid.T) { h.RenewFailed(leases.ErrUnavailable) },
			"withdraw": func(t *rapid.T) {
				if got, want := h.Withdraw(errWithdrawn), !m.valid(now); got != want {
					t.Fatalf("withdraw: got %v, want %v", got, want)
				}
				if !m.valid(now) {
					m.ended, m.needsRelease = true, false
				}
			},
			"release": func(t *rapid.T) {
				if !m.valid(now) && !m.ended {
					t.Skip("the lease was never held")
				}
				if got, want := h.Release(now), m.valid(now) || m.needsRelease; got != want {
					t.Fatalf("release: got %v (%v), want %v", got, h.err, want)
				}
				m.ended, m.needsRelease = true, false
			},
			"": func(t *rapid.T) {
				if got, want := h.stage == Held, m.valid(now); got != want {
					t.Fatalf("held at %d: got %v, want %v", now, got, want)
				}
				if got := h.stage == Ended; got != m.ended {
					t.Fatalf("ended: got %v, want %v", got, m.ended)
				}
				if h.needsRelease != m.needsRelease {
					t.Fatalf("needsRelease: got %v, want %v", h.needsRelease, m.needsRelease)
				}
				if h.stage == Ended && h.err == nil {
					t.Fatal("ended without an error")
				}
				if h.deadline < deadline {
					t.Fatalf("the deadline went back from %d to %d", deadline, h.deadline)
				}
				deadline = h.deadline
			},
		})
	})
}
