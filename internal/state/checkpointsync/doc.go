// Package checkpointsync stores checkpoints and replicates them between members. A checkpoint is a
// small value that the holder of a lease saves for its successor. Checkpoints do not go through
// Raft, so they work without a quorum: any member accepts a write, and the members merge their
// copies. docs/design/state-replication.md has the design.
//
// There are three layers:
//
//   - Store holds one member's copy, and decides whether a write is valid.
//   - Replica sends the changes of a Store to the other members, its peers. It decides when enough
//     of them have stored a write, and when enough have responded to a read.
//   - PutSequence adds the steps that record a write in the arbiter, the external store that all
//     members share. That record lets a read detect that the members have lost the write.
//
// All three are deterministic state machines with no I/O, timers or goroutines, so tests can run
// them under seeded schedules of faults. Package node/internal/statesync supplies the streams, the
// clock and the disk, and verifies fencing tokens against the lease table.
//
// The package uses these terms from package vclock:
//
//   - An actor is one run of a member's process. It is retired once that process is known to be no
//     current member.
//   - A dot is an actor and a counter. It identifies one write.
//   - A context is a set of dots, stored as intervals of counters.
//   - A key's state has the context of all writes seen, and the versions that none of them has
//     replaced. Concurrent writes leave several versions, called siblings. The greatest by
//     checkpoints.Compare is the winner. A delete leaves a version too, called a tombstone.
package checkpointsync
