package sim

import (
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/holder"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

// Scripts of reclaims and of the grace: see scripts_test.go.

// z is a name of the same shard as x.
const z = 2

// claims lets a client present a lease at a node that nobody has granted it: it is broken,
// or its clock is. It believes in it once it has the answer.
func (s *Sim) claims(client, name, node int, token tokens.Token, ttl time.Duration) stage {
	return do(s.clients[client].name+" claims "+leaseNames[name]+" under "+show(token), func() {
		c := s.clients[client]
		s.only(client, node)
		at := &attempt{c: c, name: name, id: nonce(c.rng), ttl: ttl, holder: holder.New(leaseNames[name], ttl, s.rules)}
		at.holder.Attempted(c.clock())
		at.holder.Granted(leases.Grant{Token: token, Waited: true}, c.clock())
		c.now[name] = at
		at.send(reclaim, s.root.Epoch)
	})
}

// registers is the case once a node serves them.
func (s *Sim) registers(i int) stage {
	return when(nodeNames[i]+" serves the registers", func() bool { return s.nodes[i].registers.regime.Epoch == s.root.Epoch })
}

// S14: a claims a lease under a token of the epoch, that nobody has granted yet.
func reclaimEarlier(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		s.registers(1),
		s.claims(a, x, 1, tokens.New(2, 1000), s.lease),
		s.wait(s.lease/10),
		do("a gives x back", func() { s.clients[a].now[x].giveBack(release) }),
		when("the grace is over", func() bool { return s.root.GraceDone }),
		s.gets(b, x, 1, s.lease),
		s.wait(s.lease/10),
	)...)
}

// S14: a claims a lease whose TTL is beyond the ceiling. It comes back into Raft, and the
// next grace is as short as the ceiling.
func reclaimCeiling(s *Sim) {
	s.script(stages(
		s.settled(0),
		s.takeover(),
		s.registers(1),
		s.claims(a, x, 1, tokens.New(1, 1000), 6*s.lease),
		s.wait(s.lease/10),
		do("all hear each other, and nobody can raise the ceiling", func() {
			for i := range s.nodes {
				s.hold(i, rootKey, func(data []byte) bool {
					root, err := authority.DecodeRoot(data)
					return err == nil && root.CeilingMs > s.params.MinGraceMs
				})
			}
			s.unite()
			s.nodes[0].start()
		}),
		when("Raft is back", s.mode(authority.Raft)),
		stage{what: "n0 leads", when: func() bool { s.lead(0); return s.serving(0) }},
		do("a asks n0", func() {
			s.only(a, 0)
			s.clients[a].now[x].renew()
		}),
		s.wait(s.lease/20),
		do("a is cut off", func() { s.only(a) }),
		s.takeover(),
		when("the grace is over", func() bool { return s.root.GraceDone }),
		do("b asks n1", func() { s.only(b, 1) }),
		s.tries(b, x, s.lease, s.lease/2),
	)...)
}

// A lease that is held is reclaimed under a lower token, by whoever had it before.
func reclaimHigher(s *Sim) {
	ttl := 5 * s.lease
	var before *attempt
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		do("a gives x back", func() {
			before = s.clients[a].now[x]
			before.giveBack(release)
		}),
		s.wait(s.lease/10),
		s.gets(b, x, 0, ttl),
		s.takeover(),
		s.reclaims(b, x, 1),
		do("a reclaims what it had", func() {
			s.clients[a].now[x] = before
			s.nodes[1].handle(s.late(a, x, s.root.Epoch))
		}),
		s.wait(s.lease/10),
	)...)
}

// S57: a has reclaimed x in the grace; a copy comes when b has got another name of that
// shard.
func reclaimAgain(s *Sim) {
	var copied *request
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("a's reclaim is copied", func() { copied = s.late(a, x, s.root.Epoch) }),
		when("the grace is over", func() bool { return s.root.GraceDone }),
		s.gets(b, z, 1, s.lease),
		s.arrives(&copied, 1),
		s.wait(s.lease/10),
	)...)
}

// S49: a hands x on to b in the grace, before c has reclaimed another name of the shard.
func transferFresh(s *Sim) {
	ttl := 5 * s.lease
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, ttl),
		s.gets(c, z, 0, ttl),
		do("c is cut off", func() { s.only(c) }),
		s.takeover(),
		s.reclaims(a, x, 1),
		do("b waits for x", func() {
			s.only(b, 1)
			s.take(b, x, ttl, true)
		}),
		s.wait(s.lease/10),
		do("a hands x on", func() { s.clients[a].now[x].giveBack(transfer) }),
		s.wait(s.lease/10),
		do("c reaches n1", func() {
			s.only(c, 1)
			s.clients[c].now[z].renew()
		}),
		s.wait(s.lease/10),
	)...)
}

// S56: n2 has read the shard before n0, which hands over, writes x into it, and hears of
// that only when the grace is over.
func freshReading(s *Sim) {
	n2, key := s.nodes[2], 1+s.shardOf(leaseNames[x])
	var tell, free func()
	s.script(stages(
		s.settled(0),
		s.gets(a, x, 0, s.lease),
		s.wait(s.lease*11/10),
		do("n0 hands over, and its writes of the shards hang", func() {
			free = s.hold(0, key, func([]byte) bool { return true })
			s.handOver(0)
		}),
		s.registers(2),
		do("a asks n2, which reads the shard, and the answer hangs", func() {
			s.arbiter.unheard = func(n *node, k int, t func()) bool {
				if n != n2 || k != key || tell != nil {
					return false
				}
				tell = t
				return true
			}
			s.only(a, 2)
			s.clients[a].now[x].renew()
		}),
		when("n2 has read it, and n0 has tried to write it", func() bool { return tell != nil && s.kept > 0 }),
		do("n0's write takes effect", func() { free() }),
		when("n2 knows that the grace is over", func() bool { return n2.registers.regime.GraceDone }),
		do("n2 hears what it has read", func() { tell() }),
		s.wait(s.lease/10),
	)...)
}
