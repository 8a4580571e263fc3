package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// job is the checkpoint that these scenarios save.
var job = checkpoints.Key{Lease: "job", Name: "checkpoint"}

// twoSites is two nodes at one site and one at another.
func twoSites() Config {
	return Config{Nodes: 3, Sites: []string{"aws", "aws", "azure"}, ElectionTimeout: 300 * time.Millisecond}
}

// twoByTwo is two nodes at each of two sites.
func twoByTwo() Config {
	return Config{Nodes: 4, Sites: []string{"aws", "aws", "azure", "azure"}, ElectionTimeout: 300 * time.Millisecond}
}

// withArbiter adds the arbiter settings of arbiterConfig to c.
func withArbiter(c Config) Config {
	c.Arbiter, c.RebootstrapAfter = arbiterConfig().Arbiter, 3*time.Second
	return c
}

// writer tracks the causal context of its writes, as a client does. It has the cluster's proof key,
// so that it can test made-up tokens.
type writer struct {
	c       *Cluster
	signer  *proof.Signer
	id      checkpoints.Writer
	n       uint64
	context vclock.Context
	read    tokens.Token
}

func (c *Cluster) writer(id byte) *writer {
	return &writer{c: c, signer: c.proofKey().Signer(), id: checkpoints.Writer{15: id}}
}

// put saves data through node at, with a timeout of wait.
func (w *writer) put(at int, token tokens.Token, data string, want peers.Confirmation, wait time.Duration) error {
	w.n++
	return w.save(at, checkpoints.Put{
		Key: job, Token: token, Writer: w.id, N: w.n, Data: []byte(data), Context: w.context, Read: w.read,
	}, want, wait)
}

func (w *writer) delete(at int, token tokens.Token, want peers.Confirmation) error {
	w.n++
	return w.save(at, checkpoints.Put{
		Key: job, Token: token, Writer: w.id, N: w.n, Delete: true, Context: w.context, Read: w.read,
	}, want, 5*time.Second)
}

func (w *writer) save(at int, p checkpoints.Put, want peers.Confirmation, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	p.Proof = w.signer.Sign(leases.Ref{Name: p.Key.Lease, Token: p.Token})
	r, err := w.c.Node(at).Checkpoints().Put(ctx, p, want)
	w.c.Logf("put at %s: %q with token %v, n %d: %v", w.c.Host(at), p.Data, p.Token, p.N, err)
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) {
		r = stored.Receipt
	}
	if !r.Dot.IsZero() {
		w.context, w.read = r.Context, p.Token
	}
	return err
}

func (c *Cluster) get(at int, complete bool, wait time.Duration) (checkpoints.ReadResult, error) {
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	return c.Node(at).Checkpoints().Get(ctx, job, checkpoints.ReadRequest{Complete: complete})
}

// readAt performs a complete read and adopts its causal context.
func (w *writer) readAt(at int) (string, error) {
	f, err := w.c.get(at, true, 20*time.Second)
	if err == nil && !f.Complete {
		err = &checkpoints.IncompleteError{Missing: f.Missing}
	}
	w.c.Logf("complete read at %s: %s, %v", w.c.Host(at), formatView(f.View), err)
	if err != nil {
		return "", err
	}
	w.n, w.context = max(w.n, f.View.N), f.View.Context
	if f.View.Winner == nil {
		return "", nil
	}
	w.read = f.View.Winner.Value.Token
	return string(f.View.Winner.Value.Data), nil
}

// formatView lists the winning version and its siblings.
func formatView(v checkpoints.View) string {
	text := "nothing"
	if v.Winner != nil {
		text = fmt.Sprintf("%q", v.Winner.Value.Data)
		if v.Winner.Value.Deleted {
			text = "deleted"
		}
	}
	for _, o := range v.Others {
		text += fmt.Sprintf(" with sibling %q", o.Value.Data)
	}
	return text
}

// waitConverged waits until all running nodes have the given view.
func (c *Cluster) waitConverged(want string) {
	c.t.Helper()
	c.eventually("all nodes show "+want, func() bool {
		for i := range c.Size() {
			if c.Node(i) == nil {
				continue
			}
			if f, err := c.get(i, false, time.Second); err != nil || formatView(f.View) != want {
				return false
			}
		}
		return true
	})
}

// acquireJob acquires the job's lease with a new client, which keeps renewing it.
func (c *Cluster) acquireJob(host string, ttl time.Duration) *Hold {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err := c.Client(host, ClientConfig{}).Acquire(ctx, job.Lease, client.WithTTL(ttl))
	if err != nil {
		c.t.Fatalf("%v\n%s", err, c.Schedule())
	}
	return h
}

// waitSynced waits until every running node is synced.
func (c *Cluster) waitSynced() {
	c.t.Helper()
	c.eventually("all nodes are synced", func() bool {
		for i := range c.Size() {
			if n := c.Node(i); n != nil && len(n.Unsynced()) > 0 {
				return false
			}
		}
		return true
	})
}

func (c *Cluster) expect(desc string, err, want error) {
	if want == nil && err != nil || want != nil && !errors.Is(err, want) {
		c.Violationf("%s: got %v, want %v", desc, err, want)
	}
}

// A partitioned holder's write loses to the next holder's and remains as a sibling until dropped.
func TestPartitionedCheckpointBecomesSibling(t *testing.T) {
	explore(t, scenario{config: twoSites(), cost: 10, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("first", 3*time.Second)
		old := h.Token()
		w, zombie := c.writer(1), c.writer(2)
		c.expect("the first value", w.put(0, old, "one", peers.All, 10*time.Second), nil)
		if _, err := zombie.readAt(2); err != nil {
			c.Violationf("read: %v", err)
		}

		c.waitSameTables()
		c.Partition([]string{"n1", "n2"}, []string{"n3", "first"})
		c.expect("write in the minority", zombie.put(2, old, "zombie", peers.TwoSites, 2*time.Second),
			peers.ErrUnconfirmed)
		next := c.acquireJob("second", 3*time.Second)
		c.expect("token that the minority cannot verify",
			c.writer(4).put(2, next.Token(), "too new", peers.Local, 3*time.Second), leases.ErrUnavailable)
		w2 := c.writer(3)
		if f, err := c.get(0, true, 3*time.Second); err != nil || !f.Complete {
			c.Violationf("read with one whole site reachable: got %+v, %v; want a complete read", f, err)
		}
		if got, err := w2.readAt(0); err != nil || got != "one" {
			c.Violationf("got %q, %v", got, err)
		}
		c.expect("the next holder's value", w2.put(0, next.Token(), "two", peers.Local, 2*time.Second), nil)

		c.HealAll()
		c.waitConverged(`"two" with sibling "zombie"`)
		c.expect("write with a stale token", zombie.put(0, old, "later", peers.Local, time.Second),
			checkpoints.ErrStale)
		c.expect("stale token at the formerly partitioned node", zombie.put(2, old, "later", peers.Local, time.Second),
			checkpoints.ErrStale)
		c.expect("write by the current holder", w2.put(2, next.Token(), "three", peers.All, 5*time.Second), nil)
		c.waitConverged(`"three" with sibling "zombie"`)

		f, err := c.get(1, false, time.Second)
		if err != nil || len(f.View.Others) != 1 {
			c.Violationf("got %v, %v", formatView(f.View), err)
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if _, err := c.Node(1).Checkpoints().Drop(ctx, checkpoints.Drop{
			Key: job, Token: next.Token(), Proof: next.Proof(), Dots: []vclock.Dot{f.View.Others[0].Dot},
		}, peers.All); err != nil {
			c.Violationf("resolve: %v", err)
		}
		c.expect("write without reading the resolution", w2.put(0, next.Token(), "four", peers.All, 5*time.Second), nil)
		c.waitConverged(`"four"`)
		c.expect("deleted", w2.delete(1, next.Token(), peers.All), nil)
		c.eventually("all nodes have dropped the key", func() bool {
			for i := range c.Size() {
				if c.Node(i).CheckpointStatus().Keys > 0 {
					return false
				}
			}
			return true
		})
	}})
}

func TestCheckpointTokensAreVerifiedInEveryMode(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), cost: 10, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("first", 20*time.Second)
		token := h.Token()
		other, err := c.Client("other", ClientConfig{}).Acquire(context.Background(),
			"another lease", client.WithTTL(20*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		// Each try uses a new writer with an empty causal context.
		try := func(at int, token tokens.Token) error {
			return c.writer(9).put(at, token, "made up", peers.Local, 3*time.Second)
		}
		stale, unknown := checkpoints.ErrStale, leases.ErrUnavailable // known to be invalid; cannot be verified
		checkRejected := func(state string, at int, never, others, lower error) {
			c.expect(state+": never granted", try(at, 1<<53-1), never)
			c.expect(state+": another lease's token", try(at, other.Token()), others)
			c.expect(state+": lower token", try(at, token-1), lower)
			if f, _ := c.get(at, false, time.Second); f.View.Winner != nil &&
				string(f.View.Winner.Value.Data) == "made up" {
				c.Violationf("%s: a rejected write was stored", state)
			}
		}
		c.waitSameTables()
		w := c.writer(1)
		for at := range 3 {
			checkRejected("raft", at, stale, stale, stale)
			c.expect("raft", w.put(at, token, "raft", peers.TwoSites, 5*time.Second), nil)
		}

		// Without a quorum, the surviving node verifies the token from its own table.
		c.Crash(0)
		c.Crash(1)
		checkRejected("no quorum", 2, unknown, unknown, stale)
		c.expect("no quorum: current token", w.put(2, token, "alone", peers.Local, 3*time.Second), nil)

		c.WaitMode(authority.Fallback)
		// a future epoch; could still be reclaimed; below the stored token
		checkRejected("grace", 2, stale, unknown, stale)
		c.waitGrantable("fresh")
		for range 100 {
			if err = w.put(2, token, "fallback", peers.Local, time.Second); err == nil {
				break
			}
			time.Sleep(100 * time.Millisecond)
		}
		c.expect("the lease was reclaimed", err, nil)
		checkRejected("fallback", 2, stale, stale, stale)

		// An isolated node with an empty table cannot verify any token.
		c.Partition([]string{"n1"}, []string{"n2", "n3", "first", "other"})
		c.CutArbiter(0)
		c.Restart(0)
		c.expect("an empty table", try(0, token), unknown)
	}})
}

// After the holder's site is lost, the next holder resumes from the last confirmed checkpoint.
func TestCheckpointsSurviveSiteLoss(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 10, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("first", 3*time.Second)
		w := c.writer(1)
		last := ""
		for i := range 20 {
			value := fmt.Sprint(i)
			if err := w.put(i%2, h.Token(), value, peers.TwoSites, 5*time.Second); err != nil {
				c.Violationf("put %s: %v", value, err)
			}
			last = value
		}
		c.Partition([]string{"first"}, []string{"n1", "n2", "n3", "n4"})
		c.Crash(0)
		c.Crash(1)
		next := c.acquireJob("second", 3*time.Second)
		w2 := c.writer(2)
		if got, err := w2.readAt(2); err != nil || got != last {
			c.Violationf("the next holder reads %q, %v, want %q", got, err, last)
		}
		c.expect("the next holder saves", w2.put(2, next.Token(), "on", peers.Local, 3*time.Second), nil)

		// The survivors rebootstrap with new server IDs.
		c.WaitMode(authority.Raft)
		c.WaitVoters()
		c.expect("in the new group", w2.put(2, next.Token(), "and on", peers.Local, 3*time.Second), nil)
		c.expect("the former holder", w.put(2, h.Token(), "late", peers.Local, 3*time.Second), checkpoints.ErrStale)

		for i := range c.Size() {
			c.Restart(i) // without data
		}
		c.WaitVoters()
		c.waitSynced()
		c.waitConverged(`"and on"`)
		c.expect("confirmed by both sites", w2.put(0, next.Token(), "whole", peers.All, 5*time.Second), nil)
	}})
}

// A rolling restart of a memory-only cluster keeps even the local writes made just before a stop.
func TestCheckpointsSurviveRollingRestart(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), cost: 10, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 20*time.Second)
		w := c.writer(1)
		for i := range c.Size() {
			c.expect("before", w.put(i, h.Token(), fmt.Sprint("confirmed ", i), peers.TwoSites, 5*time.Second), nil)
			c.expect("just before the stop", w.put(i, h.Token(), fmt.Sprint("local ", i), peers.Local, time.Second),
				nil)
			c.Stop(i)
			c.Restart(i)
			c.WaitVoters()
			c.waitSynced()
			if got, err := w.readAt(i); err != nil || got != fmt.Sprint("local ", i) {
				c.Violationf("read after restarting %s: got %q, %v", c.Host(i), got, err)
			}
		}
		if err := h.Err(); err != nil {
			c.Violationf("the lease was lost: %w", err)
		}
	}})
}

// A dead member blocks tombstone removal, even after a rebootstrap, until an operator removes it.
func TestTombstonesWaitForMembersOfOldGroup(t *testing.T) {
	large(t)
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("holder", 3*time.Second)
		w := c.writer(1)
		c.expect("put", w.put(0, h.Token(), "value", peers.All, 5*time.Second), nil)
		c.Crash(0)
		c.Crash(1)
		c.WaitMode(authority.Fallback)
		c.WaitMode(authority.Raft)
		c.Restart(1)
		c.WaitVoters()
		for deadline := c.True.Now().Add(30 * time.Second); ; {
			err := w.delete(2, h.Token(), peers.TwoSites)
			if err == nil {
				break
			}
			if c.True.Now() > deadline {
				c.Violationf("delete: %v; the lease: %v", err, h.Err())
				return
			}
		}
		time.Sleep(time.Minute)
		if s := c.Node(2).CheckpointStatus(); s.Keys != 1 {
			c.Violationf("tombstone was dropped while a member of the old group is down: %+v", s)
		} else if len(s.CompactionPendingMembers) != 1 || s.CompactionPendingMembers[0] != "n1" {
			c.Violationf("compaction waits for %q, want n1", s.CompactionPendingMembers)
		}
		c.remove("n1")
		c.eventually("the tombstone is dropped", func() bool {
			return c.Node(1).CheckpointStatus().Keys+c.Node(2).CheckpointStatus().Keys+
				c.Node(3).CheckpointStatus().Keys == 0
		})
	}})
}

// remove removes a member. It retries because the leader rejects removal of a recently seen member.
func (c *Cluster) remove(name string) {
	c.t.Helper()
	c.eventually(name+" is removed", func() bool {
		leader, serves := c.Serving()
		if !serves {
			return false
		}
		by := slices.IndexFunc(c.members, func(m *member) bool {
			return m.node.Load() != nil && m != c.members[leader]
		})
		err := c.forwardRemove(leader, by, name)
		c.Logf("remove %s: %v", name, err)
		return err == nil
	})
}

// waitRemoved waits until no running node lists the member.
func (c *Cluster) waitRemoved(name string) {
	c.t.Helper()
	c.eventually("no node lists "+name, func() bool {
		for i := range c.Size() {
			if n := c.Node(i); n != nil &&
				slices.ContainsFunc(n.Status().Members, func(m node.Member) bool { return m.Name == name }) {
				return false
			}
		}
		return true
	})
}

// All members of a memory-only cluster are replaced in turn, each just after it accepted a write.
func TestCheckpointsSurviveMemberReplacement(t *testing.T) {
	config := Config{
		Nodes: 3, Spare: 3, Sites: []string{"aws", "aws", "azure", "aws", "aws", "azure"},
		ElectionTimeout: 300 * time.Millisecond,
	}
	explore(t, scenario{config: config, cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		h, err := c.Client("holder", ClientConfig{Nodes: []int{0, 1, 2, 3, 4, 5}}).Acquire(ctx, job.Lease,
			client.WithTTL(20*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		w := c.writer(1)
		for leaving := range config.Nodes {
			joining := leaving + config.Nodes
			c.Start(joining)
			c.Logf("start %s", c.Host(joining))
			c.expect("write during a join", w.put(leaving, h.Token(), fmt.Sprint("with ", joining), peers.TwoSites,
				5*time.Second), nil)
			c.WaitVoters()
			c.waitSynced()
			last := fmt.Sprint("before the end of ", leaving)
			c.expect("write at the departing node", w.put(leaving, h.Token(), last, peers.TwoSites, 5*time.Second), nil)
			if c.Rand.IntN(2) == 0 {
				c.Stop(leaving)
			} else {
				c.Crash(leaving)
			}
			c.remove(c.Host(leaving))
			c.waitRemoved(c.Host(leaving))
			c.waitSynced()
			if got, err := w.readAt(joining); err != nil || got != last {
				c.Violationf("%s replaced %s: read %q, %v; want %q", c.Host(joining), c.Host(leaving), got, err, last)
			}
		}
		c.waitConverged(fmt.Sprintf("%q", "before the end of 2"))
		c.expect("final write", w.put(5, h.Token(), "new", peers.All, 5*time.Second), nil)
		c.waitConverged(`"new"`)
		if err := h.Err(); err != nil {
			c.Violationf("the lease was lost: %w", err)
		}
	}})
}
