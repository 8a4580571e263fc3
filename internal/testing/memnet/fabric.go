// Package memnet is an in-memory network with TCP-like connections and fault injection. It blocks
// only on channels and timers, so it runs in virtual time inside a testing/synctest bubble.
package memnet

import (
	"math/rand/v2"
	"sync"
	"time"
)

// Fabric connects named hosts. Its methods are safe for concurrent use and take effect immediately:
// data that is unread when Cut returns stays unreadable until Heal.
//
// Link faults are directional. They may name hosts that do not exist yet, or a host's link to
// itself.
type Fabric struct {
	mu       sync.Mutex // guards the fields below and all hosts, listeners and connections
	rand     *rand.Rand
	hosts    map[string]*Host
	links    map[direction]*link
	defaults link               // initial settings of new links
	conns    map[*conn]struct{} // all open connection ends
	changed  signal             // fires whenever a fault begins or ends
	stats    Stats
}

// Stats holds totals since New.
type Stats struct {
	Dials int // including failed ones
	Bytes int // bytes read by their receivers
}

type direction struct{ from, to string }

type link struct {
	cut, refuse, filter bool
	delay, jitter       time.Duration
	path                *path // nil unless the link is impaired
}

// New returns an empty network. The seed determines the jitter.
func New(seed uint64) *Fabric {
	return &Fabric{
		rand:  rand.New(rand.NewPCG(seed, 0)),
		hosts: map[string]*Host{},
		links: map[direction]*link{},
		conns: map[*conn]struct{}{},
	}
}

// Host returns the named host, creating it if necessary.
func (f *Fabric) Host(name string) *Host {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.hosts[name] == nil {
		f.hosts[name] = f.newHost(name)
	}
	return f.hosts[name]
}

// Stats returns the counts so far.
func (f *Fabric) Stats() Stats {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.stats
}

// Cut silently stops delivery in one direction until Heal. Writes block once the buffer is full,
// and dials block in both directions.
func (f *Fabric) Cut(from, to string) { f.each(f.cut, direction{from, to}) }

// Partition cuts every link between a host of a and one of b, both ways.
func (f *Fabric) Partition(a, b []string) {
	var directions []direction
	for _, x := range a {
		for _, y := range b {
			directions = append(directions, direction{x, y}, direction{y, x})
		}
	}
	f.each(f.cut, directions...)
}

// Heal undoes Cut, Filter, Refuse and Impair in one direction. Buffered data then arrives in order.
func (f *Fabric) Heal(from, to string) { f.each(f.heal, direction{from, to}) }

// HealAll undoes every Cut, Partition, Filter, Refuse and Impair. Delays stay.
func (f *Fabric) HealAll() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for w := range f.links {
		f.heal(w)
	}
	f.wakeAll()
}

// Refuse makes new dials in one direction fail immediately.
func (f *Fabric) Refuse(from, to string) {
	f.each(func(w direction) { f.link(w).refuse = true }, direction{from, to})
}

// Filter makes new dials in one direction block, as a firewall does. Dials in the other direction still work.
func (f *Fabric) Filter(from, to string) {
	f.each(func(w direction) { f.link(w).filter = true }, direction{from, to})
}

// Delay sets a link's latency to d plus a random part of jitter. Data is never reordered.
func (f *Fabric) Delay(from, to string, d, jitter time.Duration) {
	f.each(func(w direction) {
		l := f.link(w)
		l.delay = d
		l.jitter = jitter
	}, direction{from, to})
}

// DelayAll applies Delay to all current and future links between different hosts.
func (f *Fabric) DelayAll(d, jitter time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.defaults = link{delay: d, jitter: jitter}
	for w, l := range f.links {
		if w.from != w.to {
			l.delay = d
			l.jitter = jitter
		}
	}
}

// Break resets the connections between two hosts and drops their data. New dials still succeed.
func (f *Fabric) Break(a, b string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for c := range f.conns {
		if from, to := c.host.name, c.peer.host.name; from == a && to == b || from == b && to == a {
			c.reset()
		}
	}
}

// Crash simulates a killed process: it closes the host's listeners and resets its connections. The
// old *Host fails permanently, and Host returns a new one with the same name.
func (f *Fabric) Crash(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	h := f.hosts[name]
	if h == nil {
		return
	}
	f.hosts[name] = f.newHost(name)
	h.crash()
	f.wakeAll()
}

// Pause simulates SIGSTOP. The host's current and future network calls block until Resume,
// regardless of deadlines and contexts. Incoming data is buffered.
func (f *Fabric) Pause(name string) { f.setPaused(name, true) }

// Resume undoes Pause.
func (f *Fabric) Resume(name string) { f.setPaused(name, false) }

func (f *Fabric) setPaused(name string, paused bool) {
	h := f.Host(name)
	f.mu.Lock()
	defer f.mu.Unlock()
	h.paused = paused
	f.wakeAll()
}

// each changes the given links and wakes all blocked calls.
func (f *Fabric) each(change func(direction), directions ...direction) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, w := range directions {
		change(w)
	}
	f.wakeAll()
}

// The methods below are called with mu held.

func (f *Fabric) cut(w direction) { f.link(w).cut = true }

func (f *Fabric) heal(w direction) {
	l := f.link(w)
	l.cut = false
	l.refuse = false
	l.filter = false
	l.path = nil
}

func (f *Fabric) link(w direction) *link {
	l := f.links[w]
	if l == nil {
		l = &link{}
		if w.from != w.to {
			*l = f.defaults
		}
		f.links[w] = l
	}
	return l
}

// latency returns how long a packet of the given size takes if it is sent now.
func (f *Fabric) latency(l *link, size int) time.Duration {
	d := l.delay
	if l.jitter > 0 {
		d += time.Duration(f.rand.Int64N(int64(l.jitter)))
	}
	if l.path != nil {
		d += l.path.delay(f.rand, size)
	}
	return d
}

func (f *Fabric) wakeAll() {
	f.changed.fire()
	for c := range f.conns {
		c.wake()
	}
}

// wait releases mu until a signal fires, done is closed, or the time at (if not zero) is reached.
func (f *Fabric) wait(done <-chan struct{}, at time.Time, signals ...*signal) {
	var some, more <-chan struct{}
	some = signals[0].ch()
	if len(signals) > 1 {
		more = signals[1].ch()
	}

	var alarm <-chan time.Time
	if !at.IsZero() {
		t := time.NewTimer(time.Until(at))
		defer t.Stop()
		alarm = t.C
	}

	f.mu.Unlock()
	select {
	case <-some:
	case <-more:
	case <-alarm:
	case <-done:
	}

	f.mu.Lock()
}

// signal is a broadcast notification, guarded by the fabric's lock.
type signal struct{ c chan struct{} }

func (s *signal) ch() <-chan struct{} {
	if s.c == nil {
		s.c = make(chan struct{})
	}
	return s.c
}

func (s *signal) fire() {
	if s.c != nil {
		close(s.c)
		s.c = nil
	}
}

// earlier returns the earlier time, treating zero as never.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}
