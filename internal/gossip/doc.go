// Package gossip spreads hints among the members of a cluster: who seems alive,
// where, in which site, under which server id, since which start of its process
// (its actor), and a hash of what its store holds, so that a member that lacks
// something can ask at once for what it would else find at its next exchange.
//
// A hint is not a fact. Members see different sets at the same time, a member
// that seems gone may be serving, and news comes late, twice or never. So
// nothing is decided by it: who is a member is what the newest configuration
// says, who leads is what Raft says, and a lease ends by its deadline. No data
// of users is in it either; those go over streams between two members.
//
// It is SWIM with Lifeguard's refinements as github.com/hashicorp/memberlist
// has them (Das, Gupta and Motivala 2002; Dadgar, Phillips and Currey 2017):
// random probes over UDP, suspicion before death, news piggybacked on the
// probes, and now and then a complete exchange over TCP. This package is the
// only one that imports it. What it adds:
//
//   - Clusters do not mix. The cluster's id labels every packet and stream, is
//     authenticated with them, and an announcement that names another cluster
//     is vetoed.
//   - Beyond loopback everything is encrypted, by a [Keyring] whose keys can be
//     changed while it runs.
//   - Members that have given each other up find each other again: each tries,
//     as long as it runs, the addresses of those it misses (SWIM itself forgets
//     the dead, and a partition that outlasts its memory would never heal).
//   - A member may come back under its name at another address.
//
// The hash travels in two ways. A change is broadcast, 33 bytes, the newest one
// of an actor in place of those before; and every complete exchange carries all
// that is known. Each actor counts its changes, and of two reports about an
// actor the one with the higher count holds, so that the order in which they
// come does not matter (Lamport 1978).
//
// # Changing the key
//
// Each step is done on every member before the next begins anywhere. With files,
// call [Keyring.Reload] after each; it refuses to take two steps at once.
//
//  1. Add the new key as the last line: everybody can read it.
//  2. Move it to the first line: everybody writes with it.
//  3. Remove the old line: nobody reads the old one any more.
package gossip
