package raftgroup

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
)

type emptyFSM struct{}

func (emptyFSM) Apply(*raft.Log) any                 { return nil }
func (emptyFSM) Snapshot() (raft.FSMSnapshot, error) { return emptyFSM{}, nil }
func (emptyFSM) Restore(io.ReadCloser) error         { return nil }
func (emptyFSM) Persist(s raft.SnapshotSink) error   { return s.Close() }
func (emptyFSM) Release()                            {}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startServer starts a server that can reach only peer, which may be nil. Server "a" bootstraps.
func startServer(
	t *testing.T, id string, storage boltstore.Storage, peer *Group, configure ...func(*Config),
) (g *Group, stop func()) {
	cfg := Config{
		ServerID: id, Bootstrap: id == "a", ElectionTimeout: time.Second, FSM: emptyFSM{}, Storage: storage,
		Log: slog.New(slog.DiscardHandler), Fail: func(err error) { t.Error(err) },
		Configure: func(c *raft.Config) *raft.Config { c.TrailingLogs = 0; return c },
		Dial: func(to string, _ time.Duration) (net.Conn, error) {
			if local, remote := net.Pipe(); peer != nil && to == peer.cfg.ServerID && peer.Offer(remote) {
				return local, nil
			}
			return nil, errors.New("unreachable")
		},
	}
	for _, f := range configure {
		f(&cfg)
	}
	g, err := Start(context.Background(), cfg)
	must(t, err)
	stop = func() { must(t, errors.Join(g.Close(context.Background()), g.CloseConns(context.Background()))) }
	t.Cleanup(stop)
	return g, stop
}

func TestUncommittedRemovalDoesNotExclude(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		storage := boltstore.Memory()
		b, stopB := startServer(t, "b", boltstore.Memory(), nil)
		a, stopA := startServer(t, "a", storage, b)
		time.Sleep(3 * time.Second)
		must(t, a.Raft.AddVoter("b", "b", 0, 0).Error())
		must(t, a.Raft.AddNonvoter("c", "c", 0, 0).Error())
		stopB()
		a.Raft.RemoveServer("c", 0, 0) // returns to an earlier configuration, but cannot commit
		synctest.Wait()
		if a.Raft.State() != raft.Leader || a.Excludes("c") {
			t.Errorf("state %v, Excludes(c) = %v, want a leader that does not exclude c",
				a.Raft.State(), a.Excludes("c"))
		}
		check := func(when string) {
			if len(a.Servers()) != 2 || len(a.Committed()) != 3 {
				t.Errorf("%s: latest %v, committed %v, want c only in the latter", when, a.Servers(), a.Committed())
			}
		}
		check("before the restart")
		stopA()
		a, _ = startServer(t, "a", storage, nil)
		check("after the restart")
	})
}

func TestVoterWithoutTheLogIsNotStable(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		a, _ := startServer(t, "a", boltstore.Memory(), nil)
		time.Sleep(3 * time.Second)
		if c := a.Configuration(); !c.Stable {
			t.Errorf("sole voter: got %+v, want it stable", c)
		}
		must(t, a.Raft.AddVoter("unreachable", "unreachable", 0, 0).Error())
		if c := a.Configuration(); !c.Committed || c.Stable {
			t.Errorf("got %+v, want it committed but not stable", c)
		}
	})
}

func TestConfigurationSurvivesCompaction(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		storage := boltstore.Memory()
		a, stop := startServer(t, "a", storage, nil)
		time.Sleep(3 * time.Second)
		added := a.Raft.AddNonvoter("b", "b", 0, 0)
		must(t, added.Error())
		must(t, a.Raft.Apply(nil, 0).Error())
		must(t, a.Raft.Snapshot().Error())
		check := func(when string, g *Group) {
			if c := g.Configuration(); !c.Committed || c.Index != added.Index() || len(c.Servers) != 2 {
				t.Errorf("%s: got %+v, want 2 servers committed at %d", when, c, added.Index())
			}
		}
		check("compacted", a)
		stop()
		b, _ := startServer(t, "b", boltstore.Memory(), nil)
		a, _ = startServer(t, "a", storage, b)
		check("restarted", a)
		time.Sleep(5 * time.Second)
		check("installed", b)
	})
}

func TestTruncationRestoresPreviousConfiguration(t *testing.T) {
	c := &configurations{}
	logs := trackedLog{raft.NewInmemStore(), c, newSegmenter()}
	for i := range uint64(2) {
		must(t, logs.StoreLog(&raft.Log{
			Index: i + 1, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(raft.Configuration{}),
		}))
	}
	must(t, logs.DeleteRange(2, 2))
	if latest, _ := c.get(func() uint64 { return 2 }); latest.Index != 1 {
		t.Errorf("latest = %+v, want index 1", latest)
	}
	if c.deletions != 1 {
		t.Errorf("counted %d deletions, want 1", c.deletions)
	}
}
