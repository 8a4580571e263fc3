package proof

import (
	"crypto/sha256"

	"github.com/coordd/coordd/leases"
)

// WaiterID returns the public ID of a queued attempt: the first half of the SHA-256 hash of both
// IDs. The session ID is secret, so no other client can queue under the same waiter ID.
func WaiterID(session, attempt leases.ID) leases.ID {
	sum := sha256.Sum256(append(session[:], attempt[:]...))
	return leases.ID(sum[:])
}
