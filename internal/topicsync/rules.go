package topicsync

import "github.com/coordd/coordd/vclock"

// breach names rules that a test breaks, to show that each is needed.
type breach struct {
	vectors   bool // positions without holes
	nodeClock bool // a message is after all that its member has
	anyOrder  bool // members pull, and join, in any order
	noFloors  bool // nobody tells what was dropped
	ownFloors bool // a reader misses what this member has dropped, whoever keeps it
	noRepeats bool // a message that was published again is another
	strangers bool // who is no member publishes, and confirms for the others
}

// vector fills the holes of a position, where that rule is broken.
func (b breach) vector(c vclock.Context) vclock.Context {
	if !b.vectors {
		return c
	}
	var filled []vclock.Interval
	for i := range c.All() {
		filled = append(filled, vclock.Interval{Actor: i.Actor, From: 1, To: i.To})
	}
	return vclock.NewContext(filled...)
}
