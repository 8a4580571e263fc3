package raftgroup

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/node/internal/boltstore"
)

func TestLogIsLimitedByBytes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const perSegment = 16
		keepTrailing := func(c *Config) { c.Configure = func(c *raft.Config) *raft.Config { return c } }
		b, _ := startServer(t, "b", boltstore.Memory(), nil, keepTrailing)
		a, _ := startServer(t, "a", boltstore.Memory(), b, keepTrailing)
		time.Sleep(3 * time.Second)
		must(t, a.Raft.AddVoter("b", "b", 0, 0).Error())
		data := make([]byte, minSegmentBytes/perSegment)
		for i := range 6 * perSegment {
			must(t, a.Raft.Apply(data, 0).Error())
			synctest.Wait()
			for _, g := range []*Group{a, b} {
				first, err := g.cfg.Storage.Logs.FirstIndex()
				must(t, err)
				kept := int(g.Raft.LastIndex() - first + 1)
				if least, most := min(i, retainedSegments*perSegment), (retainedSegments+1)*perSegment+3; kept < least || kept > most {
					t.Fatalf("%s keeps %d of %d entries, want %d to %d", g.cfg.ServerID, kept, i+1, least, most)
				}
			}
		}
	})
}

type resultFSM struct{ emptyFSM }

func (resultFSM) Apply(*raft.Log) any { return new([1024]byte) }

func TestLogDoesNotRetainResults(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, _ := startServer(t, "a", boltstore.Memory(), nil, func(c *Config) { c.FSM = resultFSM{} })
		time.Sleep(3 * time.Second)
		apply := func() weak.Pointer[[1024]byte] {
			f := a.Raft.Apply(nil, 0)
			must(t, f.Error())
			return weak.Make(f.Response().(*[1024]byte))
		}
		first := apply()
		apply() // Raft's goroutines may still refer to the latest entry
		runtime.GC()
		if first.Value() != nil {
			t.Error("the result of an earlier entry is still reachable")
		}
	})
}
