// Package gossip spreads hints between members: which ones seem alive, and their addresses, sites
// and server IDs.
//
// Hints can be late, duplicated, lost or wrong, so membership, leadership and lease expiry never
// depend on them. Gossip carries no user data.
//
// The package wraps github.com/hashicorp/memberlist, which implements SWIM (Das, Gupta and Motivala
// 2002) with Lifeguard (Dadgar, Phillips and Currey 2017). It adds the following:
//
//   - The cluster ID labels all traffic, and members of other clusters are rejected.
//   - Traffic beyond loopback is encrypted with a [Keyring].
//   - Members keep trying to contact missing members. SWIM forgets dead members, so a long
//     partition would otherwise never heal.
//   - A member may return under the same name at a new address.
//
// # Key rotation
//
// Call [Keyring.Add] with the new key, then [Keyring.Use], then [Keyring.Remove] with the old key.
// Finish each step on every member before starting the next.
package gossip
