package peers_test

import (
	"errors"
	"fmt"

	"github.com/coordd/coordd/vclock/peers"
)

// An unconfirmed write is stored, but on fewer members than the caller asked for.
func ExampleUnconfirmedError() {
	// A save or a publish returns an error like this one.
	var err error = &peers.UnconfirmedError{Receipt: peers.Receipt{Confirmed: peers.Local, Missing: []string{"azure-1"}}}

	if unconfirmed, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
		fmt.Println("reached:", unconfirmed.Receipt.Confirmed)
		fmt.Println("missing:", unconfirmed.Receipt.Missing)
	}
	// Output:
	// reached: local
	// missing: [azure-1]
}
