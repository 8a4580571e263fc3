package leases

import (
	"hash/fnv"
	"strings"
	"testing"
)

func TestShardOfMatchesFNV1a(t *testing.T) {
	for _, name := range []string{"", "a", "job/1", "später", "\xff\x00", strings.Repeat("n", MaxName)} {
		h := fnv.New64a()
		h.Write([]byte(name))
		for _, count := range []uint32{1, 2, 3, 256, MaxShards} {
			if got, want := (Shards{Count: count}).Of(name), uint32(h.Sum64()%uint64(count)); got != want {
				t.Errorf("%q of %d: got %d, want %d", name, count, got, want)
			}
		}
	}
}
