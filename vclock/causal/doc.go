// Package causal delivers broadcast messages at most once and in causal order (Birman, Schiper and
// Stephenson, "Lightweight Causal and Atomic Group Multicast", 1991). The transport may lose,
// duplicate, reorder and delay frames. Concurrent messages may arrive in a different order at each
// process. The package does not need a coordd cluster.
//
// Each process has an [Endpoint], a state machine with no goroutines, timers or I/O. The caller
// broadcasts the frames from [Endpoint.Publish] and [Endpoint.Round], passes every incoming frame
// to [Endpoint.Receive], and sends or broadcasts the responses.
//
// # Protocol
//
// A message carries its publisher's clock. A receiver buffers it until its dependencies are
// delivered. Buffered messages count as not received, so they can be evicted and requested again.
//
// Each round, a process broadcasts a digest with its clock and its floor, below which it has
// discarded messages. The digest can request retransmission from one peer, which responds with
// messages that the requester can deliver immediately. A restarted process has a new actor and
// catches up in the same way.
//
// If no reachable peer retains a missing message, the process times out and skips to the peer floor
// that loses the fewest messages. It reports them in [Delivery].Missed. Floors are causally closed,
// so a skip may include a few messages that another peer still retains. A message that is lost with
// its publisher appears in no digest. Nothing waits for it, and its dependents are never delivered.
//
// # Trust
//
// Only group members may be able to send frames, and groups must not share a broker topic.
// Inconsistent frames are rejected, but a peer's reports about other processes cannot be verified.
// A faulty peer can stall the group by advertising messages that do not exist, or make it skip
// future messages by including them in its floor.
package causal
