package clock

import "golang.org/x/sys/unix"

// CLOCK_MONOTONIC counts sleep on macOS; Go's own monotonic clock does not.
const bootClock = unix.CLOCK_MONOTONIC

// The C library reads this clock without a system call. Its rate can differ from that of Go's clock,
// so a cached offset would drift.
var system uncached

type uncached struct{}

func (uncached) Now() Instant { return readBootClock() }
