package node_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

// A cluster of one node, with a client in the same process.
func Example() {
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

	err = c.Run(ctx, "nightly-report", func(context.Context) error {
		fmt.Println("holding the lease; the leader is", n.Status().Leader)
		return nil
	})
	if err != nil {
		log.Print(err)
	}
	// Output: holding the lease; the leader is n1
}

// With an arbiter, a node needs neither Bootstrap nor Join, and the cluster remembers which runs of a
// job have completed.
func Example_arbiter() {
	ctx := context.Background()

	store := setup.Memory(setup.Settings{}) // in production, the result of replicated.New

	n, err := node.New(node.Config{Name: "n1", Listen: "127.0.0.1:0", InMemory: true, Arbiter: store})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(ctx); err != nil {
		log.Fatal(err)
	}
	defer n.Close(ctx)

	if err := n.WaitReady(ctx); err != nil {
		log.Print(err)
		return
	}

	c := client.New(n)
	defer c.Close(ctx)

	bill := func(context.Context, runs.Run) error { return nil }
	for range 2 {
		_, ran, err := c.RunOnce(ctx, "billing", "2026-12-25", bill)
		fmt.Println(ran, err)
	}
	// Output:
	// true <nil>
	// false <nil>
}

// A node that other hosts can reach has a certificate, and usually a policy.
func ExampleLoadPolicy() {
	certs, err := transport.LoadTLS("n1.crt", "n1.key", "ca.crt")
	if err != nil {
		log.Fatal(err)
	}

	policy, err := node.LoadPolicy("policy.yaml")
	if err != nil {
		log.Fatal(err)
	}

	n, err := node.New(node.Config{
		Name:      "n1",
		DataDir:   "/var/lib/app/coordd",
		Listen:    "10.0.0.1:7420",
		Join:      []string{"10.0.0.1:7420", "10.0.0.2:7420", "10.0.0.3:7420"},
		Bootstrap: true,
		TLS:       certs,
		Policy:    policy,
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(context.Background()); err != nil {
		log.Fatal(err)
	}
	defer n.Close(context.Background())

	// Apply edits of the file until the node fails.
	for n.Err() == nil {
		<-time.After(2 * time.Second)
		if !policy.Changed() {
			continue
		}

		if err := policy.Reload(certs.Status().Leaf); err != nil {
			log.Print("keeping the previous policy: ", err)
		}
	}
}
