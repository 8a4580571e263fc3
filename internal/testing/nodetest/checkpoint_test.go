package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	peerv1 "github.com/coordd/coordd/transport/api/coordd/peer/v1"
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

// withArbiter adds an arbiter with short times to it.
func withArbiter(c Config) Config {
	c.Arbiter, c.ReformAfter = arbitrated().Arbiter, 3*time.Second
	return c
}

// writer saves like a client's handle.
type writer struct {
	c       *Cluster
	id      checkpoints.Writer
	n       uint64
	context vclock.Context
	read    tokens.Token
}

func (c *Cluster) writer(id byte) *writer {
	return &writer{c: c, id: checkpoints.Writer{15: id}}
}

// put saves at a node, and waits for so long.
func (w *writer) put(at int, token tokens.Token, data string, want peers.Confirmation, wait time.Duration) error {
	w.n++
	return w.save(at, checkpoints.Put{Key: job, Token: token, Writer: w.id, N: w.n, Data: []byte(data), Context: w.context, Read: w.read}, want, wait)
}

func (w *writer) delete(at int, token tokens.Token, want peers.Confirmation) error {
	w.n++
	return w.save(at, checkpoints.Put{Key: job, Token: token, Writer: w.id, N: w.n, Delete: true, Context: w.context, Read: w.read}, want, 5*time.Second)
}

func (w *writer) save(at int, p checkpoints.Put, want peers.Confirmation, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	r, err := w.c.Node(at).Checkpoints().Put(ctx, p, want)
	w.c.Note("%s is asked to save %q under token %v, n %d: %v", w.c.Host(at), p.Data, p.Token, p.N, err)
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) {
		r = stored.Receipt
	}
	if !r.Dot.IsZero() {
		w.context, w.read = r.Context, p.Token
	}
	return err
}

// get reads at a node.
func (c *Cluster) get(at int, complete bool, wait time.Duration) (checkpoints.ReadResult, error) {
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	return c.Node(at).Checkpoints().Get(ctx, job, checkpoints.ReadRequest{Complete: complete})
}

// read reads completely, and goes on from there.
func (w *writer) readAt(at int) (string, error) {
	f, err := w.c.get(at, true, 20*time.Second)
	if err == nil && !f.Complete {
		err = &checkpoints.IncompleteError{Missing: f.Missing}
	}
	w.c.Note("%s is read completely: %s, %v", w.c.Host(at), shown(f.View), err)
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

// shown is a view for people.
func shown(v checkpoints.View) string {
	text := "nothing"
	if v.Winner != nil {
		text = fmt.Sprintf("%q", v.Winner.Value.Data)
		if v.Winner.Value.Deleted {
			text = "deleted"
		}
	}
	for _, o := range v.Others {
		text += fmt.Sprintf(" against %q", o.Value.Data)
	}
	return text
}

// agreed waits until all nodes that are up show the same.
func (c *Cluster) agreed(want string) {
	c.t.Helper()
	c.eventually("all nodes show "+want, func() bool {
		for i := range c.Size() {
			if c.Node(i) == nil {
				continue
			}
			if f, err := c.get(i, false, time.Second); err != nil || shown(f.View) != want {
				return false
			}
		}
		return true
	})
}

// granted acquires the lease of the job for somebody, who keeps it.
func (c *Cluster) granted(host string, ttl time.Duration) *Hold {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	h, err := c.Client(host, ClientConfig{}).Acquire(ctx, job.Lease, client.WithTTL(ttl))
	if err != nil {
		c.t.Fatalf("%v\n%s", err, c.Schedule())
	}
	return h
}

// synced waits until every node that is up is.
func (c *Cluster) synced() {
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

func (c *Cluster) expect(what string, err, want error) {
	if want == nil && err != nil || want != nil && !errors.Is(err, want) {
		c.Broken("%s: got %v, want %v", what, err, want)
	}
}

// A partition: who is cut off saves under the token that it knows, and loses to the next
// holder's; everybody lists it, until it is resolved.
func TestCheckpointsOfAPartition(t *testing.T) {
	explore(t, scenario{config: twoSites(), heavy: 10, run: func(c *Cluster) {
		c.synced()
		h := c.granted("first", 3*time.Second)
		old := h.Token()
		w, zombie := c.writer(1), c.writer(2)
		c.expect("the first value", w.put(0, old, "one", peers.All, 10*time.Second), nil)
		if _, err := zombie.readAt(2); err != nil {
			c.Broken("read: %v", err)
		}

		c.sameTables()
		c.Partition([]string{"n1", "n2"}, []string{"n3", "first"})
		c.expect("saved where no other is heard", zombie.put(2, old, "zombie", peers.TwoSites, 2*time.Second), peers.ErrUnconfirmed)
		next := c.granted("second", 3*time.Second)
		c.expect("a newer token than the table has, and nobody to ask", c.writer(4).put(2, next.Token(), "too new", peers.Local, 3*time.Second), leases.ErrUnavailable)
		w2 := c.writer(3)
		if f, err := c.get(0, true, 3*time.Second); err != nil || !f.Complete {
			c.Broken("all of one site are heard, and all of another are not: got %+v, %v", f, err)
		}
		if got, err := w2.readAt(0); err != nil || got != "one" {
			c.Broken("got %q, %v", got, err)
		}
		c.expect("the next holder's value", w2.put(0, next.Token(), "two", peers.Local, 2*time.Second), nil)

		c.HealAll()
		c.agreed(`"two" against "zombie"`)
		c.expect("a late write that is known to be one", zombie.put(0, old, "later", peers.Local, time.Second), checkpoints.ErrStale)
		c.expect("the same at the node that was cut off", zombie.put(2, old, "later", peers.Local, time.Second), checkpoints.ErrStale)
		c.expect("the holder goes on", w2.put(2, next.Token(), "three", peers.All, 5*time.Second), nil)
		c.agreed(`"three" against "zombie"`)

		f, err := c.get(1, false, time.Second)
		if err != nil || len(f.View.Others) != 1 {
			c.Broken("got %v, %v", shown(f.View), err)
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if _, err := c.Node(1).Checkpoints().Drop(ctx, job, []vclock.Dot{f.View.Others[0].Dot}, peers.All); err != nil {
			c.Broken("resolve: %v", err)
		}
		c.expect("the holder, who did not read", w2.put(0, next.Token(), "four", peers.All, 5*time.Second), nil)
		c.agreed(`"four"`)
		c.expect("deleted", w2.delete(1, next.Token(), peers.All), nil)
		c.eventually("nothing is left of it", func() bool {
			for i := range c.Size() {
				if c.Node(i).CheckpointStatus().Keys > 0 {
					return false
				}
			}
			return true
		})
	}})
}

// The door: what is let in, by whom, in each state of the cluster.
func TestCheckpointDoor(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), heavy: 10, run: func(c *Cluster) {
		c.synced()
		h := c.granted("first", 20*time.Second)
		token := h.Token()
		other, err := c.Client("other", ClientConfig{}).Acquire(context.Background(), "another lease", client.WithTTL(20*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		// Each is tried by a writer of its own, who has read nothing.
		try := func(at int, token tokens.Token) error {
			return c.writer(9).put(at, token, "made up", peers.Local, 3*time.Second)
		}
		stale, unknown := checkpoints.ErrStale, leases.ErrUnavailable // it is wrong for certain, or nobody can say
		closed := func(state string, at int, never, others, lower error) {
			c.expect(state+": never granted", try(at, 1<<53-1), never)
			c.expect(state+": of another lease", try(at, other.Token()), others)
			c.expect(state+": a lower one", try(at, token-1), lower)
			if f, _ := c.get(at, false, time.Second); f.View.Winner != nil && string(f.View.Winner.Value.Data) == "made up" {
				c.Broken("%s: it was saved all the same", state)
			}
		}
		c.sameTables()
		w := c.writer(1)
		for at := range 3 {
			closed("raft", at, stale, stale, stale)
			c.expect("raft", w.put(at, token, "raft", peers.TwoSites, 5*time.Second), nil)
		}

		// Without quorum: the one node that is left has it in its table.
		c.Crash(0)
		c.Crash(1)
		closed("no quorum", 2, unknown, unknown, stale)
		c.expect("no quorum: the newest", w.put(2, token, "alone", peers.Local, 3*time.Second), nil)

		c.Mode(authority.Fallback)
		closed("grace", 2, stale, unknown, stale) // of an epoch to come; of one whose grants are not all told yet; below what is saved
		c.grantable("fresh")
		for range 100 {
			if err = w.put(2, token, "fallback", peers.Local, time.Second); err == nil {
				break
			}
			time.Sleep(100 * time.Millisecond)
		}
		c.expect("the lease was reclaimed", err, nil)
		closed("fallback", 2, stale, stale, stale)

		// A node that knows nothing, and hears nobody.
		c.Partition([]string{"n1"}, []string{"n2", "n3", "first", "other"})
		c.CutArbiter(0)
		c.Restart(0)
		c.expect("an empty table", try(0, token), unknown)
	}})
}

// Quorum is lost with the whole site of the holder, the other site takes over and forms a
// Raft group anew; the next holder goes on from what was last confirmed.
func TestCheckpointsThroughTakeover(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), heavy: 10, run: func(c *Cluster) {
		c.synced()
		h := c.granted("first", 3*time.Second)
		w := c.writer(1)
		last := ""
		for i := range 20 {
			value := fmt.Sprint(i)
			if err := w.put(i%2, h.Token(), value, peers.TwoSites, 5*time.Second); err != nil {
				c.Broken("put %s: %v", value, err)
			}
			last = value
		}
		c.Partition([]string{"first"}, []string{"n1", "n2", "n3", "n4"})
		c.Crash(0)
		c.Crash(1)
		next := c.granted("second", 3*time.Second)
		w2 := c.writer(2)
		if got, err := w2.readAt(2); err != nil || got != last {
			c.Broken("the next holder reads %q, %v, want %q", got, err, last)
		}
		c.expect("the next holder saves", w2.put(2, next.Token(), "on", peers.Local, 3*time.Second), nil)

		// The nodes form a group of their own, under other server ids.
		c.Mode(authority.Raft)
		c.AllVote()
		c.expect("in the new group", w2.put(2, next.Token(), "and on", peers.Local, 3*time.Second), nil)
		c.expect("the former holder", w.put(2, h.Token(), "late", peers.Local, 3*time.Second), checkpoints.ErrStale)

		for i := range c.Size() {
			c.Restart(i) // with nothing
		}
		c.AllVote()
		c.synced()
		c.agreed(`"and on"`)
		c.expect("confirmed by both sites", w2.put(0, next.Token(), "whole", peers.All, 5*time.Second), nil)
	}})
}

// A memory-only cluster is restarted one by one, under Puts: nothing that was confirmed
// is lost, nor what was put just before a node ended.
func TestCheckpointsThroughRollingRestart(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), heavy: 10, run: func(c *Cluster) {
		c.synced()
		h := c.granted("holder", 20*time.Second)
		w := c.writer(1)
		for i := range c.Size() {
			c.expect("before", w.put(i, h.Token(), fmt.Sprint("confirmed ", i), peers.TwoSites, 5*time.Second), nil)
			c.expect("just before the end", w.put(i, h.Token(), fmt.Sprint("local ", i), peers.Local, time.Second), nil)
			c.Stop(i)
			c.Restart(i)
			c.AllVote()
			c.synced()
			if got, err := w.readAt(i); err != nil || got != fmt.Sprint("local ", i) {
				c.Broken("after the restart of %s it reads %q, %v", c.Host(i), got, err)
			}
		}
		if err := h.Err(); err != nil {
			c.Broken("the lease was lost: %w", err)
		}
	}})
}

// A member that is down for good keeps tombstones from being dropped, also when the group was
// formed anew without it, until an operator removes it.
func TestCheckpointsWaitForMembersOfAFormerGroup(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), heavy: 20, run: func(c *Cluster) {
		c.synced()
		h := c.granted("holder", 3*time.Second)
		w := c.writer(1)
		c.expect("put", w.put(0, h.Token(), "value", peers.All, 5*time.Second), nil)
		c.Crash(0)
		c.Crash(1)
		c.Mode(authority.Fallback)
		c.Mode(authority.Raft)
		c.Restart(1)
		c.AllVote()
		for deadline := c.True.Now().Add(30 * time.Second); ; {
			err := w.delete(2, h.Token(), peers.TwoSites)
			if err == nil {
				break
			}
			if c.True.Now() > deadline {
				c.Broken("delete: %v; the lease: %v", err, h.Err())
				return
			}
		}
		time.Sleep(time.Minute)
		if s := c.Node(2).CheckpointStatus(); s.Keys != 1 {
			c.Broken("with a member of the former group down the tombstone was dropped: %+v", s)
		} else if len(s.Waiting) != 1 || s.Waiting[0] != "n1" {
			c.Broken("it waits for %q, want n1", s.Waiting)
		}
		c.remove("n1")
		c.eventually("the tombstone is dropped", func() bool {
			return c.Node(1).CheckpointStatus().Keys+c.Node(2).CheckpointStatus().Keys+c.Node(3).CheckpointStatus().Keys == 0
		})
	}})
}

// remove takes a member out for good, as an operator does who calls another member, again
// while the leader has just heard it.
func (c *Cluster) remove(name string) {
	c.t.Helper()
	c.eventually(name+" is removed", func() bool {
		leader, serves := c.Serving()
		if !serves {
			return false
		}
		by := slices.IndexFunc(c.members, func(m *member) bool { return m.node.Load() != nil && m != c.members[leader] })
		err := c.removalBy(leader, by, name)
		c.Note("remove %s: %v", name, err)
		return err == nil
	})
}

func (c *Cluster) removalBy(leader, by int, name string) error {
	conn, err := transport.NewClientConn(c.Addr(leader), nil, c.Net.Host("operator"))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err = peerv1.NewPeerClient(conn).Remove(ctx, &peerv1.RemoveRequest{ForwardedBy: c.serverID(by), Name: name})
	return err
}

// forgotten waits until no node that is up has a member of that name.
func (c *Cluster) forgotten(name string) {
	c.t.Helper()
	c.eventually("nobody counts "+name+" in", func() bool {
		for i := range c.Size() {
			if n := c.Node(i); n != nil && slices.ContainsFunc(n.Status().Members, func(m node.Member) bool { return m.Name == name }) {
				return false
			}
		}
		return true
	})
}

// All members of a memory-only cluster are replaced one by one, at the same sites: what was
// confirmed is found at each step, also where the one that goes was the first to have it.
func TestCheckpointsThroughReplacement(t *testing.T) {
	config := Config{Nodes: 3, Spare: 3, Sites: []string{"aws", "aws", "azure", "aws", "aws", "azure"}, ElectionTimeout: 300 * time.Millisecond}
	explore(t, scenario{config: config, heavy: 20, run: func(c *Cluster) {
		c.synced()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		h, err := c.Client("holder", ClientConfig{Nodes: []int{0, 1, 2, 3, 4, 5}}).Acquire(ctx, job.Lease, client.WithTTL(20*time.Second))
		if err != nil {
			c.t.Fatal(err)
		}
		w := c.writer(1)
		for goes := range config.Nodes {
			comes := goes + config.Nodes
			c.Start(comes)
			c.Note("start %s", c.Host(comes))
			c.expect("saved while one comes", w.put(goes, h.Token(), fmt.Sprint("with ", comes), peers.TwoSites, 5*time.Second), nil)
			c.AllVote()
			c.synced()
			last := fmt.Sprint("before the end of ", goes)
			c.expect("saved at the one that goes", w.put(goes, h.Token(), last, peers.TwoSites, 5*time.Second), nil)
			if c.Rand.IntN(2) == 0 {
				c.Stop(goes)
			} else {
				c.Crash(goes)
			}
			c.remove(c.Host(goes))
			c.forgotten(c.Host(goes))
			c.synced()
			if got, err := w.readAt(comes); err != nil || got != last {
				c.Broken("%s has replaced %s: it reads %q, %v, want %q", c.Host(comes), c.Host(goes), got, err, last)
			}
		}
		c.agreed(fmt.Sprintf("%q", "before the end of 2"))
		c.expect("saved at last", w.put(5, h.Token(), "new", peers.All, 5*time.Second), nil)
		c.agreed(`"new"`)
		if err := h.Err(); err != nil {
			c.Broken("the lease was lost: %w", err)
		}
	}})
}
