package member_test

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/member"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// This service bills once a night, in one of its replicas. The database rejects the writes of a
// replica that has lost the job's lease.
func Example_scheduledJob() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	if err := serve(ctx); err != nil {
		log.Print(err)
	}
}

func serve(ctx context.Context) error {
	db, err := sql.Open("pgx", os.Getenv("DATABASE_URL")) // import your driver
	if err != nil {
		return err
	}
	defer db.Close()

	m, err := member.Open(ctx, "/etc/coordd/coordd.yaml")
	if err != nil {
		return err
	}
	defer m.Close(context.Background()) // not ctx, which a signal may have canceled

	// Stop if the member has a fatal error.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	go func() {
		select {
		case <-m.Node().Done():
			cancel()
		case <-ctx.Done():
		}
	}()

	if err := scheduleBilling(ctx, m.Client(), db, "0 2 * * *"); err != nil {
		return err
	}
	return m.Node().Err()
}

// scheduleBilling blocks until ctx ends. A test can call it with a client from package coorddtest,
// and a frequent schedule.
func scheduleBilling(ctx context.Context, c *client.Client, db *sql.DB, schedule string) error {
	const job = "billing" // also the name of its lease, and so the guard's scope

	g := sqlguard.New(db, sqlguard.PostgreSQL, job)
	if err := g.CreateTables(ctx); err != nil {
		return fmt.Errorf("create the guard's tables: %w", err)
	}

	bill := func(ctx context.Context, run client.CronRun) error {
		// ctx carries the lease's fencing token. An interrupted run is repeated, so the statement
		// must be idempotent.
		return g.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
			_, err := tx.ExecContext(ctx, `
				INSERT INTO invoice (day, account, amount)
				SELECT $1::date, id, fee FROM account
				ON CONFLICT (day, account) DO NOTHING`, run.Time.Format(time.DateOnly))
			return err
		})
	}

	return c.Cron(ctx, job, schedule, bill, client.WithRetries(3), client.WithDrain(15*time.Second))
}
