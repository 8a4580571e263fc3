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

// This file keeps the records of a frequent job small. A job's records are spread over registers
// called buckets, and each start rewrites a whole bucket. If a job ran every second and kept every
// record until its retention ended, its buckets would fill up.
//
// Keys that are scheduled times have an order, so a bucket can evict the earliest ones and remember
// only the latest time that it has evicted. An earlier time without a record may then have run, and
// does not start unless an operator clears it (O10 in docs/design/protocol.md).

// keptTimes is the number of scheduled times in each bucket of a frequent job. With typical owners,
// they fit in three DynamoDB write units.
const keptTimes = 10

// eviction stands for the records that a bucket has evicted. It is zero if there are none, and
// neither field ever decreases.
type eviction struct {
	// Latest is their latest scheduled time, in Unix milliseconds.
	Latest int64 `json:"latest"`
	// Token is higher than their tokens. When an operator clears an evicted time, the new record
	// gets this token in place of the lost one, and so still rejects the delayed requests of the
	// evicted attempt.
	Token uint64 `json:"t,string"`
}

// isFrequent reports whether a start of the time at evicts earlier ones. It does if the job's
// current schedule, the latest in the history h, is due again within an hour. An hourly or daily
// job therefore evicts nothing, and any job skips eviction for at most one scheduled time per hour.
func (h schedules) isFrequent(at time.Time) bool {
	schedule := parse(h.expr())
	if schedule == nil { // only the key can show how often the job runs
		onTheHour := at.Equal(at.Truncate(time.Hour))
		return !onTheHour
	}

	return schedule.Next(at).Sub(at) < time.Hour
}

// evictTimes removes the earliest scheduled times, to make room for a start of the time at with the
// given token.
func (b *bucket) evictTimes(at time.Time, token tokens.Token, enabled rules.Set) {
	// Only earlier times are evicted, so that a late run of an old time does not evict those that
	// follow it. A cleared record stays, because evicting it would undo the clear.
	var candidates []string
	for _, r := range b.Records {
		due := scheduledMillis(r.Key) // 0 if the key is not a time
		earlier := due != 0 && due < toMillis(at)
		leaseEnded := r.Token < uint64(token) // the lease has been granted again since
		if earlier && leaseEnded && r.Outcome != runs.Cleared {
			candidates = append(candidates, r.Key)
		}
	}

	// The time that is starting counts as one of those that are kept.
	excess := len(candidates) + 1 - keptTimes
	if excess <= 0 {
		return
	}

	slices.Sort(candidates) // keys sort as their times do
	evicted := candidates[:excess]
	b.Records = slices.DeleteFunc(b.Records, func(r record) bool {
		_, found := slices.BinarySearch(evicted, r.Key)
		return found
	})

	// On is always true outside tests, which turn a rule off to show that it is needed.
	if enabled.On(rules.EvictionBlocks) {
		b.Evicted.Latest = max(b.Evicted.Latest, scheduledMillis(evicted[excess-1]))
	}
	if enabled.On(rules.EvictionFence) {
		b.Evicted.Token = max(b.Evicted.Token, uint64(token))
	}
}

// evictedRun returns the run for a key without a record. It is zero unless the key may have been
// evicted.
func (b *bucket) evictedRun(key string) runs.Run {
	at := runs.ScheduledTime(key)
	isTime := toMillis(at) != 0
	if !isTime || toMillis(at) > b.Evicted.Latest {
		return runs.Run{}
	}

	return runs.Run{Key: key, Outcome: runs.Evicted, StartedAt: at}
}

func errEvicted(lease, key string) error {
	return errs.Errorf(leases.ErrInvalid, "the job keeps records of only its latest times, so the time %s may "+
		"already be completed; if it is not, run coordd job clear %q %[1]s", key, lease)
}
