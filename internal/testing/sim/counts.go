package sim

import (
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/tokens"
)

// Counts says how often each notable thing happened in one or more runs.
//
// A run that passes proves little if it never left the protocol's normal state. The tests add up the
// counts of many seeds, and fail if something is too rare. No count affects a run.
//
// In Raft mode the Raft leader grants leases. In fallback mode any node does, through the registers
// of an external store, the arbiter. Its root register holds the mode, and an epoch that increases
// whenever the right to grant moves.
type Counts struct {
	Events int // steps, messages, timers and writes

	// Clients.
	Holds int // a client started to rely on a lease, or extended it
	Kept  int // holds in Raft mode with a token from at least two epochs earlier

	// Raft mode.
	Elections        int
	LeaderTransfers  int // a leader asked another voter to campaign
	Grants           int
	Breaks           int // leases that an operator broke
	Bumps            int // new epochs without a change of mode
	Ceilings         int // the longest allowed TTL rose or fell
	Unanimous        int // a leader began to serve on promises not to take over, not on arbiter writes
	InheritedWindows int // those times at which it was a new leader that had not yet written the arbiter
	Unacknowledged   int // committed ops whose outcome was reported as unknown

	// Entering fallback mode.
	Takeovers        int // unplanned changes of mode
	Forced           int // takeovers that an operator forced
	Handovers        int // planned changes of mode
	Graces           int // unforced takeovers that began a grace period, in which nothing new is granted
	GracesEnded      int
	Surveys          int // completed searches of the Raft logs for leases
	Surveyed         int // leases that they found
	Reclaimed        int // leases that their holders restored
	ReclaimsRejected int
	Expired          int // leases that a node saw expire in fallback mode

	// Returning to Raft mode.
	Failbacks    int // attempts
	Rebootstraps int // attempts with a new Raft group
	Imports      int // the leases were copied to the Raft log
	Abandoned    int // attempts that were given up

	// The arbiter.
	LateWrites         int // writes that took effect after their timeout
	BootstrapConflicts int // a node lost the race to claim the root register

	// Delegation.
	Delegations     int // a node became the delegate
	Inherited       int // those times at which it got leases from its predecessor
	DelegatedGrants int
}

// addHold counts a client's hold of token while the root register has the given value.
func (c *Counts) addHold(token tokens.Token, root *authority.Root) {
	c.Holds++

	// A trip to fallback mode and back takes two epochs. A token carries the epoch of its grant, so
	// one that is this old may have survived such a trip.
	if root.Mode == authority.Raft && token.Epoch()+2 <= root.RaftEpoch {
		c.Kept++
	}
}

// addOutcome counts the outcome of an op in a Raft log.
func (c *Counts) addOutcome(outcome table.Outcome) {
	switch outcome {
	case table.Granted:
		c.Grants++
	case table.Broken:
		c.Breaks++
	case table.Imported:
		c.Imports++
	}
}

// addReclaim counts the result of a reclaim. An error without an outcome, which leaves the zero
// value table.Ignored, is not a rejection.
func (c *Counts) addReclaim(res table.Result, err error) {
	switch {
	case err == nil && res.Outcome == table.Reclaimed:
		c.Reclaimed++
	case err == nil || res.Outcome != table.Ignored:
		c.ReclaimsRejected++
	}
}

// addRootChange counts what a write to the root register did.
func (c *Counts) addRootChange(before, after *authority.Root) {
	authorityChanged := after.Epoch != before.Epoch || after.Mode != before.Mode
	if authorityChanged && len(after.History) > 0 {
		c.addAuthorityChange(before, after)
	}

	sameFallbackEpoch := after.Mode == authority.Fallback && after.Epoch == before.Epoch
	if sameFallbackEpoch && after.GraceDone && !before.GraceDone {
		c.GracesEnded++
	}

	if after.CeilingMs != before.CeilingMs {
		c.Ceilings++
	}
}

// addAuthorityChange counts a new epoch or mode by the latest reason in the register's history.
func (c *Counts) addAuthorityChange(before, after *authority.Root) {
	latest := after.History[len(after.History)-1]

	switch latest.Reason {
	case authority.Takeover, authority.Unstable:
		c.Takeovers++
		if !after.GraceDone {
			c.Graces++
		}
	case authority.Forced:
		c.Takeovers++
		c.Forced++
	case authority.Abandoned:
		c.Abandoned++
	case authority.Handover:
		c.Handovers++
	case authority.Bump, authority.Raised:
		c.Bumps++
	case authority.Failback:
		c.Failbacks++
		if after.Group != before.Group {
			c.Rebootstraps++
		}
	}
}

// add adds the counts of another run. It must list every field of Counts.
func (c *Counts) add(other Counts) {
	c.Events += other.Events
	c.Elections += other.Elections
	c.LeaderTransfers += other.LeaderTransfers
	c.Grants += other.Grants
	c.Holds += other.Holds
	c.Expired += other.Expired
	c.Kept += other.Kept
	c.Takeovers += other.Takeovers
	c.Forced += other.Forced
	c.Graces += other.Graces
	c.GracesEnded += other.GracesEnded
	c.Handovers += other.Handovers
	c.Failbacks += other.Failbacks
	c.Imports += other.Imports
	c.Abandoned += other.Abandoned
	c.Rebootstraps += other.Rebootstraps
	c.Reclaimed += other.Reclaimed
	c.ReclaimsRejected += other.ReclaimsRejected
	c.Surveys += other.Surveys
	c.Surveyed += other.Surveyed
	c.Unacknowledged += other.Unacknowledged
	c.Breaks += other.Breaks
	c.Bumps += other.Bumps
	c.Ceilings += other.Ceilings
	c.Unanimous += other.Unanimous
	c.InheritedWindows += other.InheritedWindows
	c.Delegations += other.Delegations
	c.DelegatedGrants += other.DelegatedGrants
	c.Inherited += other.Inherited
	c.LateWrites += other.LateWrites
	c.BootstrapConflicts += other.BootstrapConflicts
}
