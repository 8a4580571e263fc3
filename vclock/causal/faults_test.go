package causal

import (
	"slices"
	"strings"
	"testing"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/vclock"
)

// scenario runs five processes. One has a short partition, one a partition that outlasts retention,
// one restarts empty, and one crashes with an unreplicated message.
type scenario struct {
	seed      uint64
	messages  int // total; each process retains a tenth
	off       rules.Set
	sameActor bool // the restarted process counts from 1 under its old actor
}

func (l scenario) run() *simulation {
	tenth := l.messages / 10
	w := newSimulation(l.seed, 5, Config{HoldBack: 16, Keep: tenth, TimeoutRounds: 8, rules: l.off})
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
			crash(w, dies)
		}
		running := w.running()
		by := running[w.rng.IntN(len(running))]
		if long.cut && w.rng.IntN(3) == 0 {
			by = long // overflow its retention
		}
		w.broadcast(by, w.publish(by))
		w.tick()
		if n%tenth == 0 {
			w.checkConfirmed()
		}
	}
	w.converge(2000)
	w.checkConfirmed()
	return w
}

func (l scenario) restart(w *simulation, p *process) {
	if l.sameActor {
		w.start(p.Actor())
		return
	}
	w.start(w.actor())
}

// crash stops p after it publishes two messages. The first is lost, and one peer gets the second.
func crash(w *simulation, p *process) {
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

func TestCausalDeliverySurvivesFaults(t *testing.T) {
	race.SkipSlow(t)
	messages := tier.Size(4000, 10000)
	for seed := range tier.Seeds(t, 1, 3) {
		w := scenario{seed: seed, messages: messages}.run()
		short, long, dead, restarted := w.procs[1], w.procs[2], w.procs[4], w.procs[5]
		w.report(t, seed)
		for _, tt := range []struct {
			receiver, sender *process
			reason           string
		}{
			{short, long, "the partitioned publisher overflowed its retention"},
			{long, short, "its partition outlasted retention"},
			{restarted, short, "it started after messages were discarded"},
		} {
			if len(tt.receiver.missed[tt.sender.Actor()]) == 0 {
				t.Errorf("seed %d: %v missed nothing from %v, although %s",
					seed, tt.receiver.Actor(), tt.sender.Actor(), tt.reason)
			}
		}
		if w.early*10 > w.missed {
			t.Errorf("seed %d: of %d missed messages, %d were still retained by a reachable peer",
				seed, w.missed, w.early)
		}
		for _, p := range w.running() {
			if got, limit := p.counts[dead.Actor()], dead.counts[dead.Actor()]-2; got > limit {
				t.Errorf("seed %d: %v has seen %d messages from the crashed process, want at most %d",
					seed, p.Actor(), got, limit)
			}
			if len(p.got) < len(w.sent)/10 {
				t.Errorf("seed %d: %v delivered only %d of %d messages", seed, p.Actor(), len(p.got), len(w.sent))
			}
		}
	}
}

func (w *simulation) report(t *testing.T, seed uint64) {
	t.Helper()
	for _, violation := range w.violations[:min(len(w.violations), 10)] {
		t.Errorf("seed %d: %s", seed, violation)
	}
	if t.Failed() {
		t.Logf("seed %d: %d faults, %d ticks, %d messages", seed, len(w.violations), w.now, len(w.sent))
	}
}

func TestSimulationDetectsEachDisabledRule(t *testing.T) {
	race.SkipSlow(t)
	const (
		waits     = "neither delivered nor missed"
		order     = "depends on"
		confirmed = "confirmed but was never delivered"
	)
	for _, tt := range []struct {
		name     string
		scenario scenario
		wants    []string
	}{
		{"all rules", scenario{}, nil},
		{"held messages count as received", scenario{off: rules.Without(rules.CausalHeld)}, []string{waits, confirmed}},
		{"no floors", scenario{off: rules.Without(rules.CausalSkip)}, []string{waits}},
		{"floors that are not closed", scenario{off: rules.Without(rules.CausalSkipClosed)}, []string{order}},
		{"a restart under the old actor", scenario{sameActor: true}, []string{waits}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			tt.scenario.messages = 1500
			w := tt.scenario.run()
			for _, want := range []string{waits, order, confirmed} {
				got := slices.ContainsFunc(w.violations, func(s string) bool { return strings.Contains(s, want) })
				if slices.Contains(tt.wants, want) && !got || tt.wants == nil && got {
					t.Errorf("%q: got %v in %d faults: %.3q", want, got, len(w.violations), w.violations)
				}
			}
		})
	}
}

func TestSimulationIsDeterministic(t *testing.T) {
	a, b := scenario{seed: 1, messages: 500}.run(), scenario{seed: 1, messages: 500}.run()
	if a.now != b.now || a.procs[0].Clock().Compare(b.procs[0].Clock()) != vclock.Equal ||
		len(a.procs[2].got) != len(b.procs[2].got) {
		t.Errorf("got %d and %d ticks, %d and %d messages", a.now, b.now, len(a.procs[2].got), len(b.procs[2].got))
	}
}
