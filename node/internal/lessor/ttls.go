package lessor

import "time"

// ttlCounts counts pending acquires by TTL.
type ttlCounts map[time.Duration]int

func (t ttlCounts) add(ttl time.Duration) { t[ttl]++ }

func (t ttlCounts) remove(ttl time.Duration) {
	t[ttl]--
	if t[ttl] == 0 {
		delete(t, ttl)
	}
}

func (t ttlCounts) longest() (ttl time.Duration) {
	for d := range t { //arch:any-order it looks for the greatest
		ttl = max(ttl, d)
	}
	return ttl
}

// LongestTTL returns the longest TTL that is held, in flight or queued. Once Authority.TTLAllowed
// rejects longer TTLs, the result cannot grow.
func (le *Lessor) LongestTTL() time.Duration {
	le.mu.Lock()
	defer le.mu.Unlock()
	return max(le.ttls.longest(), le.replicator.longestTTL())
}
