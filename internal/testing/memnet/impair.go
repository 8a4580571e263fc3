package memnet

import (
	"math/rand/v2"
	"time"
)

// Impairment describes a link that works, but badly. The zero value changes nothing.
type Impairment struct {
	Delay          time.Duration // added in each direction
	Loss           float64       // the probability that a packet is lost, below 1
	BytesPerSecond int           // shared by all connections in one direction; 0 means no limit
}

// Linux first sends a lost packet again after minRetransmit, and doubles that up to maxRetransmit.
const (
	minRetransmit = 200 * time.Millisecond
	maxRetransmit = 2 * time.Minute
)

// path is one direction of an impaired link, which several pairs of hosts share. The fabric's lock
// guards it.
type path struct {
	Impairment
	busyUntil time.Time // when the queued packets have been sent
}

// Impair applies an impairment to the traffic between the hosts of a and those of b, until Heal.
// As with TCP, a lost packet delays the rest of its connection. Each write counts as one packet.
func (f *Fabric) Impair(a, b []string, impairment Impairment) {
	f.mu.Lock()
	defer f.mu.Unlock()

	forward := &path{Impairment: impairment}
	backward := &path{Impairment: impairment}

	for _, x := range a {
		for _, y := range b {
			f.link(direction{x, y}).path = forward
			f.link(direction{y, x}).path = backward
		}
	}
}

// delay queues a packet of the given size, and returns how much later it arrives than it otherwise would.
func (p *path) delay(r *rand.Rand, size int) time.Duration {
	d := p.Delay

	for timeout := minRetransmit; p.Loss > 0 && r.Float64() < p.Loss; timeout = min(2*timeout, maxRetransmit) {
		d += timeout
	}

	if p.BytesPerSecond > 0 {
		queued := max(time.Until(p.busyUntil), 0)
		queued += time.Duration(size) * time.Second / time.Duration(p.BytesPerSecond)
		p.busyUntil = time.Now().Add(queued)
		d += queued
	}

	return d
}
