package leases

// Shards configures how leases are partitioned across the arbiter's registers. It cannot change
// once set. The zero value means that the cluster has no arbiter.
type Shards struct {
	Count uint32 `json:"count"` // 1 to MaxShards
	Bytes uint32 `json:"bytes"` // maximum encoded size of one shard's leases
}

// Limits and defaults for Shards.
const (
	DefaultShards     = 64
	MaxShards         = 4096
	DefaultShardBytes = 256 << 10
	MinShardBytes     = 1 << 10
	MaxShardBytes     = 256 << 10
)

// Of returns the shard index for a lease name: its 64-bit FNV-1a hash modulo Count.
func (s Shards) Of(name string) uint32 {
	const offset, prime = 14695981039346656037, 1099511628211
	h := uint64(offset)
	for i := range len(name) {
		h = (h ^ uint64(name[i])) * prime
	}
	return uint32(h % uint64(s.Count))
}
