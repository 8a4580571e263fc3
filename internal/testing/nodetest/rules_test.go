package nodetest

import (
	"context"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

// name is the lease that the clients compete for.
const name = "x"

// acquire waits up to d for the lease. It returns nil on failure.
func (k *Client) acquire(d, ttl time.Duration) *Hold {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	defer cancel()
	h, err := k.Acquire(ctx, name, client.WithTTL(ttl))
	if err != nil {
		k.cluster.Logf("%s failed to acquire: %v", k.Name, err)
		return nil
	}
	k.cluster.Logf("%s has token %v", k.Name, h.Token())
	return h
}

// connect finds the leader, so that the first request goes straight to it.
func (k *Client) connect() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if _, err := k.Info(ctx); err != nil {
		k.cluster.t.Fatal(err)
	}
}

// nodes returns the hosts of the given nodes.
func (c *Cluster) nodes(indexes ...int) (hosts []string) {
	for _, i := range indexes {
		hosts = append(hosts, c.Host(i))
	}
	return hosts
}

// cutAll cuts every link from the hosts in from to those in to.
func (c *Cluster) cutAll(from, to []string) {
	for _, f := range from {
		for _, t := range to {
			c.Cut(f, t)
		}
	}
}

func (c *Cluster) healAll(from, to []string) {
	for _, f := range from {
		for _, t := range to {
			c.Heal(f, t)
		}
	}
}

func waitRenewal(h *Hold) {
	select {
	case <-h.Renewed():
	default:
	}
	select {
	case <-h.Renewed():
	case <-h.Done():
	}
}

var someGrants = history.Counts{Grants: 1}

// quick has elections that are much shorter than the scenarios' TTLs.
var quick = Config{ElectionTimeout: 300 * time.Millisecond}

// A deposed leader decides to expire a lease that the new leader is renewing. It is re-elected
// before the expiry is proposed (S41).
var staleExpiry = scenario{
	config: quick,
	run: func(c *Cluster) {
		const ttl = 4 * time.Second
		c.makeFirstLeader()
		a, b := c.Client("a", ClientConfig{}), c.Client("b", ClientConfig{})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		waitRenewal(held)
		time.Sleep(c.between(0, time.Second))
		c.HoldProposals(0)
		c.Partition(c.nodes(0), []string{"n2", "n3", "a", "b"})
		time.Sleep(leases.AddDrift(ttl) + c.between(50*time.Millisecond, 500*time.Millisecond))
		c.HealAll()
		go b.acquire(20*time.Second, ttl)
		time.Sleep(c.between(300*time.Millisecond, time.Second))
		second := c.Leader()
		c.Stop(second) // leadership goes to node 0, the first up-to-date voter
		time.Sleep(c.between(50*time.Millisecond, 300*time.Millisecond))
		c.ReleaseProposals(0)
		time.Sleep(2 * ttl)
		c.Restart(second)
		time.Sleep(ttl)
	},
	minCounts: someGrants,
}

func TestExpiryFromEarlierTermIsIgnored(t *testing.T) { explore(t, staleExpiry) }
func TestStaleExpiryNeedsDecidedTerm(t *testing.T) {
	requireViolation(t, staleExpiry, rules.DecidedTerm, 0)
}

// A voter's response to a quorum check is delayed until it has elected another leader. A renewal
// that arrived in between must not rely on it (S19).
var staleQuorumCheck = scenario{
	config: quick,
	run: func(c *Cluster) {
		const ttl = 5 * time.Second
		c.makeFirstLeader()
		c.Net.Break(c.Host(0), c.Host(1)) // reset connections from earlier terms
		a, b := c.Client("a", ClientConfig{Nodes: []int{0}}), c.Client("b", ClientConfig{Nodes: []int{1, 2}})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		c.Partition([]string{"b"}, c.nodes(0))
		c.Partition([]string{"a"}, c.nodes(1, 2))
		waitRenewal(held)
		time.Sleep(timing.RenewInterval(ttl)*9/10 - 50*time.Millisecond) // just before the next renewal
		// The leader receives nothing from now on, but its request still reaches one voter.
		c.cutAll(c.nodes(1, 2), c.nodes(0))
		c.Cut(c.Host(0), c.Host(2))
		time.Sleep(c.between(230*time.Millisecond, 300*time.Millisecond))
		c.Cut(c.Host(0), c.Host(1))
		go b.acquire(15*time.Second, ttl)
		time.Sleep(c.between(2*time.Second, 3*time.Second))
		c.Heal(c.Host(1), c.Host(0)) // deliver the voter's old response
		time.Sleep(2 * ttl)
		c.HealAll()
		time.Sleep(time.Second)
	},
	minCounts: someGrants,
}

func TestRenewalIgnoresEarlierQuorumCheck(t *testing.T) { explore(t, staleQuorumCheck) }
func TestRenewalNeedsQuorumCheckFreshness(t *testing.T) {
	requireViolation(t, staleQuorumCheck, rules.QuorumCheckFreshness, 0)
}

// The leader is partitioned together with a nonvoter, which must not count toward a quorum (S43).
var nonVoter = scenario{
	config: Config{Spare: 1, ElectionTimeout: quick.ElectionTimeout},
	run: func(c *Cluster) {
		const ttl = 3 * time.Second
		c.makeFirstLeader()
		a, b := c.Client("a", ClientConfig{Nodes: []int{0}}), c.Client("b", ClientConfig{Nodes: []int{1, 2}})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		c.Start(3)
		c.eventually("the new node is a nonvoter", func() bool {
			for _, m := range c.Node(0).Status().Members {
				if m.Name == c.Host(3) {
					return !m.Voter
				}
			}
			return false
		})
		time.Sleep(c.between(50*time.Millisecond, time.Second))
		c.Partition([]string{"n1", "n4", "a"}, []string{"n2", "n3", "b"})
		b.acquire(10*time.Second, ttl)
		time.Sleep(ttl)
		c.HealAll()
		time.Sleep(time.Second)
	},
	minCounts: someGrants,
}

func TestNonVoterDoesNotCountTowardQuorum(t *testing.T) { explore(t, nonVoter) }
func TestNonVoterNeedsQuorumCheckVoters(t *testing.T) {
	requireViolation(t, nonVoter, rules.QuorumCheckVoters, 0)
}

// The response to an acquire is lost and a much later retry succeeds. The client must measure the
// TTL from its first request (S40).
var lateRetry = scenario{
	run: func(c *Cluster) {
		ttl := []time.Duration{5 * time.Second, 60 * time.Second}[c.Rand.IntN(2)]
		a, b := c.Client("a", ClientConfig{Tamper: c.misbehave}), c.Client("b", ClientConfig{})
		a.connect()
		b.connect()
		all := c.nodes(0, 1, 2)
		c.cutAll(all, []string{"a"})
		go a.acquire(2*ttl, ttl)
		time.Sleep(c.between(100*time.Millisecond, time.Second))
		go b.acquire(3*ttl, ttl)
		time.Sleep(c.between(ttl/4, ttl))
		c.healAll(all, []string{"a"})
		time.Sleep(2 * ttl)
	},
	minCounts: someGrants,
}

func TestLateRetryDoesNotExtendLease(t *testing.T) { explore(t, lateRetry) }
func TestLateRetryNeedsFirstSend(t *testing.T)     { requireViolation(t, lateRetry, rules.FirstSend, 1) }

// A queued grant has a short first deadline, so the client must confirm it before use. In some runs
// the client misses the grant and learns of it from a retry (S45).
var queuedGrant = scenario{
	run: func(c *Cluster) {
		ttl := []time.Duration{5 * time.Second, 60 * time.Second}[c.Rand.IntN(2)]
		wait := []time.Duration{time.Second, ttl / 2, 2 * ttl}[c.Rand.IntN(3)]
		c.Logf("ttl %v, wait %v", ttl, wait)
		cfg := ClientConfig{Tamper: c.misbehave}
		a, b, d := c.Client("a", cfg), c.Client("b", cfg), c.Client("d", cfg)
		first := a.acquire(10*time.Second, ttl)
		if first == nil {
			return
		}
		go b.acquire(4*ttl, ttl)
		time.Sleep(100 * time.Millisecond)
		go d.acquire(6*ttl, ttl)
		time.Sleep(wait)
		if c.Rand.IntN(3) > 0 {
			all, lost := c.nodes(0, 1, 2), c.Rand.IntN(3) > 0
			c.cutAll(all, []string{"b"})
			if c.Rand.IntN(2) == 0 {
				c.cutAll([]string{"b"}, all)
			}
			time.AfterFunc(c.between(500*time.Millisecond, 8*time.Second), func() {
				for _, n := range all {
					if lost { // also drop the responses in flight
						c.Net.Break(n, "b")
					}
				}
				c.HealAll()
			})
		}
		ctx, cancel := context.WithTimeout(context.Background(), ttl)
		defer cancel()
		first.Release(ctx)
		c.Logf("a has released")
		time.Sleep(10*time.Second + ttl/2)
	},
	minCounts: history.Counts{Grants: 2},
}

func TestQueuedGrantIsConfirmedBeforeUse(t *testing.T) { explore(t, queuedGrant) }
func TestQueuedGrantNeedsConfirm(t *testing.T)         { requireViolation(t, queuedGrant, rules.Confirm, 6) }

func TestQueuedGrantNeedsWaitedRepeats(t *testing.T) {
	requireViolation(t, queuedGrant, rules.WaitedRepeats, 6)
}

// The caller cancels an acquire. The grant reaches it before its withdrawal reaches the node (S47).
var withdrawn = scenario{
	run: func(c *Cluster) {
		const ttl = 12 * time.Second
		var backend leases.Backend
		a := c.Client("a", ClientConfig{Tamper: func(b leases.Backend) leases.Backend {
			backend = &misbehavingClient{Backend: b, rules: c.cfg.Rules, session: leases.ID{1}}
			return backend
		}})
		b := c.Client("b", ClientConfig{})
		second, err := backend.Open(c.t.Context(), leases.ID{1}, "", func(leases.Event) {})
		if err != nil {
			c.t.Fatal(err)
		}
		defer second.Close()
		a.connect()
		b.connect()
		all, alone := c.nodes(0, 1, 2), []string{"a"}
		c.cutAll(all, alone)
		gaveUp := c.between(50*time.Millisecond, 500*time.Millisecond)
		if c.cfg.Rules.On(rules.AttemptFinal) {
			go a.acquire(gaveUp, ttl)
		} else { // a withdraws its attempt, but still accepts a grant
			go a.acquire(ttl, ttl)
			time.AfterFunc(gaveUp, func() { second.Withdraw(c.t.Context(), name, repeatedAttempt) })
		}
		time.Sleep(gaveUp / 2)
		go b.acquire(3*ttl, ttl)
		time.Sleep(gaveUp/2 - time.Millisecond)
		c.cutAll(alone, all)
		time.Sleep(c.between(10*time.Millisecond, 900*time.Millisecond))
		c.healAll(all, alone)
		time.Sleep(c.between(10*time.Millisecond, 500*time.Millisecond))
		c.HealAll()
		time.Sleep(ttl)
	},
	minCounts: someGrants,
}

func TestGrantAfterWithdrawalIsIgnored(t *testing.T) { explore(t, withdrawn) }
func TestWithdrawalNeedsAttemptFinal(t *testing.T) {
	requireViolation(t, withdrawn, rules.AttemptFinal, 0)
}

// A release is delayed in the network while the same client acquires the name again (S47).
var releasedLate = scenario{
	run: func(c *Cluster) {
		const ttl = 10 * time.Second
		late := &delayingBackend{}
		a := c.Client("a", ClientConfig{
			Backend: func(b leases.Backend) leases.Backend { late.Backend = b; return late },
			Tamper:  c.misbehave,
		})
		b := c.Client("b", ClientConfig{})
		held := a.acquire(10*time.Second, ttl)
		if held == nil {
			return
		}
		time.Sleep(c.between(0, ttl))
		late.hold(c.between(500*time.Millisecond, 4*time.Second))
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		held.Release(ctx)
		cancel()
		c.Logf("a has sent its release")
		go b.acquire(2*ttl, ttl)
		if c.Rand.IntN(2) == 0 {
			time.Sleep(c.between(0, time.Second))
		}
		go a.acquire(2*ttl, ttl)
		time.Sleep(2 * ttl)
		late.pending.Wait()
	},
	minCounts: someGrants,
}

func TestSafeWithDelayedRelease(t *testing.T) { explore(t, releasedLate) }
func TestDelayedReleaseNeedsAttemptFinal(t *testing.T) {
	requireViolation(t, releasedLate, rules.AttemptFinal, 0)
}

// Two processes use the same session ID (S52).
var reusedSession = scenario{
	run: func(c *Cluster) {
		const ttl = 5 * time.Second
		cfg := ClientConfig{Owner: "a", Tamper: func(b leases.Backend) leases.Backend {
			return &misbehavingClient{Backend: b, rules: c.cfg.Rules, session: leases.ID{1}}
		}}
		a, b := c.Client("a", cfg), c.Client("b", cfg)
		go a.acquire(10*time.Second, ttl)
		time.Sleep(c.between(0, 20*time.Millisecond))
		if c.Rand.IntN(2) == 0 {
			time.Sleep(c.between(0, ttl))
		}
		if c.Rand.IntN(2) == 0 { // the first process hangs
			c.Partition([]string{"a"}, c.nodes(0, 1, 2))
		}
		b.acquire(3*ttl, ttl)
		time.Sleep(ttl)
	},
	minCounts: someGrants,
}

func TestSafeWithReusedSessionID(t *testing.T) { explore(t, reusedSession) }
func TestReusedSessionNeedsAttemptRandom(t *testing.T) {
	requireViolation(t, reusedSession, rules.AttemptRandom, 0)
}
