package main

import (
	"context"
	"fmt"
	"os"

	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/node"
)

// MemberConfig configures a Member.
type MemberConfig struct {
	Name string
	Data string // data directory; empty for an in-memory node
	Join string // address of another member; empty to bootstrap
}

// Member is a member of a coordd cluster.
type Member struct {
	Base
	node *node.Node
}

// Start starts the node on a free port.
func (m *Member) Start(c MemberConfig, addr *string) error {
	config := node.Config{Name: c.Name, DataDir: c.Data, InMemory: c.Data == "", Listen: "127.0.0.1:0", Bootstrap: c.Join == ""}
	if c.Join != "" {
		config.Join = []string{c.Join}
	}
	n, err := node.New(config)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), harness.StartTimeout)
	defer cancel()
	if err := n.Start(ctx); err != nil {
		return err
	}
	m.node, *addr = n, n.Address()
	return nil
}

// IsLeader reports whether this member is serving and has the given number of reachable voters.
func (m *Member) IsLeader(members int, yes *bool) error {
	status := m.node.Status()
	voters := 0
	for _, other := range status.Members {
		if other.Voter && other.Reachable {
			voters++
		}
	}
	*yes = status.Serving && voters == members
	return m.node.Err()
}

// Load starts a load on the embedded node.
func (m *Member) Load(l Load, _ *None) error {
	t, err := openLeases(l, m.node)
	return m.begin(l.Workers, t, err)
}

func (m *Member) close() {
	m.Base.close()
	if m.node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout/2)
	defer cancel()
	if err := m.node.Close(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "cannot close member:", err)
	}
}
