package nodetest

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// wantState records a violation unless Check returns the given state and newest token.
func (k *Client) wantState(
	desc, lease string, token tokens.Token, want leases.TokenState, newest tokens.Token,
) leases.CheckResult {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	got, err := k.Check(ctx, lease, token)
	if err != nil || got.TokenState != want || got.Newest != newest {
		k.cluster.Violationf("%s: token %v of %q: got %+v, %v; want state %v and newest token %v",
			desc, token, lease, got, err, want, newest)
	}
	return got
}

// wantUnavailable requires Check to fail in time for each token, with an error containing message.
func (k *Client) wantUnavailable(desc, lease, message string, all ...tokens.Token) {
	const timeout = 2 * time.Second
	var wg sync.WaitGroup
	began := k.cluster.True.Now()
	for _, token := range all {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			got, err := k.Check(ctx, lease, token)
			none := errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrNoQuorum) ||
				errors.Is(err, leases.ErrNotLeader)
			if !none || !strings.Contains(err.Error(), message) || got != (leases.CheckResult{}) {
				k.cluster.Violationf("%s: token %v of %q: got %+v, %v; want an error containing %q",
					desc, token, lease, got, err, message)
			}
		})
	}
	wg.Wait()
	if d := k.cluster.True.Now().Sub(began); d > timeout+time.Second {
		k.cluster.Violationf("%s: Check took %v to fail", desc, d)
	}
}

// A client that knows only one follower checks tokens through an expiry, an election and quorum
// loss.
func TestCheckIsCorrectAcrossLeaderChange(t *testing.T) {
	explore(t, scenario{config: quick, cost: 4, run: func(c *Cluster) {
		const ttl = 3 * time.Second
		leader := c.Leader()
		follower := (leader + 1) % c.Size()
		k := c.Client("checker", ClientConfig{Nodes: []int{follower}})
		h := c.Client("holder", ClientConfig{}).acquire(10*time.Second, ttl)
		if h == nil {
			return
		}
		all := func(desc string) {
			k.wantState(desc, name, h.Token(), leases.TokenHeld, h.Token())
			k.wantState(desc, "unused name", h.Token(), leases.TokenEnded, 0)
			k.wantState(desc, name, h.Token()+1, leases.TokenNeverIssued, h.Token())
			k.wantState(desc, "unused name", h.Token()+1, leases.TokenNeverIssued, 0)
			k.wantState(desc, name, tokens.Max, leases.TokenNeverIssued, h.Token())
		}
		all("initially")
		c.Crash(leader)
		all("after the leader crashed")
		c.checkHeld(h)

		c.Partition([]string{"holder"}, c.nodes(0, 1, 2))
		time.Sleep(leases.AddDrift(ttl) + 2*time.Second) // allow for a renewal in flight
		if got := k.wantState("expired", name, h.Token(), leases.TokenEnded,
			h.Token()); got.Reason != leases.ReasonExpired {
			c.Violationf("end reason is %v, want expired", got.Reason)
		}
		next := c.Client("next", ClientConfig{}).acquire(10*time.Second, 30*time.Second)
		if next == nil {
			return
		}
		k.wantState("held by another", name, h.Token(), leases.TokenSuperseded, next.Token())
		k.wantState("held by another", name, next.Token(), leases.TokenHeld, next.Token())

		c.Crash(3 - leader - follower)
		k.wantUnavailable("without a quorum", name, "", h.Token(), next.Token(), tokens.Max)
		c.Restart(leader)
		k.wantState("with a quorum again", name, next.Token(), leases.TokenHeld, next.Token())
		k.wantState("with a quorum again", name, h.Token(), leases.TokenSuperseded, next.Token())
	}, minCounts: someGrants})
}

// A deposed leader must not report a token as held, because its successor may have granted the name
// again.
var replacedLeader = scenario{
	config: quick,
	cost:   10,
	run: func(c *Cluster) {
		const ttl = 1500 * time.Millisecond
		c.makeFirstLeader()
		k := c.Client("checker", ClientConfig{Nodes: []int{0}})
		h := c.Client("holder", ClientConfig{}).acquire(10*time.Second, ttl)
		if h == nil {
			return
		}
		k.wantState("before", name, h.Token(), leases.TokenHeld, h.Token())
		c.Partition([]string{"holder"}, c.nodes(0, 1, 2))
		c.Partition(c.nodes(0), []string{"n2", "n3", "next"})
		next := c.Client("next", ClientConfig{Nodes: []int{1, 2}}).acquire(10*time.Second, 30*time.Second)
		if next == nil {
			return
		}
		c.Partition([]string{"checker"}, c.nodes(1, 2)) // or it would find the new leader
		k.wantUnavailable("by the former leader", name, "", h.Token(), next.Token())
		c.HealAll()
		k.wantState("after", name, h.Token(), leases.TokenSuperseded, next.Token())
	},
	minCounts: someGrants,
}

func TestDeposedLeaderCannotCheckTokens(t *testing.T) { explore(t, replacedLeader) }
func TestTokenCheckNeedsQuorumCheck(t *testing.T) {
	requireViolation(t, replacedLeader, rules.QuorumCheck, 0)
}

// During the grace period, Check can decide only reclaimed, superseded and never-issued tokens.
func TestCheckIsCorrectAcrossTakeover(t *testing.T) {
	explore(t, scenario{config: fullGraceConfig(), cost: 20, run: func(c *Cluster) {
		k := c.Client("checker", ClientConfig{})
		first := c.mustAcquire("first", "kept", 6*time.Second)
		old := first.Token()
		first.Release(context.Background())
		kept := c.mustAcquire("keeper", "kept", 6*time.Second)
		lost := c.mustAcquire("isolated", "lost", 6*time.Second)
		k.wantState("initially", "kept", old, leases.TokenSuperseded, kept.Token())
		c.Partition([]string{"isolated"}, c.nodes(0, 1, 2, 3))

		c.Crash(c.Leader())
		c.Crash(c.Leader())
		epoch := c.WaitMode(authority.Fallback).Epoch
		k.wantUnavailable("grace period", "lost", "grace period after the takeover in epoch", lost.Token())
		k.wantState("grace period", "lost", tokens.New(epoch, 1), leases.TokenNeverIssued, 0)
		k.wantState("grace period", "kept", kept.Token(), leases.TokenHeld, kept.Token())
		k.wantState("grace period", "kept", old, leases.TokenSuperseded, kept.Token())
		c.waitGrantable("in-fallback")
		if k.wantState("after the grace period", "lost", lost.Token(), leases.TokenEnded,
			0).Reason != leases.ReasonUnknown {
			c.Violationf("got an end reason for a lease that was dropped in the takeover")
		}
		taken := c.mustAcquire("next", "lost", 6*time.Second)
		k.wantState("granted again", "lost", lost.Token(), leases.TokenSuperseded, taken.Token())
		k.wantState("granted again", "lost", taken.Token(), leases.TokenHeld, taken.Token())
		k.wantState("granted again", "lost", taken.Token()+1, leases.TokenNeverIssued, taken.Token())
		c.CutArbiter(0, 1, 2, 3)
		k.wantUnavailable("without the arbiter", "lost", "", lost.Token(), taken.Token(), tokens.Max)
		c.HealArbiter()

		for i := range c.Size() {
			c.Restart(i)
		}
		c.WaitMode(authority.Raft)
		k.wantState("after failback", "lost", taken.Token(), leases.TokenHeld, taken.Token())
		k.wantState("after failback", "lost", lost.Token(), leases.TokenSuperseded, taken.Token())
		k.wantState("after failback", "kept", kept.Token(), leases.TokenHeld, kept.Token())
		k.wantState("after failback", "kept", tokens.Max, leases.TokenNeverIssued, kept.Token())
		c.checkHeld(kept)
		c.checkHeld(taken)
	}, minCounts: someGrants})
}

// Check must agree with the holders through partitions and leader changes.
func TestCheckAgreesWithHoldersUnderLoad(t *testing.T) {
	explore(t, scenario{config: quick, cost: 20, run: func(c *Cluster) {
		end := make(chan struct{})
		var working sync.WaitGroup
		for _, k := range []*Client{c.Client("a", ClientConfig{}), c.Client("b", ClientConfig{})} {
			working.Go(func() {
				for last := tokens.Token(0); ; last = k.acquireAndCheck(last) {
					select {
					case <-end:
						return
					default:
					}
				}
			})
		}
		for range 3 {
			time.Sleep(c.between(0, 2*time.Second))
			leader := c.Leader()
			c.Partition(c.nodes(leader), c.others(leader))
			time.Sleep(c.between(0, 2*time.Second))
			c.HealAll()
			c.Stop(c.Leader())
			time.Sleep(c.between(0, time.Second))
			for i := range c.Size() {
				c.Restart(i)
			}
		}
		close(end)
		working.Wait()
	}, minCounts: someGrants})
}

// acquireAndCheck holds the lease once, and checks its token and the previous one.
func (k *Client) acquireAndCheck(last tokens.Token) tokens.Token {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	h, err := k.Acquire(ctx, name, client.WithTTL(3*time.Second))
	if err != nil {
		return last
	}
	expect := func(desc string, token, minNewest tokens.Token, ok ...leases.TokenState) {
		c, err := k.Check(ctx, name, token)
		if err == nil && (!slices.Contains(ok, c.TokenState) || c.Newest < minNewest) &&
			(desc != "held" || h.Err() == nil) {
			k.cluster.Violationf("%s holds %v: token %v should be %s, got %+v", k.Name, h.Token(), token, desc, c)
		}
	}
	expect("held", h.Token(), h.Token(), leases.TokenHeld)
	if last != 0 {
		expect("superseded", last, h.Token(), leases.TokenSuperseded)
	}
	if h.Release(ctx) == nil {
		expect("released", h.Token(), h.Token(), leases.TokenEnded, leases.TokenSuperseded)
	}
	return h.Token()
}
