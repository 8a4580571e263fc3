package replicated_test

import (
	"context"
	"fmt"
	"log"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
)

// This example creates an arbiter from three stores, writes a register, and reads it back without
// one of the stores. A real arbiter has stores from packages dynamodb, blob or postgres.
func Example() {
	ctx := context.Background()
	replicas := []replicated.Replica{
		{Store: arbiter.NewMemory(), Name: "store A", Site: "aws"},
		{Store: arbiter.NewMemory(), Name: "store B", Site: "azure"},
		{Store: arbiter.NewMemory(), Name: "store C", Site: "office"},
	}

	// Do this once, and keep the ID. To create the arbiter of a cluster, call setup.Init instead.
	id, err := replicated.Init(ctx, replicas, nil, replicated.Options{})
	if err != nil {
		log.Fatal(err)
	}

	writer := replicated.New(id, replicas, nil)
	defer writer.Close()

	// A register that does not exist has version 0.
	write := arbiter.Write{Nonce: arbiter.NewNonce(), Data: []byte("hello")}
	if err := writer.CompareAndSwap(ctx, "greeting", 0, write); err != nil {
		fmt.Println(err)
		return
	}

	// Any two stores are enough.
	reader := replicated.New(id, replicas[1:], nil)
	defer reader.Close()

	reg, err := reader.Load(ctx, "greeting")
	if err != nil {
		fmt.Println(err)
		return
	}

	fmt.Printf("version %d: %s\n", reg.Version, reg.Data)
	// Output: version 1: hello
}
