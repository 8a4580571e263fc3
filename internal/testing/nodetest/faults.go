package nodetest

import (
	"context"
	"time"
)

// Partition cuts the links between two groups of hosts, both ways.
func (c *Cluster) Partition(a, b []string) {
	c.Logf("partition %v | %v", a, b)
	c.Net.Partition(a, b)
}

// Cut drops traffic in one direction of a link until Heal or HealAll.
func (c *Cluster) Cut(from, to string) {
	c.Logf("cut %s → %s", from, to)
	c.Net.Cut(from, to)
}

// Heal restores one direction of a link.
func (c *Cluster) Heal(from, to string) {
	c.Logf("heal %s → %s", from, to)
	c.Net.Heal(from, to)
}

// HealAll restores all links.
func (c *Cluster) HealAll() {
	c.Logf("heal all")
	c.Net.HealAll()
}

// Pause simulates SIGSTOP by freezing node i's network, disk and clock. The Raft library's timers
// keep running, so use a long election timeout if the node should remain leader.
func (c *Cluster) Pause(i int) {
	m := c.members[i]
	if m.node.Load() == nil || m.paused.Load() {
		return
	}
	c.Logf("pause %s", m.host)
	m.paused.Store(true)
	m.clock.Pause()
	m.writes.close()
	c.Net.Pause(m.host)
}

// Resume undoes Pause.
func (c *Cluster) Resume(i int) {
	m := c.members[i]
	if !m.paused.Load() {
		return
	}
	c.Logf("resume %s", m.host)
	m.paused.Store(false)
	m.clock.Resume()
	m.writes.open()
	c.Net.Resume(m.host)
}

// Crash simulates SIGKILL. Node i's connections are reset and its pending disk writes are lost.
func (c *Cluster) Crash(i int) {
	m := c.members[i]
	if m.node.Load() == nil {
		return
	}
	c.Logf("crash %s", m.host)
	c.Net.Crash(m.host)
	m.writes.kill()
	m.proposals.kill()
	m.clock.Resume()
	dead := m.node.Swap(nil)
	m.paused.Store(false)
	c.crashed.Go(func() { c.closeNode(dead) })
}

// SetElectionTimeout sets the election timeout for later starts of node i.
func (c *Cluster) SetElectionTimeout(i int, d time.Duration) {
	c.members[i].electionTimeout = d
}

// Restart starts node i if it is down.
func (c *Cluster) Restart(i int) {
	if c.Node(i) != nil {
		return
	}
	c.Logf("restart %s", c.Host(i))
	c.Start(i)
}

// Wipe erases the disk of node i, which must be down.
func (c *Cluster) Wipe(i int) {
	c.Logf("wipe %s", c.Host(i))
	fresh := newDisk()
	fresh.archive = c.members[i].disk.archive
	c.members[i].disk = fresh
}

// Stop shuts node i down gracefully. A leader transfers leadership first.
func (c *Cluster) Stop(i int) {
	m := c.members[i]
	if m.node.Load() == nil {
		return
	}
	c.Logf("stop %s", m.host)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if err := m.node.Load().Close(ctx); err != nil {
		c.Logf("stop %s: %v", m.host, err)
	}
	m.node.Store(nil)
}

// StallDisk blocks writes to node i's disk until UnstallDisk.
func (c *Cluster) StallDisk(i int) {
	c.Logf("stall the disk of %s", c.Host(i))
	c.members[i].writes.close()
}

// UnstallDisk lets the blocked writes complete.
func (c *Cluster) UnstallDisk(i int) {
	c.Logf("unstall the disk of %s", c.Host(i))
	c.members[i].writes.open()
}

// SlowDisk makes each write to node i's disk take d longer. It is safe for concurrent use.
func (c *Cluster) SlowDisk(i int, d time.Duration) { c.members[i].disk.slowdown.Store(int64(d)) }

// HoldProposals blocks node i's proposals before they reach the Raft log, as if the proposing
// goroutine were not scheduled.
func (c *Cluster) HoldProposals(i int) {
	c.Logf("hold the proposals of %s", c.Host(i))
	c.members[i].proposals.close()
}

// ReleaseProposals undoes HoldProposals.
func (c *Cluster) ReleaseProposals(i int) {
	c.Logf("release the proposals of %s", c.Host(i))
	c.members[i].proposals.open()
}

// SkewClock sets the rate of node i's clock. Rates from 0.995 to 1.005 are within the allowed
// drift.
func (c *Cluster) SkewClock(i int, rate float64) {
	c.Logf("the clock of %s runs at %v", c.Host(i), rate)
	c.members[i].clock.SetRate(rate)
}
