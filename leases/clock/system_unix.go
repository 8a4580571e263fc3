//go:build linux || darwin

package clock

import "golang.org/x/sys/unix"

// System returns a clock that measures time since boot, including suspend. Its instants are
// comparable between the processes of a machine. On Linux, frequent readings need no system call.
func System() Clock { return system }

func readBootClock() Instant {
	var ts unix.Timespec
	if err := unix.ClockGettime(bootClock, &ts); err != nil {
		panic("clock: cannot read the boot clock: " + err.Error())
	}
	return Instant(ts.Nano())
}
