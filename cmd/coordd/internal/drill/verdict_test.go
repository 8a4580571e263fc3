package drill

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

func tokenOf(n int) tokens.Token { return tokens.Token(n) }

// fixture builds a history one request at a time. Each request takes a second.
type fixture struct {
	clock    *manualClock
	recorder *history.Recorder
	store    *fencedStore
}

func newFixture() *fixture {
	c := &manualClock{now: clock.Instant(time.Second)}
	return &fixture{c, history.NewRecorder(c), newFencedStore(c)}
}

func (p *fixture) request(e history.Event, o history.Outcome, t tokens.Token) {
	end := p.recorder.Begin(e)
	p.clock.advance(time.Second)
	end(o, t, nil)
}

// grant records a granted lease that the client considers valid for d.
func (p *fixture) grant(client, name string, t tokens.Token, d time.Duration) *history.ActiveHold {
	p.request(history.Event{
		Kind: history.Acquire, Client: client, Session: session(client), Name: name, Attempt: leases.NewID(), TTL: d,
	}, history.Done, t)
	deadline := p.clock.Now().Add(d)
	return p.recorder.BeginHold(client, name, t, func() clock.Instant { return deadline })
}

// session derives a session ID from a client's name.
func session(client string) (id leases.ID) {
	copy(id[:], client)
	return id
}

func (p *fixture) release(client, name string, t tokens.Token, h *history.ActiveHold) {
	h.End()
	p.request(history.Event{Kind: history.Release, Client: client, Session: session(client), Name: name, Token: t},
		history.Done, 0)
}

func (p *fixture) check(notGuaranteed map[Invariant]string) map[Invariant]Verdict {
	f, h := newFindings(), p.recorder.History()
	f.checkHistory(h)
	f.checkWrites(p.store.all(), h)
	verdicts := map[Invariant]Verdict{}
	for _, v := range f.verdicts(notGuaranteed) {
		verdicts[v.Invariant] = v
	}
	return verdicts
}

func TestViolationsMapToTheirInvariants(t *testing.T) {
	const first, second = tokens.Token(1<<32 + 1), tokens.Token(1<<32 + 2)
	for _, tt := range []struct {
		name   string
		broken []Invariant
		do     func(*fixture)
	}{
		{"sequential holders", nil, func(p *fixture) {
			h := p.grant("a", "x", first, 10*time.Second)
			p.store.write("a", "x", first)
			p.release("a", "x", first, h)
			p.grant("b", "x", second, 10*time.Second)
			p.store.write("b", "x", second)
		}},
		{"overlapping holders", []Invariant{Exclusion}, func(p *fixture) {
			p.grant("a", "x", first, 10*time.Second)
			p.grant("b", "x", second, 10*time.Second)
		}},
		{"a free name is reported as held", []Invariant{Exclusion}, func(p *fixture) {
			p.request(history.Event{
				Kind: history.Acquire, Client: "a", Session: session("a"), Name: "x", Attempt: leases.NewID(),
				TTL: time.Second,
			}, history.Held, 0)
		}},
		{"a token granted twice", []Invariant{Tokens}, func(p *fixture) {
			p.grant("a", "x", first, time.Second)
			p.grant("b", "y", first, time.Second)
		}},
		{"a token decreases", []Invariant{Tokens, Exclusion}, func(p *fixture) {
			h := p.grant("a", "x", second, time.Second)
			p.release("a", "x", second, h)
			p.grant("b", "x", first, time.Second)
		}},
		{"two clients write with one token", []Invariant{Tokens}, func(p *fixture) {
			p.grant("a", "x", first, time.Second)
			p.store.write("a", "x", first)
			p.store.write("b", "x", first)
		}},
		{"the current holder's write is rejected", []Invariant{Tokens, Exclusion}, func(p *fixture) {
			h := p.grant("a", "x", second, time.Second)
			p.store.write("a", "x", second)
			p.release("a", "x", second, h)
			p.grant("b", "x", first, time.Second)
			p.store.write("b", "x", first)
		}},
		{"a stale write is rejected", nil, func(p *fixture) {
			h := p.grant("a", "x", first, time.Second)
			p.release("a", "x", first, h)
			p.grant("b", "x", second, time.Second)
			p.store.write("b", "x", second)
			p.store.write("a", "x", first)
		}},
		{"a renewal is rejected before the deadline", []Invariant{Continuity, Exclusion}, func(p *fixture) {
			p.grant("a", "x", first, 10*time.Second)
			p.request(history.Event{Kind: history.Renew, Client: "a", Session: session("a"), Name: "x", Token: first},
				history.NotHeld, 0)
		}},
		{"an older epoch grants after a newer", []Invariant{Authority}, func(p *fixture) {
			p.grant("a", "x", 2<<32+1, time.Second)
			p.clock.advance(time.Millisecond)
			p.grant("b", "y", first, time.Second)
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newFixture()
			tt.do(p)
			want := map[Invariant]bool{}
			for _, i := range tt.broken {
				want[i] = true
			}
			for i, v := range p.check(nil) {
				if (v.Outcome == Violated) != want[i] || v.Outcome == Violated && len(v.Evidence) == 0 {
					t.Errorf("%s: got %s (%s, %q), want violated = %v", i, v.Outcome, v.Detail, v.Evidence, want[i])
				}
			}
		})
	}
}

func TestLostLongJobViolatesContinuity(t *testing.T) {
	for _, lost := range []error{nil, leases.ErrExpired} {
		f := newFindings()
		f.checkLongJob(7, lost)
		v := f.verdicts(nil)[3]
		if want := lost != nil; v.Invariant != Continuity || (v.Outcome == Violated) != want {
			t.Errorf("lost: %v: got %+v", lost, v)
		}
	}
}

func TestWaivedInvariantStillReportsEvidence(t *testing.T) {
	p := newFixture()
	p.grant("a", "x", 1, 10*time.Second)
	p.grant("b", "x", 2, 10*time.Second)
	v := p.check(map[Invariant]string{Exclusion: "clocks are wrong"})[Exclusion]
	if v.Outcome != NotGuaranteed || !strings.Contains(v.Detail, "clocks are wrong; 2 violations") ||
		len(v.Evidence) == 0 {
		t.Errorf("got %+v", v)
	}
}

func TestInconclusiveCheckFailsDrill(t *testing.T) {
	f := newFindings()
	f.unknown[Exclusion] = "timed out"
	r := Result{Verdicts: f.verdicts(nil)}
	if got := r.Verdicts[1].Outcome; got != Inconclusive || !r.Failed() {
		t.Errorf("got %s, failed = %v", got, r.Failed())
	}
}

func TestFlattenUnwrapsJoinedErrors(t *testing.T) {
	a, b, c := errors.New("a"), errors.New("b"), errors.New("c")
	if got := flatten(errors.Join(errors.Join(a, nil), errors.Join(b, c))); len(got) != 3 {
		t.Errorf("got %v, want all three", got)
	}
	if got := flatten(nil); len(got) != 0 {
		t.Errorf("got %v, want none", got)
	}
}
