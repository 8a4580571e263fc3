package node_test

import (
	"context"
	"fmt"
	"log"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/node"
)

// A consumer requests the domain of each partition that it is assigned.
func ExampleDomains() {
	ctx := context.Background()

	n, err := node.New(node.Config{Name: "n1", Listen: "127.0.0.1:0", InMemory: true, Bootstrap: true})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(ctx); err != nil {
		log.Fatal(err)
	}
	defer n.Close(ctx)

	c := client.New(n)
	defer c.Close(ctx)

	if err := n.Domains().Request("@orders-7"); err != nil {
		log.Print(err)
		return
	}
	defer n.Domains().Withdraw("@orders-7")

	// This works wherever the domain is, and takes microseconds once it is here.
	lease, err := c.Acquire(ctx, "@orders-7/1042")
	if err != nil {
		log.Print(err)
		return
	}
	defer lease.Release(ctx)

	if delegate, ok := n.Domains().Delegate("@orders-7"); ok {
		fmt.Println(delegate.Name, delegate.Local)
	}
	// Output: n1 true
}
