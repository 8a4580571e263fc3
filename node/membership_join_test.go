package node_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/nodehook"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
)

// threeConfigs returns the configurations of a three-node cluster with data directories.
func threeConfigs(t *testing.T) []node.Config {
	t.Helper()
	var configs []node.Config
	var addresses []string
	for i := range 3 {
		addresses = append(addresses, ports.Address(t))
		configs = append(configs, node.Config{
			Name: fmt.Sprintf("n%d", i+1), DataDir: filepath.Join(t.TempDir(), "data"), Bootstrap: true,
			ElectionTimeout: node.DefaultElectionTimeout,
		})
	}
	for i := range configs {
		configs[i].Listen, configs[i].Join = addresses[i], addresses
	}
	return configs
}

// waitAllVoters waits until every node sees three voters, and returns the serving node.
func waitAllVoters(t *testing.T, nodes ...*node.Node) (leader *node.Node) {
	t.Helper()
	eventually(t, "one node serves and all three vote", func() bool {
		leader = nil
		for _, n := range nodes {
			s := n.Status()
			voters := 0
			for _, m := range s.Members {
				if m.Voter {
					voters++
				}
			}
			if voters != 3 || len(s.Members) != 3 {
				return false
			}
			if s.Serving {
				leader = n
			}
		}
		return leader != nil
	})
	return leader
}

func oneCluster(t *testing.T, nodes ...*node.Node) leases.ID {
	t.Helper()
	waitAllVoters(t, nodes...)
	id := nodes[0].Status().Cluster
	for _, n := range nodes {
		if got := n.Status().Cluster; got != id || id.IsZero() {
			t.Fatalf("%s belongs to cluster %v, %s to %v", nodes[0].Status().Node, id, n.Status().Node, got)
		}
	}
	return id
}

// Nodes with identical flags form exactly one cluster (N1).
func TestBootstrapInAnyStartOrder(t *testing.T) {
	t.Parallel()
	for _, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
		t.Run(fmt.Sprint(order), func(t *testing.T) {
			t.Parallel()
			configs := threeConfigs(t)
			var nodes []*node.Node
			for _, i := range order {
				nodes = append(nodes, start(t, configs[i]))
			}
			oneCluster(t, nodes...)
		})
	}
}

func TestBootstrapResumesAfterCrash(t *testing.T) {
	t.Parallel()
	for _, step := range []string{"identity saved", "log created", "log bootstrapped"} {
		t.Run(step, func(t *testing.T) {
			t.Parallel()
			configs := threeConfigs(t)
			self := identity.New("n1")
			self.Cluster, self.ProofKey = leases.NewID(), [32]byte{1}
			self.Group, self.Bootstrapping, self.InitialVoters, self.FirstEpoch = self.Cluster, true, 3, 5
			writePartialBootstrap(t, configs[0].DataDir, self, step)
			var nodes []*node.Node
			for _, c := range configs {
				nodes = append(nodes, start(t, c))
			}
			if id := oneCluster(t, nodes...); id != self.Cluster {
				t.Errorf("bootstrap did not resume: got cluster %v, want %v", id, self.Cluster)
			}
			if epoch := waitAllVoters(t, nodes...).Status().Epoch; epoch != 5 {
				t.Errorf("epoch: got %d, want 5", epoch)
			}
		})
	}
}

// writePartialBootstrap creates the data directory that a crash after the given step would leave.
func writePartialBootstrap(t *testing.T, dir string, self identity.Identity, step string) {
	t.Helper()
	dataDir, err := identity.Open(dir, self.Name)
	if err != nil {
		t.Fatal(err)
	}
	if err := dataDir.Save(self); err != nil {
		t.Fatal(err)
	}
	if step != "identity saved" {
		s, err := boltstore.Open(dir)
		if err != nil {
			t.Fatal(err)
		}
		if step == "log created" { // Raft's bootstrap writes the term first
			err = s.Stable.SetUint64([]byte("CurrentTerm"), 1)
		} else {
			err = bootstrap(s, self.ServerID())
		}
		if err := errors.Join(err, s.Close()); err != nil {
			t.Fatal(err)
		}
	}
	if err := dataDir.Close(); err != nil {
		t.Fatal(err)
	}
}

func bootstrap(s boltstore.Storage, id string) error {
	conf := raft.DefaultConfig()
	conf.LocalID = raft.ServerID(id)
	_, transport := raft.NewInmemTransport(raft.ServerAddress(id))
	alone := raft.Configuration{Servers: []raft.Server{{ID: raft.ServerID(id), Address: raft.ServerAddress(id)}}}
	return raft.BootstrapCluster(conf, s.Logs, s.Stable, s.Snapshots, transport, alone)
}

// The node that bootstrapped a cluster rejoins it after losing its disk (S42). With the rule
// disabled it creates a second cluster, whose tokens start over.
func TestBootstrapNodeRejoinsAfterDiskLoss(t *testing.T) {
	t.Parallel()
	for _, off := range []bool{false, true} {
		t.Run(fmt.Sprintf("rule off %v", off), func(t *testing.T) {
			t.Parallel()
			configs := threeConfigs(t)
			var nodes []*node.Node
			for _, c := range configs {
				nodes = append(nodes, start(t, c))
			}
			first := oneCluster(t, nodes...)
			stop(t, nodes[0])
			if err := os.RemoveAll(configs[0].DataDir); err != nil {
				t.Fatal(err)
			}
			if !off {
				nodes[0] = start(t, configs[0])
				if again := oneCluster(t, nodes...); again != first {
					t.Errorf("bootstrapped a second cluster: %v after %v", again, first)
				}
				return
			}
			nodehook.Set(&configs[0], nodehook.Hooks{Rules: rules.Without(rules.Bootstrap)})
			configs[0].Join = nil
			n := start(t, configs[0])
			eventually(t, "a second cluster serves", func() bool { return n.Status().Serving })
			if again := n.Status().Cluster; again == first {
				t.Errorf("with the rule disabled, the node still belongs to cluster %v", again)
			}
		})
	}
}

// A client pins the cluster ID from its first response.
func TestClientRejectsAnotherCluster(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	one := start(t, node.Config{Name: "one", InMemory: true, Listen: ports.Address(t), Bootstrap: true})
	serving(t, []*node.Node{one})
	address := one.Address()
	c := dial(t, address)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	lease, err := c.Acquire(ctx, "job")
	if err != nil {
		t.Fatal(err)
	}
	if err := lease.Release(ctx); err != nil {
		t.Fatal(err)
	}
	stop(t, one)
	other := start(t, node.Config{Name: "other", InMemory: true, Listen: address, Bootstrap: true})
	serving(t, []*node.Node{other})
	brief, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	if _, err := c.Acquire(brief, "job"); !errors.Is(err, leases.ErrWrongCluster) {
		t.Errorf("got %v, want %v", err, leases.ErrWrongCluster)
	}
	off, err := client.Dial([]string{address})
	if err != nil {
		t.Fatal(err)
	}
	defer off.Close(ctx)
	if l, err := off.TryAcquire(ctx, "job"); err != nil {
		t.Errorf("a client without a pin: got %v, want the lease", err)
	} else if err := l.Release(ctx); err != nil {
		t.Error(err)
	}
}
