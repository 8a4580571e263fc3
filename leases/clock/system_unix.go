//go:build linux || darwin

package clock

import "golang.org/x/sys/unix"

type system struct{}

// System returns a clock that measures time since boot, including suspend. A reading takes about
// 0.4µs.
func System() Clock { return system{} }

func (system) Now() Instant {
	var ts unix.Timespec
	if err := unix.ClockGettime(bootClock, &ts); err != nil {
		panic("clock: cannot read the boot clock: " + err.Error())
	}
	return Instant(ts.Nano())
}
