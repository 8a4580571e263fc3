package k8slock_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"k8s.io/client-go/tools/leaderelection"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/client/k8slock"
	"github.com/coordd/coordd/tokens"
)

// controller stands in for the leader's work.
func controller(ctx context.Context, token tokens.Token) {
	// A real controller passes the token with each write to its data stores.
	fmt.Println("leading under token", token)
	<-ctx.Done()
}

func Example() {
	c, err := client.Dial([]string{"127.0.0.1:7420"})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	// This replaces resourcelock.New.
	lock, err := k8slock.New(c, "my-controller", k8slock.Identity("pod-1"))
	if err != nil {
		log.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()

	// End the leader's context as soon as the lease ends.
	ctx, done := lock.Bind(ctx)
	defer done()

	leaderelection.RunOrDie(ctx, leaderelection.LeaderElectionConfig{
		Lock:            lock,
		LeaseDuration:   15 * time.Second,
		RenewDeadline:   10 * time.Second,
		RetryPeriod:     2 * time.Second,
		ReleaseOnCancel: true,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(ctx context.Context) {
				controller(ctx, lock.Token())
			},
			OnStoppedLeading: func() { fmt.Println("stopped leading") },
		},
	})
}
