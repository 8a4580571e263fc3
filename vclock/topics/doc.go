// Package topics carries what the workers of several clouds tell each other: messages
// in causal order, without a leader, that a worker can still recover when it comes back.
//
// A message's dot names it: the actor of the member that took it, and how many it had
// taken of the topic. Its After is what its publisher had been delivered or had published:
// a set of dots with holes, for two clients behind one member that never read each other
// are concurrent. Each member's log of a topic is in an order that causality allows, and
// the others pull in that order (Terry et al.: "Managing Update Conflicts in Bayou",
// 1995), told by digests what is lacking, so nothing comes early. A member keeps messages
// by age, count and bytes; all that it has dropped is its floor. Floors differ, as after a
// partition: for its readers a member gets back what others keep, see lent.go.
//
// A position is a vclock.Context: what an application has been delivered. It is the
// application's to save, good at any member; the service has no list of subscribers.
//
// Replica is one member's part: a pure state machine, events in and messages out, that
// package node drives over the ordered streams between members. It reads no clock and
// starts no goroutine.
package topics
