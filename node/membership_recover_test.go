package node_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// The recovered member issues higher tokens. A former member with its old log learns that it was
// removed, and one with an empty directory joins.
func TestRecoverFromOneLog(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	nodes := make([]*node.Node, 3)
	for i, c := range configs {
		nodes[i] = start(t, c)
	}
	cluster := oneCluster(t, nodes...)
	c := dial(t, addressesOf(nodes)...)
	before := acquire(t, c, "job")
	eventually(t, "n1 has applied all", func() bool { return nodes[0].Status().Revision >= 3 })
	if _, err := node.OpenRecovery(configs[0].DataDir, nil); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Errorf("directory of a running node: got %v, want an in-use error", err)
	}
	for _, n := range nodes {
		stop(t, n)
	}

	r, err := node.OpenRecovery(configs[0].DataDir, testLog(t))
	if err != nil {
		t.Fatal(err)
	}
	slices.Sort(r.Members)
	if r.Name != "n1" || r.Cluster != cluster || r.Leases != 0 || r.NewEpoch != r.Epoch+1024 ||
		!slices.Equal(r.Members, []string{"n1", "n2", "n3"}) || r.LastIndex == 0 || r.LastTerm == 0 {
		t.Errorf("got %+v", r)
	}
	if err := r.Apply(true); err != nil {
		t.Fatal(err)
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(configs[2].DataDir); err != nil { // n2 keeps its old log
		t.Fatal(err)
	}

	nodes[0] = start(t, configs[0])
	serving(t, nodes[:1])
	if s := nodes[0].Status(); s.Cluster != cluster || s.Epoch != r.NewEpoch {
		t.Errorf("recovered: got cluster %v and epoch %d, want %v and %d", s.Cluster, s.Epoch, cluster, r.NewEpoch)
	}
	if after := acquire(t, dial(t, configs[0].Listen), "job"); after <= before {
		t.Errorf("the next token is %v, after %v", after, before)
	}
	nodes[2] = start(t, configs[2])
	eventually(t, "n3 votes", func() bool {
		members := nodes[0].Status().Members
		return len(members) == 2 && members[0].Voter && members[1].Voter
	})
	kept, _, _ := identity.Peek(configs[1].DataDir)
	for _, i := range []int{0, 2} {
		if self, _, err := identity.Peek(configs[i].DataDir); err != nil || self.ProofKey != kept.ProofKey {
			t.Errorf("%s does not have the original proof key (%v)", configs[i].Name, err)
		}
	}
	old, err := node.New(configs[1])
	if err != nil {
		t.Fatal(err)
	}
	if err := old.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { stop(t, old) })
	eventually(t, "a former member ends", func() bool { return errors.Is(old.Err(), node.ErrRemoved) })
}

// A recovered node neither serves nor adds members until unknown leases must have expired.
func TestRecoveredNodeWaits(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	configs := threeConfigs(t)
	configs[0].Join = nil
	n := start(t, configs[0])
	serving(t, []*node.Node{n})
	stop(t, n)
	for range 2 { // Apply is idempotent
		r, err := node.OpenRecovery(configs[0].DataDir, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := r.Apply(false); err != nil {
			t.Fatal(err)
		}
		if err := r.Close(); err != nil {
			t.Fatal(err)
		}
	}
	n = start(t, configs[0])
	eventually(t, "the node reports that it is waiting", func() bool {
		return strings.Contains(n.Status().State, "recovered")
	})
	ctx, cancel := context.WithTimeout(t.Context(), 10*configs[0].ElectionTimeout)
	defer cancel()
	if _, err := dial(t, configs[0].Listen).Acquire(ctx, "job"); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("acquire: got %v, want unavailable", err)
	}
	configs[1].Bootstrap = false
	other := start(t, configs[1])
	never(t, 10*configs[0].ElectionTimeout, "a member joined", func() bool {
		return len(n.Status().Members) > 1 || other.Status().Serving
	})
}

// A cluster can be recovered before its first grant, and to an explicit epoch.
func TestRecoverUnusedCluster(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)
	nodes := make([]*node.Node, 3)
	for i, c := range configs {
		nodes[i] = start(t, c)
	}
	oneCluster(t, nodes...)
	for _, n := range nodes {
		stop(t, n)
	}
	r, err := node.OpenRecovery(configs[0].DataDir, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := r.SetEpoch(r.NewEpoch - 1); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("an epoch that may have been used: got %v, want ErrInvalid", err)
	}
	if err := r.SetEpoch(5000); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(r.Apply(true), r.Close()); err != nil {
		t.Fatal(err)
	}
	n := start(t, configs[0])
	serving(t, []*node.Node{n})
	if got := acquire(t, dial(t, configs[0].Listen), "job").Epoch(); got != 5000 {
		t.Errorf("the first token is of epoch %d, want 5000", got)
	}
}

// The recovery epoch starts before the node serves, and the root register follows it.
func TestRecoverWithAnArbiter(t *testing.T) {
	t.Parallel()
	configs := threeConfigs(t)[:2]
	store := setup.Memory(setup.Settings{Lease: time.Second, MinGracePeriod: leases.MinTTL})
	for i := range configs {
		configs[i].Bootstrap, configs[i].Join = false, nil
		configs[i].ElectionTimeout = 300 * time.Millisecond // well below the authority lease
		configs[i].Arbiter = store
	}
	n := start(t, configs[0])
	eventually(t, "the node serves from its log", func() bool { s := n.Status(); return s.Serving && s.Revision > 0 })
	before := acquire(t, dial(t, configs[0].Listen), "job")
	stop(t, n)
	r, err := node.OpenRecovery(configs[0].DataDir, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(r.Apply(true), r.Close()); err != nil {
		t.Fatal(err)
	}
	if self, _, err := identity.Peek(configs[0].DataDir); err != nil || !self.HasArbiter {
		t.Errorf("recovered identity: got %+v, %v, want it to keep the arbiter", self, err)
	}
	n = start(t, configs[0])
	eventually(t, "the node serves in the recovery epoch", func() bool {
		s := n.Status()
		return s.Serving && s.Epoch >= r.NewEpoch && s.Authority.Epoch == s.Epoch
	})
	if after := acquire(t, dial(t, configs[0].Listen), "job"); after <= before {
		t.Errorf("the next token is %v, after %v", after, before)
	}
	start(t, configs[1])
	eventually(t, "a second node joins", func() bool { return len(n.Status().Members) == 2 })
}

// A log marked for discarding belongs to another group.
func TestRecoverRejectsDiscardedLog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	self := identity.New("n1")
	self.Cluster, self.Group, self.Discard = leases.NewID(), leases.NewID(), true
	writePartialBootstrap(t, dir, self, "log bootstrapped")
	if _, err := node.OpenRecovery(dir, nil); !errors.Is(err, leases.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestRecoverNeedsALog(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	_, err := node.OpenRecovery(dir, nil)
	if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), dir) {
		t.Errorf("got %v, want ErrInvalid with the path", err)
	}
	if files, err := os.ReadDir(dir); err != nil || len(files) > 0 {
		t.Errorf("the directory has %v, %v, want nothing", files, err)
	}
}
