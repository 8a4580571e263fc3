package supervisor

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/leases/clock"
)

// alarm sends on c when clock.System reaches the time last set. It uses a timerfd, which keeps
// counting during suspend, unlike Go's timers.
type alarm struct {
	c  <-chan struct{}
	fd int
}

func newAlarm() (*alarm, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_BOOTTIME, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a suspend-aware timer: %w", err)
	}

	c := make(chan struct{}, 1)
	go func() {
		timer := os.NewFile(uintptr(fd), "timerfd")
		for b := make([]byte, 8); ; {
			if _, err := timer.Read(b); err != nil {
				return
			}
			select {
			case c <- struct{}{}:
			default:
			}
		}
	}()
	return &alarm{c: c, fd: fd}, nil
}

func (a *alarm) set(at clock.Instant) {
	// Zero would disarm the timer. A time in the past fires immediately.
	spec := unix.ItimerSpec{Value: unix.NsecToTimespec(max(int64(at), 1))}
	if err := unix.TimerfdSettime(a.fd, unix.TFD_TIMER_ABSTIME, &spec, nil); err != nil {
		panic(fmt.Sprintf("supervisor: set timer to %d: %v", at, err)) // the wrapper kills the tree
	}
}
