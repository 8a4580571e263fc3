package sim

import "slices"

// handsOver hands the domain from its delegate to one node.
func (s *Sim) handsOver(to int) stage {
	return do("the delegate hands over to "+nodeNames[to], func() { s.delegate().handOver(s.nodes[to]) })
}

// n2 replaces the delegation with a shorter one and crashes. The domain is free before a's lease
// expires (S35).
func replaceTTL(s *Sim) {
	s.profile.DomainTTLs = []float64{4}
	s.script(stages(
		s.settled(0),
		s.gets(a, delegated, 1, 3*s.lease),
		do("n2 has a short domain TTL", func() { s.profile.DomainTTLs = []float64{1} }),
		s.handsOver(2),
		s.wait(s.lease/10),
		do("n2 crashes, and b asks n0", func() {
			s.nodes[2].crash(false)
			s.connectOnly(b, 0)
		}),
		s.tries(b, delegated, s.lease/2, 2*s.lease),
	)...)
}

// A replacement in the grace period closes the shard before c has reclaimed its lease (S35).
func replaceInGrace(s *Sim) {
	ttl := 5 * s.lease
	neighbor := slices.IndexFunc(leaseNames[:], func(name string) bool {
		return s.shardOf(name) == s.shardOf(leaseNames[domain])
	})
	s.profile.DomainTTLs = []float64{5}
	s.script(stages(
		s.settled(0),
		s.gets(a, delegated, 1, s.lease),
		s.gets(c, neighbor, 0, ttl),
		do("c is cut off", func() { s.connectOnly(c) }),
		s.takeover(),
		when("n1 has reclaimed the domain", func() bool { return s.counts.Reclaimed > 0 }),
		s.handsOver(1),
		s.wait(s.lease/10),
		do("c reaches n1", func() {
			s.connectOnly(c, 1)
			s.clients[c].attempts[neighbor].renew()
		}),
		s.wait(s.lease/10),
	)...)
}
