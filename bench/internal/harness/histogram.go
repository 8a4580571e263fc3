package harness

import (
	"math"
	"math/bits"
	"slices"
	"sync/atomic"
	"time"
)

// Each power of two has 1<<subBits buckets, which gives a precision of 0.4%. Durations are clamped
// to maxDuration.
const (
	subBits     = 7
	maxDuration = time.Hour
)

// histogram counts durations. The zero value is ready to use. It is safe for concurrent use.
type histogram struct {
	buckets [(42 - subBits + 1) << subBits]atomic.Uint64
}

func (h *histogram) add(d time.Duration) { h.buckets[bucket(d)].Add(1) }

func (h *histogram) merge(other *histogram) {
	for i := range h.buckets {
		h.buckets[i].Add(other.buckets[i].Load())
	}
}

// bucket returns the index for d. Values below 1<<subBits nanoseconds are exact. Larger ones are
// indexed by their exponent and the subBits bits after the leading one.
func bucket(d time.Duration) int {
	v := uint64(min(max(d, 0), maxDuration))
	if v < 1<<subBits {
		return int(v)
	}
	shift := bits.Len64(v) - 1 - subBits
	return shift<<subBits + int(v>>shift)
}

// middle returns the midpoint of bucket i.
func middle(i int) time.Duration {
	if i < 1<<subBits {
		return time.Duration(i)
	}
	shift := i>>subBits - 1
	low := uint64(i&(1<<subBits-1)|1<<subBits) << shift
	return time.Duration(low + 1<<shift/2)
}

func (h *histogram) count() (n uint64) {
	for i := range h.buckets {
		n += h.buckets[i].Load()
	}
	return n
}

// quantile returns the q-quantile for q in (0, 1], or 0 if the histogram is empty.
func (h *histogram) quantile(q float64) time.Duration {
	rank := uint64(math.Ceil(q * float64(h.count())))
	var seen uint64
	for i := range h.buckets {
		seen += h.buckets[i].Load()
		if seen >= rank && seen > 0 {
			return middle(i)
		}
	}
	return 0
}

// Median returns 0 for an empty slice.
func Median(values []float64) float64 {
	n := len(values)
	if n == 0 {
		return 0
	}
	values = slices.Sorted(slices.Values(values))
	return (values[(n-1)/2] + values[n/2]) / 2
}
