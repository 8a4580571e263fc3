// Package checkpointsync stores checkpoints and replicates them between members.
//
// Store and Replica are deterministic state machines with no I/O, timers or goroutines. The node
// supplies the streams, the clock and the disk, and verifies tokens against the lease table. See
// docs/design/state-replication.md.
package checkpointsync
