package sim

import (
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Scripts for reclaims and the grace period. See scripts_test.go.

// z is a name in the same shard as x.
const z = 2

// forgesReclaim makes a faulty client reclaim a lease that it was never granted.
func (s *Sim) forgesReclaim(client, name, node int, token tokens.Token, ttl time.Duration) stage {
	return do(s.clients[client].name+" reclaims "+leaseNames[name]+" with forged token "+formatToken(token), func() {
		c := s.clients[client]
		s.connectOnly(client, node)
		at := &attempt{
			client: c,
			name:   name,
			id:     nonce(c.rng),
			ttl:    ttl,
			holder: holder.New(leaseNames[name], ttl, s.rules),
		}
		at.holder.Attempted(c.clock())
		at.holder.Granted(leases.Grant{Token: token, Waited: true}, c.clock())
		c.attempts[name] = at
		at.send(reclaim, s.root.Epoch)
	})
}

// servesFallback waits until node i serves the current fallback epoch.
func (s *Sim) servesFallback(i int) stage {
	return when(nodeNames[i]+" serves in fallback mode", func() bool {
		return s.nodes[i].fallback.cfg.Epoch == s.root.Epoch
	})
}

// Client b reclaims a's lease with a higher token that it made up (S80).
func reclaimProof(s *Sim) {
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		s.forgesReclaim(b, x, 1, tokens.New(1, 1000), ttl),
		s.wait(s.lease/10),
	)...)
}

// Client a reclaims with a token of the current epoch that has not been issued yet (S14).
func reclaimEarlier(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		s.servesFallback(1),
		s.forgesReclaim(a, x, 1, tokens.New(2, 1000), s.lease),
		s.wait(s.lease/10),
		do("a releases x", func() { s.clients[a].attempts[x].relinquish(release) }),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		s.gets(b, x, 1, s.lease),
		s.wait(s.lease/10),
	)...)
}

// Client a reclaims with a TTL above the ceiling, so its lease outlasts the next grace period
// (S14).
func reclaimCeiling(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		s.servesFallback(1),
		s.forgesReclaim(a, x, 1, tokens.New(1, 1000), 6*s.lease),
		s.wait(s.lease/10),
		do("partitions heal, but writes that raise the ceiling hang", func() {
			for i := range s.nodes {
				s.delayWrites(i, rootKey, func(data []byte) bool {
					root, err := authority.DecodeRoot(data)
					return err == nil && root.CeilingMs > s.params.MinGraceMs
				})
			}
			s.reconnectAll()
			s.nodes[0].start()
		}),
		when("failback has finished", s.mode(authority.Raft)),
		stage{desc: "n0 leads", when: func() bool { s.lead(0); return s.serving(0) }},
		do("a switches to n0", func() {
			s.connectOnly(a, 0)
			s.clients[a].attempts[x].renew()
		}),
		s.wait(s.lease/20),
		do("a is cut off", func() { s.connectOnly(a) }),
		s.takeover(),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		do("b switches to n1", func() { s.connectOnly(b, 1) }),
		s.tries(b, x, s.lease, s.lease/2),
	)...)
}

// The previous holder reclaims a held name with its lower token.
func reclaimHigher(s *Sim) {
	ttl := 5 * s.lease
	var before *attempt
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		do("a releases x", func() {
			before = s.clients[a].attempts[x]
			before.relinquish(release)
		}),
		s.wait(s.lease/10),
		s.gets(b, x, 0, ttl),
		s.takeover(),
		s.reclaims(b, x, 1),
		do("a reclaims its old lease", func() {
			s.clients[a].attempts[x] = before
			s.nodes[1].handle(s.delayedReclaim(a, x, s.root.Epoch))
		}),
		s.wait(s.lease/10),
	)...)
}

// A duplicate of a's reclaim arrives after a grant to b has closed the shard (S57).
func reclaimAgain(s *Sim) {
	var copied *request
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("a's reclaim is duplicated", func() { copied = s.delayedReclaim(a, x, s.root.Epoch) }),
		when("the grace period has ended", func() bool { return s.root.GraceDone }),
		s.gets(b, z, 1, s.lease),
		s.arrives(&copied, 1),
		s.wait(s.lease/10),
	)...)
}

// Client a transfers x during the grace period, before c reclaims a name in the same shard (S49).
func transferInGrace(s *Sim) {
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.gets(c, z, 0, ttl),
		do("c is cut off", func() { s.connectOnly(c) }),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("b waits for x", func() {
			s.connectOnly(b, 1)
			s.acquire(b, x, ttl, true)
		}),
		s.wait(s.lease/10),
		do("a transfers x", func() { s.clients[a].attempts[x].relinquish(transfer) }),
		s.wait(s.lease/10),
		do("c reaches n1", func() {
			s.connectOnly(c, 1)
			s.clients[c].attempts[z].renew()
		}),
		s.wait(s.lease/10),
	)...)
}

// n2 reads a shard before n0's handover writes x to it. The response arrives after the grace period
// has ended (S56).
func readAfterGrace(s *Sim) {
	n2, key := s.nodes[2], 1+s.shardOf(leaseNames[x])
	var deliver, free func()
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, s.lease),
		s.wait(s.lease*11/10),
		do("n0 hands over, and its writes of the shards hang", func() {
			free = s.delayWrites(0, key, func([]byte) bool { return true })
			s.handOver(0)
		}),
		s.servesFallback(2),
		do("a renews at n2, whose read response is delayed", func() {
			s.arbiter.delayRead = func(n *node, k int, t func()) bool {
				if n != n2 || k != key || deliver != nil {
					return false
				}
				deliver = t
				return true
			}
			s.connectOnly(a, 2)
			s.clients[a].attempts[x].renew()
		}),
		when("n2 has read it, and n0 has tried to write it", func() bool {
			return deliver != nil && s.delayedWrites > 0
		}),
		do("n0's write takes effect", func() { free() }),
		when("n2 knows that the grace period has ended", func() bool { return n2.fallback.cfg.GraceDone }),
		do("n2 receives the read response", func() { deliver() }),
		s.wait(s.lease/10),
	)...)
}
