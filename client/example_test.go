package client_test

import (
	"context"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/coordd/coordd/client"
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
