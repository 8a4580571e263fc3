// These examples of package client add to those in its documentation. They run against an embedded
// node, and are kept out of that package so that its importers do not depend on Raft. Run them with
// go test -v.
package goclient_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"slices"
	"time"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock/peers"
)

// embedded starts an in-memory, single-node cluster. Close its clients before calling stop.
func embedded() (n *node.Node, stop func()) {
	n, err := node.New(node.Config{
		Name: "n1", InMemory: true, Listen: "127.0.0.1:0", Bootstrap: true, ElectionTimeout: 300 * time.Millisecond,
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(context.Background()); err != nil {
		log.Fatal(err)
	}
	return n, func() { closeWithTimeout(n) }
}

// closeWithTimeout closes a client or node.
func closeWithTimeout(c interface{ Close(context.Context) error }) {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := c.Close(ctx); err != nil {
		log.Print(err)
	}
}

func ExampleClient_Acquire() {
	n, stop := embedded()
	defer stop()
	c := client.New(n) // or client.Dial for a remote cluster
	defer closeWithTimeout(c)

	ctx := context.Background() // add a deadline to limit the wait
	lease, err := c.Acquire(ctx, "nightly-report", client.WithTTL(30*time.Second), client.WithLabel("reporter"))
	if err != nil {
		log.Fatal(err)
	}

	_, err = c.TryAcquire(ctx, "nightly-report")
	var held *leases.HeldError
	if errors.As(err, &held) {
		fmt.Println("held by", held.Holder.Label)
	}

	// Work until lease.Context() ends, passing lease.Token() to data stores.

	if err := lease.Release(ctx); err != nil {
		log.Print(err)
	}
	state, err := c.Get(ctx, "nightly-report")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("held now:", state.Held)
	// Output:
	// held by reporter
	// held now: false
}

func ExampleClient_RunScheduled() {
	n, err := node.New(node.Config{
		Name: "n1", InMemory: true, Listen: "127.0.0.1:0", ElectionTimeout: 300 * time.Millisecond,
		Arbiter: setup.Memory(setup.Settings{Lease: 2 * time.Second}), // holds the run records
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := n.Start(context.Background()); err != nil {
		log.Fatal(err)
	}
	defer closeWithTimeout(n)
	if err := n.WaitReady(context.Background()); err != nil {
		log.Fatal(err)
	}
	c := client.New(n)
	defer closeWithTimeout(c)

	nightly, err := runs.ParseSchedule("0 2 * * *")
	if err != nil {
		log.Fatal(err)
	}
	for _, site := range []string{"aws", "azure"} {
		_, ran, err := c.RunScheduled(context.Background(), "billing", nightly,
			func(ctx context.Context, run runs.Run) error {
				fmt.Println("billing for", runs.ScheduledTime(run.Key).Format("15:04 MST"))
				return nil
			})
		fmt.Println(site, "ran:", ran, "error:", err)
	}
	// Output:
	// billing for 02:00 UTC
	// aws ran: true error: <nil>
	// azure ran: false error: <nil>
}

func ExampleLease_Transfer() {
	n, stop := embedded()
	defer stop()
	old, standby := client.New(n), client.New(n)
	defer closeWithTimeout(old)
	defer closeWithTimeout(standby)

	ctx := context.Background()
	lease, err := old.Acquire(ctx, "primary")
	if err != nil {
		log.Fatal(err)
	}
	queued, successor := make(chan int, 1), make(chan *client.Lease)
	go func() {
		defer close(successor)
		defer close(queued)
		l, err := standby.Acquire(ctx, "primary", client.WithLabel("standby"), client.OnQueued(func(position int) {
			select {
			case queued <- position:
			default:
			}
		}))
		if err != nil {
			log.Print(err)
			return
		}
		successor <- l
	}()
	fmt.Println("queue position:", <-queued)

	waiters, err := old.Queue(ctx, "primary")
	if err != nil {
		log.Fatal(err)
	}
	for _, w := range waiters {
		if w.Owner.Label != "standby" {
			continue
		}
		transferred, err := lease.Transfer(ctx, w.ID) // the old holder must have stopped working
		fmt.Println("transferred:", transferred, err)
		break
	}
	if l := <-successor; l != nil {
		fmt.Println("the successor has a higher token:", l.Token() > lease.Token())
		if err := l.Release(ctx); err != nil {
			log.Print(err)
		}
	}
	// Output:
	// queue position: 1
	// transferred: true <nil>
	// the successor has a higher token: true
}

// mirror maps held lease names to their tokens.
type mirror map[string]tokens.Token

// run mirrors the leases under prefix until ctx ends, and calls changed after each batch.
func (m mirror) run(ctx context.Context, c *client.Client, prefix string, changed func()) error {
	for {
		if err := m.follow(ctx, c, prefix, changed); !errors.Is(err, leases.ErrMissed) {
			return err
		}
	}
}

// follow lists the leases once and then applies changes until the watch fails.
func (m mirror) follow(ctx context.Context, c *client.Client, prefix string, changed func()) error {
	clear(m)
	var from leases.Position
	for page, err := range c.Pages(ctx, prefix) {
		if err != nil {
			return err
		}
		if from == (leases.Position{}) {
			from = page.At // use the first page, which is the oldest
		}
		for _, lease := range page.Leases {
			m[lease.Name] = lease.Token
		}
	}
	for batch, err := range c.Watch(ctx, prefix, client.From(from)) {
		if err != nil {
			return err
		}
		for _, change := range batch.Changes {
			switch {
			case change.Free:
				delete(m, change.Name)
			case change.Kind == leases.ChangeGranted:
				m[change.Name] = change.Token
			case change.Kind == leases.ChangeTransferred:
				m[change.Name] = change.Next
			}
		}
		changed()
	}
	return nil
}

// To mirror the leases, list them and then watch from the list's position.
func ExampleClient_Watch_mirror() {
	n, stop := embedded()
	defer stop()
	c := client.New(n)
	defer closeWithTimeout(c)

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	acquire := func(name string) *client.Lease {
		lease, err := c.Acquire(ctx, name)
		if err != nil {
			log.Fatal(err)
		}
		return lease
	}

	first := acquire("job/1")
	names, ended := make(chan []string), make(chan error, 1)
	go func() {
		defer close(names)
		held := mirror{}
		ended <- held.run(ctx, c, "job/", func() { names <- slices.Sorted(maps.Keys(held)) })
	}()
	fmt.Println(<-names)
	second := acquire("job/2")
	fmt.Println(<-names)
	if err := first.Release(ctx); err != nil {
		log.Print(err)
	}
	fmt.Println(<-names)
	if err := second.Release(ctx); err != nil {
		log.Print(err)
	}
	fmt.Println(<-names)
	cancel()
	fmt.Println(<-ended)
	// Output:
	// [job/1]
	// [job/1 job/2]
	// [job/2]
	// []
	// watch leases "job/": context canceled
}

// Saving the result and the topic position together counts each message exactly once, even after a
// crash.
func ExampleClient_Subscribe() {
	n, stop := embedded()
	defer stop()
	c := client.New(n)
	defer closeWithTimeout(c)

	ctx := context.Background()
	stock := c.Publisher("stock")
	publish := func(change string) {
		if _, err := stock.Publish(ctx, []byte(change), client.ConfirmedBy(peers.Local)); err != nil {
			log.Fatal(err)
		}
	}
	count := func(ctx context.Context) error {
		lease, _ := client.FromContext(ctx)
		total, err := c.Checkpoint(ctx, lease, client.WithConfirmation(peers.Local))
		if err != nil {
			return err
		}
		from := client.FromPosition(total.Positions()["stock"])
		for m, err := range c.Subscribe(ctx, "stock", from, client.UntilNewest()) {
			if err != nil {
				return err
			}
			sum := fmt.Appendf(nil, "%s%s", total.Data(), m.Payload)
			if err := total.PutWith(ctx, sum, map[string]client.Position{"stock": m.Position}); err != nil {
				return err
			}
		}
		fmt.Printf("%s\n", total.Data())
		return nil
	}
	publish("+3")
	publish("-1")
	if err := c.Run(ctx, "stock-count", count); err != nil {
		log.Fatal(err)
	}
	publish("+5")
	if err := c.Run(ctx, "stock-count", count); err != nil {
		log.Fatal(err)
	}
	// Output:
	// +3-1
	// +3-1+5
}
