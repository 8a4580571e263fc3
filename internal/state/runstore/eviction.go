package runstore

import (
	"slices"
	"time"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens"
)

// keptTimes is the number of scheduled times in each bucket of a frequent job. With typical owners, they fit in
// three DynamoDB write units.
const keptTimes = 10

// eviction stands for the records that a bucket has removed before their retention ended (O10). Neither field falls.
type eviction struct {
	Latest int64  `json:"latest"`   // their latest scheduled time, in Unix milliseconds
	Token  uint64 `json:"t,string"` // higher than their tokens
}

// isFrequent reports whether a start of the time at evicts earlier ones. It is false for at most one time in an hour,
// and for all times of an hourly or daily job.
func (h schedules) isFrequent(at time.Time) bool {
	s := parse(h.expr())
	if s == nil {
		return !at.Equal(at.Truncate(time.Hour))
	}

	return s.Next(at).Sub(at) < time.Hour
}

// evictTimes removes the earliest scheduled times to make room for a start of the time at with the given token.
func (b *bucket) evictTimes(at time.Time, token tokens.Token, enabled rules.Set) {
	var candidates []string
	for _, r := range b.Records {
		due := toMillis(runs.ScheduledTime(r.Key))
		earlier := due != 0 && due < toMillis(at) // so a backfill does not evict the times that follow it
		leaseEnded := r.Token < uint64(token)
		if earlier && leaseEnded && r.Outcome != runs.Cleared {
			candidates = append(candidates, r.Key)
		}
	}

	if len(candidates) < keptTimes {
		return
	}

	slices.Sort(candidates) // keys sort as their times do
	last := len(candidates) - keptTimes
	b.Records = slices.DeleteFunc(b.Records, func(r record) bool {
		_, found := slices.BinarySearch(candidates[:last+1], r.Key)
		return found
	})

	if enabled.On(rules.EvictionBlocks) {
		b.Evicted.Latest = max(b.Evicted.Latest, toMillis(runs.ScheduledTime(candidates[last])))
	}
	if enabled.On(rules.EvictionFence) {
		b.Evicted.Token = max(b.Evicted.Token, uint64(token))
	}
}

// evictedRun returns the run for a key without a record if that may have been evicted, and otherwise zero.
func (b *bucket) evictedRun(key string) runs.Run {
	at := runs.ScheduledTime(key)
	if ms := toMillis(at); ms == 0 || ms > b.Evicted.Latest {
		return runs.Run{}
	}

	return runs.Run{Key: key, Outcome: runs.Evicted, StartedAt: at}
}

func errEvicted(lease, key string) error {
	return errs.Errorf(leases.ErrInvalid, "the job keeps records of only its latest times, so the time %s may "+
		"already be completed; if it is not, run coordd job clear %q %[1]s", key, lease)
}
