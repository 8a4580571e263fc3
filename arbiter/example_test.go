package arbiter_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/coordd/coordd/arbiter"
)

// Of two writes from the same version, only the first succeeds. It can safely be retried.
func ExampleStore() {
	ctx := context.Background()

	var store arbiter.Store = arbiter.NewMemory()

	first := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("n1")}
	fmt.Println("first:", store.CompareAndSwap(ctx, "leader", 0, first))
	fmt.Println("retry:", store.CompareAndSwap(ctx, "leader", 0, first))

	second := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("n2")}
	err := store.CompareAndSwap(ctx, "leader", 0, second)
	if conflict, ok := errors.AsType[*arbiter.ConflictError](err); ok {
		fmt.Printf("second: found %s at version %d\n", conflict.Found.Data, conflict.Found.Version)
	}
	// Output:
	// first: <nil>
	// retry: <nil>
	// second: found n1 at version 1
}
