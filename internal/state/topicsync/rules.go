package topicsync

import "github.com/coordd/coordd/vclock"

// brokenRules holds the rule switches. Tests set a field to enable the faulty behavior.
type brokenRules struct {
	vectors    bool // positions cannot have gaps
	nodeClock  bool // a message depends on everything its member has
	anyOrder   bool // members send and append messages in any order
	noFloors   bool // digests omit the floor
	noBackfill bool // readers miss locally discarded messages even if a peer has them
	noDedup    bool // retried messages are not deduplicated
	nonMembers bool // non-members accept and confirm messages

	noSavedFloor bool // a restart forgets the floor
	alwaysIntact bool // a member that restarted empty counts toward CaughtUp
	lostIfBehind bool // messages are reported as lost although a member did not respond
}

// vector fills the gaps in c if b.vectors is set.
func (b brokenRules) vector(c vclock.Context) vclock.Context {
	if !b.vectors {
		return c
	}
	var filled []vclock.Interval
	for i := range c.All() {
		filled = append(filled, vclock.Interval{Actor: i.Actor, From: 1, To: i.To})
	}
	return vclock.NewContext(filled...)
}
