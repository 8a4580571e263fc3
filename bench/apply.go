package main

import (
	"context"
	"io"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/bench/internal/harness"
)

// Applier is a member of a plain hashicorp/raft group with default settings: in-memory log, TCP
// transport and one op per entry. Its state machine does nothing.
type Applier struct {
	Base
	raft      *raft.Raft
	transport *raft.NetworkTransport
}

// Start starts the member and returns its address, which is also its server ID.
func (a *Applier) Start(_ None, addr *string) error {
	transport, err := raft.NewTCPTransport("127.0.0.1:0", nil, 3, 10*time.Second, io.Discard)
	if err != nil {
		return err
	}
	a.transport = transport
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(transport.LocalAddr())
	c.Logger = hclog.NewNullLogger()
	c.SnapshotInterval = 2 * time.Second // keeps the in-memory log small
	a.raft, err = raft.NewRaft(c, noopFSM{}, raft.NewInmemStore(), raft.NewInmemStore(), raft.NewInmemSnapshotStore(), transport)
	*addr = string(transport.LocalAddr())
	return err
}

// Bootstrap forms a group from the servers at addrs.
func (a *Applier) Bootstrap(addrs []string, _ *None) error {
	var c raft.Configuration
	for _, addr := range addrs {
		c.Servers = append(c.Servers, raft.Server{ID: raft.ServerID(addr), Address: raft.ServerAddress(addr)})
	}
	return a.raft.BootstrapCluster(c).Error()
}

// IsLeader reports whether this member is the leader.
func (a *Applier) IsLeader(_ int, yes *bool) error {
	*yes = a.raft.State() == raft.Leader
	return nil
}

// Load starts workers that call raft.Apply.
func (a *Applier) Load(l Load, _ *None) error { return a.begin(l.Workers, applyTarget{a.raft}, nil) }

func (a *Applier) close() {
	a.Base.close()
	if a.raft != nil {
		_ = a.raft.Shutdown().Error() // always nil
		a.transport.Close()
	}
}

type applyTarget struct{ raft *raft.Raft }

func (a applyTarget) Worker(context.Context, int) (harness.Worker, error) {
	op := make([]byte, harness.PacketSize)
	apply := func() error { return a.raft.Apply(op, harness.StopTimeout).Error() }
	return func(context.Context) (time.Duration, error) {
		began := time.Now()
		if err := apply(); err != nil {
			return 0, err
		}
		took := time.Since(began)
		return took, apply()
	}, nil
}

func (applyTarget) Close() error { return nil }

type noopFSM struct{}

func (noopFSM) Apply(*raft.Log) any                  { return nil }
func (noopFSM) Snapshot() (raft.FSMSnapshot, error)  { return noopFSM{}, nil }
func (noopFSM) Restore(r io.ReadCloser) error        { return r.Close() }
func (noopFSM) Persist(sink raft.SnapshotSink) error { return sink.Close() }
func (noopFSM) Release()                             {}
