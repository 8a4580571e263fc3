package directory

import (
	"testing"
	"time"

	"github.com/coordd/coordd/leases/clock"
)

func TestOnlyConcurrentProcessesAreDuplicates(t *testing.T) {
	// Each character is one interval, and x is a contact.
	for _, c := range []struct {
		name, first, second string
		want                int
	}{
		{"concurrent", "xxxxxxxx", "....xxxx", 2},
		{"lossy network", "x.x.x.x.", ".x.x.x.x", 2},
		{"restart", "xxxxxx..", "......xx", 0},
		{"late message", "xxxxxx.x", ".....xxx", 0},
		{"very late message", "xx.....x", "..xxxxxx", 0},
		{"one was stopped", "xxxxx...", "xxxxxxxx", 0},
	} {
		d := newDuplicateDetector(time.Second)
		var now clock.Instant
		for i := range c.first {
			now = now.Add(time.Second)
			d.Observe(now, process{Name: "other", ID: 9})
			for id, contacts := range []string{c.first, c.second} {
				if contacts[i] == 'x' {
					d.Observe(now, process{Name: "n1", ID: uint64(id)})
				}
			}
		}
		if got := d.Duplicates(now); len(got) != c.want {
			t.Errorf("%s: got %v, want %d processes", c.name, got, c.want)
		}
	}
}
