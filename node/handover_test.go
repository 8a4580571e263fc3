package node_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// startSession returns a session on a new cluster of one member.
func startSession(b *testing.B) leases.Session {
	n, err := node.New(node.Config{Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true})
	if err != nil {
		b.Fatal(err)
	}
	if err := n.Start(b.Context()); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { n.Close(context.Background()) })
	if err := n.WaitReady(b.Context()); err != nil {
		b.Fatal(err)
	}
	session, err := n.Open(b.Context(), leases.NewID(), "", func(leases.Event) {})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { session.Close() })
	return session
}

// BenchmarkHandover passes one lease among workers that queue again after each release.
func BenchmarkHandover(b *testing.B) {
	session := startSession(b)
	for _, waiters := range []int{16, 900} {
		b.Run(fmt.Sprint("waiters=", waiters), func(b *testing.B) {
			var started atomic.Int64
			var workers sync.WaitGroup
			for range waiters {
				workers.Go(func() {
					for started.Add(1) <= int64(b.N) {
						grant, err := session.Acquire(b.Context(), leases.AcquireRequest{
							Name: "shared", Attempt: leases.NewID(), TTL: leases.DefaultTTL, Wait: leases.Forever,
						})
						if err == nil {
							err = session.Release(b.Context(), leases.Ref{Name: "shared", Token: grant.Token})
						}
						if err != nil {
							b.Error(err)
							return
						}
					}
				})
			}
			workers.Wait()
		})
	}
}
