// Package authority decides who may grant and renew leases. It implements sections 3 to 8 of
// docs/design/protocol.md as a deterministic state machine, [Machine]. The caller, which is called
// the driver, supplies time, randomness and I/O.
//
// The decision is recorded in the root register ([Root]). That is one value in the arbiter, an
// external store that every node can read, and write by compare-and-swap (CAS). It has three modes:
//
//   - In Raft mode, the Raft leader serves while its window is open. Each write of the root register
//     keeps the window open for one authority lease (2 s by default). So does a promise from every
//     takeover candidate not to take over. See window.go and promise.go.
//   - In fallback mode, every node serves from the shards, which are further registers in the
//     arbiter. The mode begins with a takeover when the leader stops writing, or with a planned
//     handover. No new lease is granted during the grace period at its start, until the shards are
//     sure to have every valid lease. See takeover.go, handover.go and survey.go.
//   - In importing mode, no node serves while a leader copies the shards into its Raft log. This is
//     the failback to Raft mode. See failback.go.
//
// Each takeover, handover and failback starts a higher epoch. The epoch is the upper part of every
// fencing token, so tokens keep increasing when authority moves.
//
// Labels such as W1 refer to rules in protocol.md. Those that start with S or V refer to the
// counterexamples in protocol-rationale.md.
package authority
