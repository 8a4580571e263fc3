// Package checkpoints keeps what workers save of their jobs, so that the next holder
// of a lease goes on from there: values by key, versioned by package vclock, taken by
// any member with or without a quorum, and exchanged among all of them.
//
// Store is what one member keeps. Replica is the member's part in the exchange with the
// others: a pure state machine, events in and messages out, that package node drives over
// the ordered streams between members. Neither reads a clock or starts a goroutine,
// and neither looks at the lease table: that is the door, in package node.
package checkpoints
