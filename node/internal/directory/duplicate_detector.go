package directory

import (
	"maps"
	"sync"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

// maxProcesses limits memory use. Further processes are ignored.
const maxProcesses = 256

// process is one run of a member.
type process struct {
	Name, Address string
	ID            uint64 // random; generated at startup and never stored
}

// duplicateDetector tracks when each process was in contact. It is safe for concurrent use.
type duplicateDetector struct {
	interval time.Duration

	mu   sync.Mutex // guards seen
	seen map[process]span
}

// span is a period of uninterrupted contact.
type span struct{ first, last clock.Instant }

// newDuplicateDetector returns a duplicateDetector for processes that make contact about once per
// interval. It forgets a process after three intervals without contact.
func newDuplicateDetector(interval time.Duration) *duplicateDetector {
	return &duplicateDetector{interval: interval, seen: map[process]span{}}
}

// Observe records that the processes are running.
func (d *duplicateDetector) Observe(now clock.Instant, processes ...process) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.expire(now)
	for _, p := range processes {
		if s, known := d.seen[p]; known {
			d.seen[p] = span{s.first, now}
		} else if len(d.seen) < maxProcesses {
			d.seen[p] = span{now, now}
		}
	}
}

// Duplicates returns the processes that share a name with another one, in no particular order.
// Their contacts must overlap by three intervals, so that a late message from before a restart
// does not count.
func (d *duplicateDetector) Duplicates(now clock.Instant) (found []process) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.expire(now)
	for p, a := range d.seen {
		for q, b := range d.seen {
			if p.Name == q.Name && p.ID != q.ID && min(a.last, b.last).Sub(max(a.first, b.first)) >= 3*d.interval {
				found = append(found, p)
				break
			}
		}
	}
	return found
}

func (d *duplicateDetector) expire(now clock.Instant) {
	maps.DeleteFunc(d.seen, func(_ process, s span) bool { return now.Sub(s.last) >= 3*d.interval })
}
