package memory_test

import (
	"context"
	"errors"
	"fmt"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// The old holder's write is rejected once the new holder has read.
func Example() {
	store := memory.NewStore()
	g := memory.New(store, "nightly-billing")
	older := guard.With(context.Background(), guard.Fence{Scope: "nightly-billing", Token: 7})
	newer := guard.With(context.Background(), guard.Fence{Scope: "nightly-billing", Token: 8})

	_ = g.Put(older, "cursor", []byte("2026-11-01"))
	cursor, _ := g.Get(newer, "cursor")
	err := g.Put(older, "cursor", []byte("2026-11-02"))
	fmt.Println(string(cursor), errors.Is(err, guard.ErrStale))
	// Output: 2026-11-01 true
}
