package nodetest

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/state/checkpointsync"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// runJob acquires the job's lease, reads its checkpoint, calls work if it is not nil, and releases
// the lease. It returns the value that it read.
func (c *Cluster) runJob(
	host string, work func(context.Context, *client.Checkpoint) error, opts ...client.CheckpointOption,
) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	worker := c.Client(host, ClientConfig{})
	h, err := worker.Acquire(ctx, job.Lease, client.WithTTL(3*time.Second))
	if err != nil {
		return "", err
	}
	defer func() { _ = h.Release(ctx) }()
	readCtx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	direct := client.New(worker.conn.(*transport.Conn)) // the history does not record checkpoints
	defer direct.Close(ctx)
	k, err := direct.CheckpointOf(readCtx, job.Lease, h.Token(), h.Proof(), opts...)
	if err != nil {
		return "", err
	}
	read := string(k.Data())
	if work != nil {
		err = work(ctx, k)
	}
	return read, err
}

// expectJob checks the results of runJob.
func (c *Cluster) expectJob(
	host, want string, wantErr error, work func(context.Context, *client.Checkpoint) error,
	opts ...client.CheckpointOption,
) {
	got, err := c.runJob(host, work, opts...)
	if c.expect(host, err, wantErr); got != want {
		c.Violationf("%s: read %q, want %q", host, got, want)
	}
}

// saves returns a job that puts each value. Like coordd run, it retries an unconfirmed put.
func saves(values ...string) func(context.Context, *client.Checkpoint) error {
	return func(ctx context.Context, k *client.Checkpoint) (err error) {
		for _, v := range values {
			for try := 0; try == 0 || errors.Is(err, peers.ErrUnconfirmed) && try < 3; try++ {
				err = k.Put(ctx, []byte(v))
			}
		}
		return err
	}
}

// restartTogether crashes the nodes, and then starts them.
func (c *Cluster) restartTogether(nodes ...int) {
	for _, i := range nodes {
		c.Crash(i)
	}
	for _, i := range nodes {
		c.Restart(i)
	}
}

func (c *Cluster) watermark() (key string, reg arbiter.Register) {
	key = fmt.Sprintf("checkpoints/%x", sha256.Sum256(checkpointsync.AppendKey(nil, job)))
	s := replicated.New(c.arbiterID, c.Replicas(""), nil)
	defer s.Close()
	reg, _ = s.Load(context.Background(), key)
	return key, reg
}

func TestLostCheckpointDiffersFromNeverSaved(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), oneStore: true, cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		c.expectJob("never-saved", "", nil, saves("1", "2", "3", "4"))
		if _, reg := c.watermark(); reg.Version != 1 {
			c.Violationf("four puts in a healthy cluster made %d arbiter writes, want 1", reg.Version)
		}
		c.restartTogether(0, 1, 2, 3)
		c.expectJob("lost", "", checkpoints.ErrStateLost, nil)
		c.expectJob("override", "", nil, saves("again"), client.WithAnyRead())
		c.expectJob("normal", "again", nil, nil)

		key, _ := c.watermark()
		c.overwrite(key, []byte("?"))
		c.expectJob("damaged", "", checkpoints.ErrStateLost, nil)
		c.expectJob("delete", "again", nil,
			func(ctx context.Context, k *client.Checkpoint) error { return k.Delete(ctx) }, client.WithAnyRead())
		c.restartTogether(0, 1, 2, 3)
		c.expectJob("deleted", "", nil, nil)
	}})
}

// The older copy has the same token as the lost one.
func TestOlderSurvivingCheckpointIsNotComplete(t *testing.T) {
	large(t)
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h, w := c.acquireJob("first", 20*time.Second), c.writer(1)
		c.expect("old", w.put(0, h.Token(), "old", peers.All, 5*time.Second), nil)
		c.Partition([]string{"n4"}, []string{"n1", "n2", "n3"})
		c.eventually("the majority serves", func() bool { // n4 may have led
			leader, ok := c.Serving()
			return ok && leader != 3
		})
		c.expect("new", w.put(0, h.Token(), "new", peers.Auto, 5*time.Second), nil)
		c.restartTogether(0, 1, 2)
		c.HealAll()
		c.WaitVoters()
		c.waitSynced()
		if f, err := c.get(3, true, 10*time.Second); err != nil || !f.Lost || f.Complete ||
			formatView(f.View) != `"old"` {
			c.Violationf("got %+v, %v; want the old value, reported as lost", f, err)
		}
	}})
}

func TestCheckpointsAreSavedAtSurvivingSite(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		c.expectJob("before", "", nil, saves("both"))
		c.KillSite("aws")
		c.expectJob("survivor", "both", nil, func(ctx context.Context, k *client.Checkpoint) error {
			err := saves("azure")(ctx, k)
			if !k.OneSite() {
				c.Violationf("the put is not reported as saved at one site")
			}
			return err
		})
		c.restartTogether(2)
		c.expectJob("restarted", "azure", nil, saves("azure again"))
		c.expectJob("strict", "azure again", peers.ErrUnconfirmed, saves("azure again"),
			client.WithConfirmation(peers.TwoSites))

		// Once the other site has the saves, it can serve them alone.
		c.restartTogether(0, 1)
		c.WaitVoters()
		c.waitSynced()
		c.KillSite("azure")
		c.expectJob("other-site", "azure again", nil, saves("aws"))

		c.restartTogether(0, 1, 2, 3)
		c.expectJob("site-lost", "", checkpoints.ErrStateLost, nil)
	}})
}

// Both sites reach the arbiter during the partition. At most one of them confirms the holder's
// put, and the other must not serve its older copy as complete.
func TestSingleSiteSaveBlocksReadsAcrossPartition(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h, w := c.acquireJob("holder", 20*time.Second), c.writer(1)
		c.expect("before", w.put(0, h.Token(), "old", peers.All, 5*time.Second), nil)
		c.Partition([]string{"n1", "n2"}, []string{"n3", "n4"})
		at := 0
		for try := 0; w.put(at, h.Token(), "new", peers.Auto, 3*time.Second) != nil; try++ {
			if at = 2 - at; try == 30 {
				c.Violationf("neither site confirmed the put")
				return
			}
		}
		if f, err := c.get(2-at, true, 5*time.Second); err != nil || f.Complete || f.Lost {
			c.Violationf("read at the other site: got %+v, %v; want an incomplete read", f, err)
		}
		c.HealAll()
		c.eventually("the other site reads the new value", func() bool {
			f, _ := c.get(2-at, true, time.Second)
			return f.Complete && f.View.Winner.Value.N == w.n
		})
	}})
}

// replaceHolderWithoutN3 saves "old" and moves the lease to a successor while n3 is partitioned. It
// returns the former holder's lease and writer.
func (c *Cluster) replaceHolderWithoutN3() (*Hold, *writer) {
	c.waitSynced()
	h, w := c.acquireJob("first", 3*time.Second), c.writer(1)
	c.expect("before", w.put(2, h.Token(), "old", peers.All, 5*time.Second), nil)
	c.waitSameTables()
	c.Partition([]string{"n1", "n2", "first"}, []string{"n3"})
	c.Partition([]string{"n1", "n2", "n3"}, []string{"first"})
	c.acquireJob("second", 3*time.Second)
	return h, w
}

// A former holder's site has not seen the next grant. Its put must neither be confirmed nor block
// the successor.
func TestFormerHolderCannotSaveAtOneSite(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), cost: 30, run: func(c *Cluster) {
		h, w := c.replaceHolderWithoutN3()
		if err := w.put(2, h.Token(), "late", peers.Auto, 5*time.Second); err == nil {
			c.Violationf("the former holder's put was confirmed")
		}
		if got, err := c.writer(2).readAt(0); err != nil || got != "old" {
			c.Violationf("the successor read %q, %v", got, err)
		}
	}})
}

func (c *Cluster) wantComplete(desc string, at int, want string) {
	if f, err := c.get(at, true, 10*time.Second); err != nil || !f.Complete || formatView(f.View) != want {
		c.Violationf("%s: got %s complete=%v lost=%v missing=%v err=%v, want %s", desc, formatView(f.View), f.Complete,
			f.Lost, f.Missing, err, want)
	}
}

func TestFormerHoldersDeleteDoesNotBlockItsSuccessor(t *testing.T) {
	large(t)
	explore(t, scenario{config: withArbiter(twoSites()), cost: 30, run: func(c *Cluster) {
		h, w := c.replaceHolderWithoutN3()
		if w.delete(2, h.Token(), peers.Auto) == nil {
			c.Violationf("delete confirmed")
		}
		c.wantComplete("successor", 0, `"old"`)
		c.Crash(2)
		time.Sleep(time.Minute)
		c.HealAll()
		c.Restart(2)
		c.WaitVoters()
		c.waitSynced()
		c.wantComplete("after restart", 0, `"old"`)
	}})
}

func TestRemovedMemberServesNoStaleCheckpoint(t *testing.T) {
	large(t)
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h, w := c.acquireJob("first", 20*time.Second), c.writer(1)
		c.expect("old", w.put(0, h.Token(), "old", peers.Auto, 5*time.Second), nil)
		c.waitConverged(`"old"`)
		c.Partition([]string{"n4"}, []string{"n1", "n2", "n3"})
		time.Sleep(3 * time.Second)
		c.remove("n4")
		time.Sleep(10 * time.Second)
		c.expect("new", w.put(0, h.Token(), "new", peers.Auto, 5*time.Second), nil)
		for range 2 {
			if f, _ := c.get(3, true, 5*time.Second); f.Complete && formatView(f.View) != `"new"` {
				c.Violationf("n4 returned %s as complete", formatView(f.View))
			}
			time.Sleep(time.Minute)
		}
	}})
}

func TestPutBelowACompactedDeleteIsRejected(t *testing.T) {
	large(t)
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		h := c.acquireJob("first", 20*time.Second)
		ctx := c.within(5 * time.Minute)
		direct := client.New(c.Client("w", ClientConfig{}).conn.(*transport.Conn))
		defer direct.Close(ctx)
		a, _ := direct.CheckpointOf(ctx, job.Lease, h.Token(), h.Proof())
		c.expect("a1", a.Put(ctx, []byte("a1")), nil)
		b, _ := direct.CheckpointOf(ctx, job.Lease, h.Token(), h.Proof())
		c.expect("b", b.Put(ctx, []byte("b")), nil)
		c.expect("delete", b.Delete(ctx), nil)
		c.waitConverged("nothing")
		c.expect("before reading again", a.Put(ctx, []byte("a2")), leases.ErrInvalid)
		c.expect("read", a.Read(ctx), nil)
		c.expect("a2", a.Put(ctx, []byte("a2")), nil)
		c.wantComplete("healthy cluster", 0, `"a2"`)
		c.restartTogether(0, 1, 2, 3)
		c.WaitVoters()
		c.waitSynced()
		if f, _ := c.get(0, true, 10*time.Second); f.Complete {
			c.Violationf("after losing all members: %s is complete", formatView(f.View))
		}
	}})
}

// n4 lacks the put, so only the arbiter could reveal that its copy is old.
func TestPutThatAMemberLacksWaitsForTheArbiter(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoByTwo()), cost: 30, run: func(c *Cluster) {
		c.waitSynced()
		time.Sleep(2 * time.Second) // a new member confirms writes only once all others know of it
		h, ctx := c.acquireJob("first", 20*time.Second), c.within(5*time.Minute)
		direct := client.New(c.Client("w", ClientConfig{}).conn.(*transport.Conn))
		defer direct.Close(ctx)
		k, _ := direct.CheckpointOf(ctx, job.Lease, h.Token(), h.Proof())
		c.expect("old", k.Put(ctx, []byte("old")), nil)
		c.Partition([]string{"n4"}, []string{"n1", "n2", "n3", "w"})
		c.CutArbiter(0, 1, 2)
		began := time.Now()
		if err := k.Put(c.within(20*time.Second), []byte("new")); err == nil || time.Since(began) < 19*time.Second {
			c.Violationf("got %v after %v, want retries until the timeout", err, time.Since(began))
		}
		c.HealArbiter()
		for _, cut := range [][]int{{0, 1}, {1, 2}} { // the client finds the member that reaches the arbiter
			c.CutArbiter(cut...)
			c.expect("new", k.Put(c.within(time.Minute), []byte("new")), nil)
			c.HealArbiter()
		}
	}})
}
