// Package checkpoints defines the errors and types for saving a job's progress, so that the next holder
// of a lease can resume it. Save and restore a checkpoint with [github.com/coordd/coordd/client].
// Use this package to recognize [ErrStale], [ErrIncomplete] and [ErrStateLost], or to choose a [Policy].
//
// Any member accepts a write, even without a quorum, and replicates it to the others. Concurrent
// writes are kept as siblings, and each reader chooses between them with a Policy. If the progress
// must change atomically with your own data, write both through a
// [github.com/coordd/coordd/tokens/guard] instead. The [reference] gives the guarantees.
//
// [Backend] and its requests are the interface between a client and a node. Applications do not call it.
//
// [reference]: https://github.com/coordd/coordd/blob/main/docs/reference/state.md
package checkpoints
