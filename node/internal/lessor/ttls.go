package lessor

import "time"

// ttlCounts counts the queued and in-flight acquires by TTL. It has no entries with a count of 0.
// Lessor.mu guards it.
//
// It exists for the TTL ceiling, an upper bound on the TTL of every lease that is recorded in the
// arbiter. After a takeover from the Raft leader, new grants may have to wait that long for old leases
// to end, so the leader lowers the ceiling when it can (W5). The new ceiling must cover not only the
// held leases, but also the acquires that were admitted under the old one and may yet be granted.
type ttlCounts map[time.Duration]int

func (t ttlCounts) add(ttl time.Duration) { t[ttl]++ }

func (t ttlCounts) remove(ttl time.Duration) {
	t[ttl]--
	if t[ttl] == 0 {
		delete(t, ttl)
	}
}

// longest returns the longest TTL that is counted, or 0 if there is none.
func (t ttlCounts) longest() time.Duration {
	var longest time.Duration
	for ttl := range t { //arch:any-order it looks for the greatest
		longest = max(longest, ttl)
	}
	return longest
}

// LongestTTL returns the longest TTL that is held, in flight or queued. Once Authority.TTLAllowed
// rejects longer TTLs, the result cannot grow, and the ceiling can safely be lowered to it.
func (le *Lessor) LongestTTL() time.Duration {
	le.mu.Lock()
	defer le.mu.Unlock()

	return max(le.ttls.longest(), le.replicator.longestTTL())
}
