// Package vclock provides vector clocks, causal contexts, and versioned values with siblings. They
// order events by causality without a leader or synchronized clocks. The order is partial, so it
// cannot be used for fencing; see package tokens for that.
//
// All types except Process are immutable values and safe for concurrent use.
package vclock
