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
	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// is asks what a token is worth until that is certain, and breaks a promise if it is
// something else.
func (k *Client) is(what, lease string, token tokens.Token, want leases.TokenState, newest tokens.Token) leases.CheckResult {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	got, err := k.Check(ctx, lease, token)
	if err != nil || got.TokenState != want || got.Newest != newest {
		k.cluster.Broken("%s: token %v of %q is said to be %+v, %v, want it %v and %v the newest", what, token, lease, got, err, want, newest)
	}
	return got
}

// uncertain breaks a promise if anything is said of one of the tokens, or if it takes
// longer than asked for to say that nothing is certain. The reason must say something.
func (k *Client) uncertain(what, lease, says string, all ...tokens.Token) {
	const patience = 2 * time.Second
	var asking sync.WaitGroup
	began := k.cluster.True.Now()
	for _, token := range all {
		asking.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			got, err := k.Check(ctx, lease, token)
			none := errors.Is(err, leases.ErrUnavailable) || errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrNotLeader)
			if !none || !strings.Contains(err.Error(), says) || got != (leases.CheckResult{}) {
				k.cluster.Broken("%s: token %v of %q is said to be %+v, %v, want no answer, and %q", what, token, lease, got, err, says)
			}
		})
	}
	asking.Wait()
	if d := k.cluster.True.Now().Sub(began); d > patience+time.Second {
		k.cluster.Broken("%s: it took %v to say that nothing is certain", what, d)
	}
}

// By a follower alone: through the end of a lease and of a leader, and without a quorum.
func TestCheckThroughLeaderChange(t *testing.T) {
	explore(t, scenario{config: quick, heavy: 4, run: func(c *Cluster) {
		const ttl = 3 * time.Second
		leader := c.Leader()
		follower := (leader + 1) % c.Size()
		k := c.Client("asks", ClientConfig{Nodes: []int{follower}})
		h := c.Client("holder", ClientConfig{}).acquire(10*time.Second, ttl)
		if h == nil {
			return
		}
		all := func(what string) {
			k.is(what, name, h.Token(), leases.TokenHeld, h.Token())
			k.is(what, "nobody holds it", h.Token(), leases.TokenEnded, 0)
			k.is(what, name, h.Token()+1, leases.TokenNeverIssued, h.Token())
			k.is(what, "nobody holds it", h.Token()+1, leases.TokenNeverIssued, 0)
			k.is(what, name, tokens.Max, leases.TokenNeverIssued, h.Token())
		}
		all("at first")
		c.Crash(leader)
		all("after the leader's end")
		c.kept(h)

		c.Partition([]string{"holder"}, c.nodes(0, 1, 2))
		time.Sleep(leases.AddDrift(ttl) + 2*time.Second) // a renewal that was on its way has arrived too
		if got := k.is("expired", name, h.Token(), leases.TokenEnded, h.Token()); got.Reason != leases.ReasonExpired {
			c.Broken("the lease ended so: %v, want expired", got.Reason)
		}
		next := c.Client("next", ClientConfig{}).acquire(10*time.Second, 30*time.Second)
		if next == nil {
			return
		}
		k.is("held by another", name, h.Token(), leases.TokenSuperseded, next.Token())
		k.is("held by another", name, next.Token(), leases.TokenHeld, next.Token())

		c.Crash(3 - leader - follower)
		k.uncertain("without a quorum", name, "", h.Token(), next.Token(), tokens.Max)
		c.Restart(leader)
		k.is("with a quorum again", name, next.Token(), leases.TokenHeld, next.Token())
		k.is("with a quorum again", name, h.Token(), leases.TokenSuperseded, next.Token())
	}, least: someGrants})
}

// A leader that has been replaced, and does not know it yet, says of no token that it is
// held: the name may have been granted anew. Its holder reaches nobody.
var replacedLeader = scenario{
	config: quick,
	heavy:  10,
	run: func(c *Cluster) {
		const ttl = 1500 * time.Millisecond
		c.lead()
		k := c.Client("asks", ClientConfig{Nodes: []int{0}})
		h := c.Client("holder", ClientConfig{}).acquire(10*time.Second, ttl)
		if h == nil {
			return
		}
		k.is("before", name, h.Token(), leases.TokenHeld, h.Token())
		c.Partition([]string{"holder"}, c.nodes(0, 1, 2))
		c.Partition(c.nodes(0), []string{"n2", "n3", "next"})
		next := c.Client("next", ClientConfig{Nodes: []int{1, 2}}).acquire(10*time.Second, 30*time.Second)
		if next == nil {
			return
		}
		k.uncertain("by the former leader", name, "", h.Token(), next.Token())
		c.HealAll()
		k.is("after", name, h.Token(), leases.TokenSuperseded, next.Token())
	},
	least: someGrants,
}

func TestCheckByAReplacedLeader(t *testing.T)           { explore(t, replacedLeader) }
func TestCheckByAReplacedLeaderNeedsRound(t *testing.T) { needs(t, replacedLeader, rules.QuorumCheck) }

// Through a takeover and a failback. In the grace it is certain what was reclaimed, what
// that supersedes and what nobody can have been handed out, and nothing else.
func TestCheckThroughTakeover(t *testing.T) {
	explore(t, scenario{config: arbitrated(), heavy: 20, run: func(c *Cluster) {
		k := c.Client("asks", ClientConfig{})
		first := c.keeper("first", "kept", 6*time.Second)
		old := first.Token()
		first.Release(context.Background())
		kept := c.keeper("keeper", "kept", 6*time.Second)
		lost := c.keeper("mute", "lost", 6*time.Second)
		k.is("at first", "kept", old, leases.TokenSuperseded, kept.Token())
		c.Partition([]string{"mute"}, c.nodes(0, 1, 2, 3))

		c.Crash(c.Leader())
		c.Crash(c.Leader())
		epoch := c.Mode(authority.Fallback).Epoch
		k.uncertain("in the grace", "lost", "grace period after the takeover in epoch", lost.Token())
		k.is("in the grace", "lost", tokens.New(epoch, 1), leases.TokenNeverIssued, 0)
		k.is("in the grace", "kept", kept.Token(), leases.TokenHeld, kept.Token())
		k.is("in the grace", "kept", old, leases.TokenSuperseded, kept.Token())
		c.grantable("in-fallback")
		if k.is("after the grace", "lost", lost.Token(), leases.TokenEnded, 0).Reason != leases.ReasonUnknown {
			c.Broken("it is said how a lease ended that nobody has seen end")
		}
		taken := c.keeper("taker", "lost", 6*time.Second)
		k.is("granted anew", "lost", lost.Token(), leases.TokenSuperseded, taken.Token())
		k.is("granted anew", "lost", taken.Token(), leases.TokenHeld, taken.Token())
		k.is("granted anew", "lost", taken.Token()+1, leases.TokenNeverIssued, taken.Token())
		c.CutArbiter(0, 1, 2, 3)
		k.uncertain("without the arbiter", "lost", "", lost.Token(), taken.Token(), tokens.Max)
		c.MendArbiter()

		for i := range c.Size() {
			c.Restart(i)
		}
		c.Mode(authority.Raft)
		k.is("after failback", "lost", taken.Token(), leases.TokenHeld, taken.Token())
		k.is("after failback", "lost", lost.Token(), leases.TokenSuperseded, taken.Token())
		k.is("after failback", "kept", kept.Token(), leases.TokenHeld, kept.Token())
		k.is("after failback", "kept", tokens.Max, leases.TokenNeverIssued, kept.Token())
		c.kept(kept)
		c.kept(taken)
	}, least: someGrants})
}

// Under load, through partitions and changes of the leader, no answer contradicts what
// holders know themselves.
func TestCheckUnderLoad(t *testing.T) {
	explore(t, scenario{config: quick, heavy: 20, run: func(c *Cluster) {
		end := make(chan struct{})
		var working sync.WaitGroup
		for _, k := range []*Client{c.Client("a", ClientConfig{}), c.Client("b", ClientConfig{})} {
			working.Go(func() {
				for last := tokens.Token(0); ; last = k.checkedTurn(last) {
					select {
					case <-end:
						return
					default:
					}
				}
			})
		}
		for range 3 {
			time.Sleep(c.some(0, 2*time.Second))
			leader := c.Leader()
			c.Partition(c.nodes(leader), c.others(leader))
			time.Sleep(c.some(0, 2*time.Second))
			c.HealAll()
			c.Stop(c.Leader())
			time.Sleep(c.some(0, time.Second))
			for i := range c.Size() {
				c.Restart(i)
			}
		}
		close(end)
		working.Wait()
	}, least: someGrants})
}

// checkedTurn holds the lease once, and checks its token and that of the turn before.
func (k *Client) checkedTurn(last tokens.Token) tokens.Token {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	h, err := k.Acquire(ctx, name, client.WithTTL(3*time.Second))
	if err != nil {
		return last
	}
	expect := func(what string, token, least tokens.Token, ok ...leases.TokenState) {
		c, err := k.Check(ctx, name, token)
		if err == nil && (!slices.Contains(ok, c.TokenState) || c.Newest < least) && (what != "held" || h.Err() == nil) {
			k.cluster.Broken("%s has %v: token %v, which is %s, is said to be %+v", k.Name, h.Token(), token, what, c)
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
