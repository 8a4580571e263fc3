package causal

import (
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/vclock"
)

// life is what five processes with so many messages go through: one is cut off within
// the retention, one beyond it, one restarts empty, one dies after a message that only
// it had.
type life struct {
	seed      uint64
	messages  int // each keeps a tenth of them for others
	off       switches
	sameActor bool // the restarted process counts from 1 under its old actor
}

func (l life) run() *world {
	tenth := l.messages / 10
	w := newWorld(l.seed, 5, Config{HoldBack: 16, Keep: tenth, Patience: 8, off: l.off})
	short, long, restarts, dies := w.procs[1], w.procs[2], w.procs[3], w.procs[4]
	for n := range l.messages {
		switch n {
		case tenth:
			short.cut = true
		case tenth + tenth/4:
			short.cut = false
		case 2 * tenth:
			long.cut = true
		case 5 * tenth:
			w.checkNothingMissed()
			long.cut = false
		case 7 * tenth:
			restarts.dead = true
			l.restart(w, restarts)
		case 8 * tenth:
			die(w, dies)
		}
		living := w.living()
		by := living[w.rng.IntN(len(living))]
		if long.cut && w.rng.IntN(3) == 0 {
			by = long // more than it keeps
		}
		w.broadcast(by, w.publish(by))
		w.tick()
		if n%tenth == 0 {
			w.checkConfirmed()
		}
	}
	w.settle(2000)
	w.checkConfirmed()
	return w
}

func (l life) restart(w *world, p *process) {
	if l.sameActor {
		w.start(p.Actor())
		return
	}
	w.start(w.actor())
}

// die ends a process after two messages: one that nobody gets, and one that depends on
// it, which another process gets.
func die(w *world, p *process) {
	holder := w.procs[0]
	for range 1000 {
		if holder.counts[p.Actor()] == p.counts[p.Actor()] {
			break
		}
		w.tick()
	}
	w.publish(p)
	w.put(packet{at: w.now + 1, from: p, to: holder, frame: w.publish(p)})
	p.dead = true
	w.tick()
	last := w.sent[len(w.sent)-1]
	if _, held := holder.held.find(last.dot); !held {
		w.fail("%v is not held", last.dot)
	}
}

func TestLifeOfGroup(t *testing.T) {
	messages, seeds := 10000, uint64(3)
	if race.Enabled {
		messages, seeds = 4000, 1
	}
	for seed := range seeds {
		w := life{seed: seed, messages: messages}.run()
		short, long, dead, restarted := w.procs[1], w.procs[2], w.procs[4], w.procs[5]
		w.report(t, seed)
		for _, tt := range []struct {
			who, of *process
			why     string
		}{
			{short, long, "who was cut off published more than it keeps"},
			{long, short, "it was cut off for more than is kept"},
			{restarted, short, "it began when more than is kept had been published"},
		} {
			if len(tt.who.missed[tt.of.Actor()]) == 0 {
				t.Errorf("seed %d: %v missed nothing of %v, and %s", seed, tt.who.Actor(), tt.of.Actor(), tt.why)
			}
		}
		if w.early*10 > w.gone {
			t.Errorf("seed %d: of %d missed messages %d were still kept by somebody in reach", seed, w.gone, w.early)
		}
		for _, p := range w.living() {
			if got, most := p.counts[dead.Actor()], dead.counts[dead.Actor()]-2; got > most {
				t.Errorf("seed %d: %v has seen %d of who died, which published %d before the one that only it had", seed, p.Actor(), got, most)
			}
			if len(p.got) < len(w.sent)/10 {
				t.Errorf("seed %d: %v was delivered %d of %d messages", seed, p.Actor(), len(p.got), len(w.sent))
			}
		}
	}
}

func (w *world) report(t *testing.T, seed uint64) {
	t.Helper()
	for _, wrong := range w.wrong[:min(len(w.wrong), 10)] {
		t.Errorf("seed %d: %s", seed, wrong)
	}
	if t.Failed() {
		t.Logf("seed %d: %d faults, %d ticks, %d messages", seed, len(w.wrong), w.now, len(w.sent))
	}
}

// Each rule is needed: without it the same life goes wrong.
func TestLifeOfGroupWithoutRule(t *testing.T) {
	const (
		waits     = "neither delivered nor missed"
		order     = "depends on"
		confirmed = "is confirmed, and nobody has delivered it"
	)
	for _, tt := range []struct {
		name  string
		life  life
		wants []string
	}{
		{"all rules", life{}, nil},
		{"held messages count as received", life{off: switches{heldIsUnseen: true}}, []string{waits, confirmed}},
		{"no floors", life{off: switches{floors: true}}, []string{waits}},
		{"floors that are not closed", life{off: switches{closed: true}}, []string{order}},
		{"a restart under the old actor", life{sameActor: true}, []string{waits}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			tt.life.messages = 1500
			w := tt.life.run()
			for _, want := range []string{waits, order, confirmed} {
				got := slices.ContainsFunc(w.wrong, func(s string) bool { return strings.Contains(s, want) })
				if slices.Contains(tt.wants, want) && !got || tt.wants == nil && got {
					t.Errorf("%q: got %v in %d faults: %.3q", want, got, len(w.wrong), w.wrong)
				}
			}
		})
	}
}

// The same seed is the same life, so that a failure can be looked into.
func TestLifeIsDeterministic(t *testing.T) {
	a, b := life{seed: 1, messages: 500}.run(), life{seed: 1, messages: 500}.run()
	if a.now != b.now || a.procs[0].Clock().Compare(b.procs[0].Clock()) != vclock.Equal || len(a.procs[2].got) != len(b.procs[2].got) {
		t.Errorf("got %d and %d ticks, %d and %d messages", a.now, b.now, len(a.procs[2].got), len(b.procs[2].got))
	}
}
