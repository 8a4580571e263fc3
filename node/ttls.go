package node

import "time"

// ttlCounts counts pending acquires by TTL.
type ttls map[time.Duration]int

func (t ttls) add(ttl time.Duration) { t[ttl]++ }

func (t ttls) remove(ttl time.Duration) {
	if t[ttl]--; t[ttl] == 0 {
		delete(t, ttl)
	}
}

func (t ttls) longest() (ttl time.Duration) {
	for d := range t { //arch:any-order it looks for the greatest
		ttl = max(ttl, d)
	}
	return ttl
}

// LongestTTL returns the longest TTL that is held, in flight or queued. Once Authority.TTLAllowed
// rejects longer TTLs, the result cannot grow.
func (t *tenure) longestTTL() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(t.ttls.longest(), t.replicator.longest())
}
