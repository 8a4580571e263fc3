package guard_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"github.com/coordd/coordd/tokens/guard"
	"github.com/coordd/coordd/tokens/guard/memory"
)

// Once a newer holder has claimed the fence, the former holder cannot write.
func Example() {
	var g guard.Documents = memory.New(memory.NewStore(), "billing")

	// Package client makes such a context for each lease.
	former := guard.With(context.Background(), guard.Fence{Scope: "billing", Token: 7})
	current := guard.With(context.Background(), guard.Fence{Scope: "billing", Token: 8})

	if err := g.Claim(current); err != nil {
		log.Fatal(err)
	}

	err := g.Put(former, "cursor", []byte("2026-11-02"))
	switch {
	case errors.Is(err, guard.ErrUnknown):
		fmt.Println("the write may have taken effect")
	case errors.Is(err, guard.ErrStale):
		fmt.Println("a newer holder has the lease")
	case err != nil:
		fmt.Println("nothing was written:", err)
	}
	// Output: a newer holder has the lease
}

// A command that coordd run starts reads its lease and token from the environment.
func ExampleFromEnv() {
	fence, err := guard.FromEnv()
	if err != nil {
		log.Fatal(err)
	}

	ctx := guard.With(context.Background(), fence)
	g := memory.New(memory.NewStore(), fence.Scope) // or the guard for your store

	if err := g.Put(ctx, "cursor", []byte("2026-11-02")); err != nil {
		log.Fatal(err)
	}
}
