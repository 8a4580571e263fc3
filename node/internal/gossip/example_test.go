package gossip_test

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/gossip"
)

// n1 learns n2's state hash. Members on different machines also need a Keyring.
func Example() {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	cluster := leases.NewID()
	member := func(name, site string, seeds ...string) *gossip.Gossip {
		g, err := gossip.New(gossip.Config{
			Cluster: cluster, Name: name, Site: site, Actor: leases.NewID(),
			Address: name + ".example:7000",
			Bind:    "127.0.0.1:0",
			Seeds:   func() []string { return seeds },
		})
		if err == nil {
			err = g.Start(ctx)
		}
		if err != nil {
			panic(err)
		}
		return g
	}
	n1 := member("n1", "aws")
	defer n1.Close(ctx)
	n2 := member("n2", "azure", n1.Address())
	defer n2.Close(ctx)
	n2.SetHash(0xfeed)

	for {
		select {
		case <-n1.Changed():
		case <-ctx.Done():
			panic(ctx.Err())
		}
		for _, h := range n1.Members() {
			if h.Name == "n2" && h.Hash != 0 {
				fmt.Printf("%s in %s, at %s, holds %x\n", h.Name, h.Site, h.Address, h.Hash)
				return
			}
		}
	}
	// Output: n2 in azure, at n2.example:7000, holds feed
}
