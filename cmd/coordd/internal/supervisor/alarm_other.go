//go:build unix && !linux

package supervisor

import "github.com/coordd/coordd/leases/clock"

// alarm sends on c when clock.System reaches the time last set. If that happens during suspend, it
// fires within 500 ms of resuming.
type alarm struct {
	c     chan struct{}
	timer *clock.Timer
}

func newAlarm() (*alarm, error) { return &alarm{c: make(chan struct{}, 1)}, nil }

func (a *alarm) set(at clock.Instant) {
	if a.timer != nil {
		a.timer.Stop()
	}
	a.timer = clock.AfterFunc(clock.System(), at, func() {
		select {
		case a.c <- struct{}{}:
		default:
		}
	})
}
