package client_test

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// Run this program at every site, and one of them bills each night.
func ExampleClient_Cron() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	// At a signal, Cron lets the current run finish and returns.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	bill := func(_ context.Context, run client.CronRun) error {
		log.Printf("billing for %s with token %v", run.Time.Format(time.DateOnly), run.Token)
		return nil
	}
	alert := func(_ context.Context, _ client.CronRun, err error) {
		log.Printf("billing needs attention: %v", err)
	}

	err = c.Cron(ctx, "billing", "CRON_TZ=Europe/Berlin 0 2 * * *", bill,
		client.WithRetries(3), client.WithAtMost(time.Hour), client.OnFailure(alert))
	if err != nil {
		log.Print(err)
	}
}

// The file has the cluster's addresses and this client's TLS credentials.
func ExampleDialConfig() {
	c, err := client.DialConfig("billing/coordd.yaml")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	// The client connects on first use, and retries until the context ends.
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	info, err := c.Info(ctx)
	if err != nil {
		log.Print(err)
		return
	}
	log.Printf("connected to %s", info.Node)
}

// If several processes run this program, they take turns.
func ExampleClient_Run() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	err = c.Run(context.Background(), "nightly-report", func(ctx context.Context) error {
		lease, _ := client.FromContext(ctx)
		log.Printf("reporting with token %v", lease.Token())

		select {
		case <-time.After(time.Minute): // stands for the work
			return nil
		case <-ctx.Done(): // the lease has ended
			return context.Cause(ctx)
		}
	}, client.WithTTL(30*time.Second))
	if err != nil {
		log.Print(err)
	}
}

// However many processes run this program, at most four encode at a time, each on its own device.
func ExampleClient_AcquireSlot() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	lease, slot, err := c.AcquireSlot(context.Background(), "encoders", 4)
	if err != nil {
		log.Print(err)
		return
	}
	defer lease.Release(context.Background())

	log.Printf("encoding on device %d with token %v", slot, lease.Token())

	select {
	case <-time.After(time.Minute): // stands for the work
	case <-lease.Done():
		log.Print(lease.Err())
	}
}

// However often this program runs in a day, it completes the invoices once.
func ExampleClient_RunOnce() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	send := func(_ context.Context, run runs.Run) error {
		if run.Previous == runs.Interrupted {
			log.Print("an earlier attempt may have sent some of the invoices")
		}
		log.Printf("sending the invoices of %s", run.Key)
		return nil
	}

	today := time.Now().UTC().Format(time.DateOnly)
	_, ran, err := c.RunOnce(context.Background(), "invoices", today, send)
	if err != nil {
		log.Print(err)
		return
	}
	if !ran {
		log.Print("the invoices were already sent")
	}
}

// The guard takes the fencing token from the job's context. Once a later holder has written, the
// database rejects this one's transactions.
func ExampleClient_Cron_guarded() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL")) // import your driver
	if err != nil {
		log.Print(err)
		return
	}
	defer db.Close()

	const job = "billing" // names the lease, and is the guard's scope
	g := sqlguard.New(db, sqlguard.PostgreSQL, job)
	if err := g.CreateTables(ctx); err != nil {
		log.Print(err)
		return
	}

	bill := func(ctx context.Context, run client.CronRun) error {
		_, err := g.Exec(ctx, `UPDATE orders SET billed = true WHERE created < $1`, run.Time)
		if errors.Is(err, guard.ErrStale) {
			log.Print("another replica has taken over")
		}
		return err
	}
	if err := c.Cron(ctx, job, "0 2 * * *", bill); err != nil {
		log.Print(err)
	}
}

// Run this program in every replica, and one of them leads at a time.
func ExampleClient_Elect() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	election := c.Elect(ctx, "indexer")
	for term := range election.Terms() {
		log.Printf("leading with token %v", term.Token())
		<-term.Context().Done() // a real leader works until then
		log.Printf("no longer leading: %v", context.Cause(term.Context()))
	}
	log.Print(election.Err())
}

// Each holder resumes after the last batch that an earlier one saved.
func ExampleClient_Checkpoint() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	err = c.Run(context.Background(), "import", func(ctx context.Context) error {
		lease, _ := client.FromContext(ctx)
		progress, err := c.Checkpoint(ctx, lease)
		if err != nil {
			return err
		}

		done := 0
		if saved := progress.Data(); saved != nil {
			done, err = strconv.Atoi(string(saved))
			if err != nil {
				return err
			}
		}

		for batch := done + 1; batch <= 100; batch++ {
			log.Printf("importing batch %d", batch)
			if err := progress.Put(ctx, []byte(strconv.Itoa(batch))); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		log.Print(err)
	}
}

// This program logs each change to the leases whose names start with "billing/".
func ExampleClient_Watch() {
	c, err := client.Dial([]string{client.DefaultAddr})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close(context.Background())

	for batch, err := range c.Watch(context.Background(), "billing/") {
		if err != nil {
			log.Print(err)
			return
		}
		for _, change := range batch.Changes {
			log.Printf("%s: %v with token %v", change.Name, change.Kind, change.Token)
		}
	}
}
