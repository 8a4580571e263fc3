package nodetest

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// proofKey reads the cluster's key from a member's disk.
func (c *Cluster) proofKey() (key proof.Key) {
	c.eventually("a member has saved the proof key", func() bool {
		for _, m := range c.members {
			if self, _, _ := m.disk.identity.Load(); !self.ProofKey.IsZero() {
				key = self.ProofKey
			}
		}
		return !key.IsZero()
	})
	return key
}

// impersonate sends node at every request that takes a token. It knows the holder's token, and the
// proof of an earlier grant of the same name.
func (c *Cluster) impersonate(at int, h *Hold, former leases.Proof) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var s leases.Session
	c.eventually("the node accepts a session", func() bool {
		var err error
		s, err = c.Node(at).Open(ctx, leases.NewID(), "", func(leases.Event) {})
		return err == nil
	})
	defer s.Close()
	epoch, store := c.Node(at).Status().Epoch, c.Node(at).Checkpoints()
	if a := c.Node(at).Status().Authority; a != nil {
		epoch = a.Epoch
	}
	for _, ref := range []leases.Ref{{Name: h.Name(), Token: h.Token()}, {Name: h.Name(), Token: h.Token() + 1000}} {
		for _, p := range []leases.Proof{{}, former} {
			each, err := s.Reclaim(ctx, epoch, []leases.ReclaimRequest{{Ref: ref, Proof: p, TTL: time.Second}})
			if err == nil {
				err = each[0]
			}
			c.expect("forged reclaim", err, leases.ErrInvalid)
			for _, del := range []bool{false, true} {
				_, err = store.Put(ctx, checkpoints.Put{
					Key: job, Token: ref.Token, Proof: p, Writer: checkpoints.Writer{9}, N: 99, Delete: del,
				}, peers.Local)
				c.expect("forged put or delete", err, leases.ErrInvalid)
			}
			_, err = store.Drop(ctx, checkpoints.Drop{
				Key: job, Token: ref.Token, Proof: p, Dots: []vclock.Dot{{Actor: vclock.Actor{1}, Counter: 1}},
			}, peers.Local)
			c.expect("forged resolve", err, leases.ErrInvalid)
		}
		if each, err := s.Renew(ctx, []leases.Ref{ref}); err == nil && each[0] == nil {
			c.Violationf("a forged renewal succeeded")
		}
		// In a grace period these report success. The caller checks that they had no effect.
		_ = s.Release(ctx, ref)
		_, _ = s.Transfer(ctx, ref, leases.NewID())
	}
}

// The holder's one proof works at every member and in every mode, and nothing else does.
func TestPublicTokenIsNotACredential(t *testing.T) {
	race.SkipSlow(t)
	explore(t, scenario{config: unadopted(), cost: 20, run: func(c *Cluster) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
		defer cancel()
		former := c.acquireJob("former", 5*time.Second)
		c.expect("release", former.Release(ctx), nil)
		h := c.acquireJob("holder", 30*time.Second)
		check := func(state string) {
			for at := range c.Size() {
				c.impersonate(at, h, former.Proof())
			}
			put := checkpoints.Put{
				Key: checkpoints.Key{Lease: job.Lease, Name: state}, Token: h.Token(), Proof: h.Proof(),
				Writer: checkpoints.Writer{1}, N: 1,
			}
			for at := range c.Size() {
				c.eventually(state+": the holder has its lease and can save", func() bool {
					got, _ := c.Node(at).Get(ctx, job.Lease)
					_, err := c.Node(at).Checkpoints().Put(ctx, put, peers.Local)
					return got.Token == h.Token() && err == nil
				})
			}
			c.expect(state, h.Err(), nil)
		}
		check("raft-only")

		c.eventually("the arbiter is adopted", func() bool {
			_, err := c.Node(c.Leader()).Adopt(ctx)
			return err == nil
		})
		time.Sleep(time.Second)
		check("adopted")

		for i := range c.Size() {
			c.Crash(i)
		}
		for i := range c.Size() {
			c.Wipe(i)
			c.Start(i)
		}
		c.WaitMode(authority.Fallback)
		check("all-memory-lost")

		c.WaitMode(authority.Raft)
		c.WaitVoters()
		check("rebootstrapped")
	}})
}
