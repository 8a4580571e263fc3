// Package topicsync stores topics and replicates them between members.
//
// Each member keeps a causally ordered log per topic. Members exchange digests and pull missing
// messages in log order (Terry et al., "Managing Update Conflicts in Bayou", 1995). Replica is a
// deterministic state machine with no I/O, timers or goroutines: the node feeds it events and sends
// what Next returns. See docs/design/state-replication.md.
package topicsync
