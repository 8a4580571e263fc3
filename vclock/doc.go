// Package vclock orders events by causality, without a leader or synchronized clocks. Use it to tell
// whether one event happened before another, or whether the two were concurrent:
//
//   - A [Process] stamps its events with a vector [Clock], and [Clock.Compare] orders two stamps.
//   - A [State] is a replicated value that keeps concurrent writes as siblings, and a [Policy] chooses
//     between them.
//   - A [Context] is the set of events that a reader has seen.
//
// The package needs no cluster. To save a job's progress or exchange messages through one, use the
// checkpoints and topics of [github.com/coordd/coordd/client], which are built on it.
//
// The order is partial, so it cannot be used for fencing; see [github.com/coordd/coordd/tokens]
// for that.
//
// All types except [Process] are immutable values and safe for concurrent use.
package vclock
