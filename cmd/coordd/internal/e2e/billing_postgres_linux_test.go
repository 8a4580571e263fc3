package e2e

import (
	"bytes"
	"crypto/rand"
	"io"
	"net"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
)

// startWithPostgres starts a worker whose proxy blocks the second message that contains blockAt, if that is not
// empty.
func (j *billingJob) startWithPostgres(addrs []string, date string, ttl time.Duration, blockAt string) *billingWorker {
	j.t.Helper()
	gate := make(chan struct{})
	w := &billingWorker{date: date, blocked: make(chan struct{}), unblock: sync.OnceFunc(func() { close(gate) })}
	j.t.Cleanup(w.unblock)

	database, err := url.Parse(j.store)
	noError(j.t, err)
	server, err := net.Dial("tcp", database.Host)
	noError(j.t, err)
	j.t.Cleanup(func() { _ = server.Close() })

	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	noError(j.t, err)
	j.t.Cleanup(func() { _ = proxy.Close() })

	matches := 0
	toServer := writerFunc(func(message []byte) (int, error) {
		w.requests.Add(1)
		if blockAt != "" && bytes.Contains(message, []byte(blockAt)) {
			matches++
			if matches == 2 {
				close(w.blocked)
				<-gate
			}
		}
		return server.Write(message)
	})

	go func() {
		worker, err := proxy.Accept()
		if err != nil {
			return
		}
		defer worker.Close()

		go func() { _, _ = io.Copy(toServer, worker) }()
		_, _ = io.Copy(worker, server)
	}()

	database.Host = proxy.Addr().String()
	j.run(w, addrs, ttl, "DATABASE_URL="+database.String())
	return w
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestPythonWorkerBillsInPostgreSQL(t *testing.T) {
	integration(t, light)
	_, urls := startDevHTTP(t)

	schema := "billing_" + strings.ToLower(rand.Text())
	store := sqllocal.Postgres(t) + "&options=-csearch_path%3D" + schema
	db, err := pgx.Connect(t.Context(), store)
	noError(t, err)
	defer db.Close(t.Context())

	_, err = db.Exec(t.Context(), "CREATE SCHEMA "+schema+";"+
		readText(t, "../../../../tokens/guard/sql/postgresql.sql")+
		readText(t, "../../../../examples/python-billing/schema.sql"))
	noError(t, err)

	j := &billingJob{t: t, source: readText(t, postgresScript), store: store}

	pauses := []struct{ date, blockAt, wantError string }{
		{"2026-12-01", "coordd_guard", "LeaseLost: the store rejected stale token"},
		{"2026-12-02", "INSERT INTO accounts", "LeaseLost"},
	}
	for _, pause := range pauses {
		paused := j.startWithPostgres(urls, pause.date, victimTTL, pause.blockAt)
		paused.waitBlocked()
		paused.signal(syscall.SIGSTOP)

		j.startWithPostgres(urls, pause.date, survivorTTL, "").succeeds("attempt 2")

		paused.unblock()
		paused.signal(syscall.SIGCONT)
		if code := paused.wait(changeTimeout); code != 1 || !strings.Contains(paused.out.String(), pause.wantError) {
			t.Errorf(
				"the paused worker exited with %d and %q, want 1 and %q",
				code,
				paused.out.String(),
				pause.wantError,
			)
		}

		j.startWithPostgres(urls, pause.date, survivorTTL, "").skips()
	}

	for _, customer := range billingCustomers {
		var invoices, balance int
		noError(t, db.QueryRow(t.Context(), `SELECT count(*), min(balance) FROM invoices JOIN accounts USING (customer)
			WHERE customer = $1`, customer).Scan(&invoices, &balance))

		if invoices != len(pauses) || balance != len(pauses)*billingPrice {
			t.Errorf("%s: got %d invoices and a balance of %d, want one charge per date", customer, invoices, balance)
		}
	}
}
