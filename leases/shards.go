package leases

// Shards says how leases are shared out among the registers of an arbiter. It is
// fixed for the life of a cluster; the zero value is a cluster without an arbiter.
type Shards struct {
	Count uint32 `json:"count"` // 1 to MaxShards
	Bytes uint32 `json:"bytes"` // how much the leases of one shard may take up, encoded
}

// Bounds and defaults of Shards.
const (
	DefaultShards     = 256
	MaxShards         = 4096
	DefaultShardBytes = 64 << 10
	MinShardBytes     = 1 << 10
	MaxShardBytes     = 256 << 10
)

// ShardHash names how a name's shard is found, for people and later releases.
const ShardHash = "fnv-1a-64"

// Of returns the shard of a lease name: its FNV-1a hash of 64 bits, modulo Count.
func (s Shards) Of(name string) uint32 {
	const offset, prime = 14695981039346656037, 1099511628211
	h := uint64(offset)
	for i := range len(name) {
		h = (h ^ uint64(name[i])) * prime
	}
	return uint32(h % uint64(s.Count))
}
