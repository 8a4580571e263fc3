package clock

import "golang.org/x/sys/unix"

// CLOCK_MONOTONIC counts sleep on macOS; Go's own monotonic clock does not.
func readBootClock(ts *unix.Timespec) error { return unix.ClockGettime(unix.CLOCK_MONOTONIC, ts) }
