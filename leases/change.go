package leases

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/tokens"
)

// Position identifies a point in the history of the lease table. The zero value means unset.
type Position struct {
	Epoch    uint32 `json:"epoch"`
	Revision uint64 `json:"revision"`
}

// String returns "epoch/revision".
func (p Position) String() string { return fmt.Sprintf("%d/%d", p.Epoch, p.Revision) }

// ChangeKind is the type of a Change.
type ChangeKind uint8

// Change kinds.
const (
	ChangeGranted     ChangeKind = iota + 1 // a client acquired the lease
	ChangeReleased                          // the holder released it
	ChangeExpired                           // it was not renewed in time
	ChangeWithdrawn                         // the holder withdrew the attempt
	ChangeBroken                            // an operator broke it; it is still held unless Free is set
	ChangeTransferred                       // a successor now holds it with token Next
)

var changeKinds = [...]string{
	ChangeGranted: "granted", ChangeReleased: "released", ChangeExpired: "expired", ChangeWithdrawn: "withdrawn",
	ChangeBroken: "broken", ChangeTransferred: "transferred",
}

// String returns the kind's lowercase name.
func (k ChangeKind) String() string {
	if int(k) < len(changeKinds) && changeKinds[k] != "" {
		return changeKinds[k]
	}
	return fmt.Sprintf("change %d", uint8(k))
}

// MarshalText implements encoding.TextMarshaler.
func (k ChangeKind) MarshalText() ([]byte, error) { return []byte(k.String()), nil }

// Change describes one update to a lease.
type Change struct {
	Revision uint64 // the table's revision after the change
	Kind     ChangeKind
	Name     string
	Token    tokens.Token // the affected lease
	Next     tokens.Token // the successor's token, for ChangeTransferred
	Free     bool         // the name is now free

	// These describe the affected lease or, after a transfer, the new one. Attributes is read-only.
	Owner      Owner
	TTL        time.Duration
	Attributes []byte
	AcquiredAt time.Time
}

// Batch is a group of changes delivered by a watch, in revision order.
type Batch struct {
	At      Position // where to resume the watch
	Changes []Change // empty if the batch only reports progress
}
