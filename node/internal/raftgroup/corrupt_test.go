package raftgroup

import (
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/node/internal/disk/boltfile"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
)

type damagedLog struct {
	raft.LogStore
	damaged atomic.Bool
}

func (l *damagedLog) GetLog(index uint64, entry *raft.Log) error {
	if l.damaged.Load() {
		return boltfile.ErrCorrupt
	}
	return l.LogStore.GetLog(index, entry)
}

func TestDamageAfterStartIsFatalWithoutPanic(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		storage, fatal := boltstore.Memory(), make(chan error, 1)
		log := &damagedLog{LogStore: storage.Logs}
		storage.Logs = log
		for _, restart := range []bool{false, true} { // a restart empties the cache
			g, err := Start(t.Context(), Config{
				ServerID: "a.01", Bootstrap: true, ElectionTimeout: time.Second, FSM: &raft.MockFSM{}, Storage: storage,
				Log: slog.New(slog.DiscardHandler), Fail: func(err error) { fatal <- err },
				Configure: func(c *raft.Config) *raft.Config { return c },
			})
			if err != nil {
				t.Fatal(err)
			}
			if log.damaged.Store(restart); restart {
				select {
				case <-fatal:
				case <-time.After(time.Minute):
					t.Error("the damage was not reported")
				}
			}
			if err := errors.Join(g.Close(t.Context()), g.CloseConns(t.Context())); err != nil {
				t.Fatal(err)
			}
		}
	})
}
