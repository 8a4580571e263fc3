package clock

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// readBootClock bypasses the scheduler, because the call never blocks. At a high rate, ordinary
// system calls keep the runtime's monitor thread busy.
func readBootClock(ts *unix.Timespec) error {
	if _, _, errno := unix.RawSyscall(unix.SYS_CLOCK_GETTIME, unix.CLOCK_BOOTTIME, uintptr(unsafe.Pointer(ts)), 0); errno != 0 {
		return errno
	}
	return nil
}
