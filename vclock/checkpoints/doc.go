// Package checkpoints defines the types for saving a job's progress, so that the next holder of a
// lease can resume it. Most programs use them through package client.
//
// Any member accepts a write, even without a quorum, and replicates it to the others. Concurrent
// writes are kept as siblings, and each reader chooses between them with a Policy.
package checkpoints
