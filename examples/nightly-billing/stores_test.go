package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/coordd/coordd/internal/testing/emulator/azuritelocal"
	"github.com/coordd/coordd/internal/testing/emulator/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/internal/testing/emulator/sqllocal"
	"github.com/coordd/coordd/tokens"
)

// store adapts one type of data store to the zombie scenario.
type store struct {
	name string
	// fresh points o at an empty store, or skips the test if none is available.
	fresh func(t *testing.T, o *options)
	// intercept routes worker A's requests through an interceptor by changing o.
	intercept func(t *testing.T, o *options, f writeState) interceptor
	// beforeResume, if set, runs after worker B has finished and while A is still suspended.
	beforeResume func()
}

// interceptor delays and observes a worker's requests to a store.
type interceptor struct {
	env []string // for the worker
	// hold arranges to block the worker's next write. held waits until it is blocked.
	hold func()
	held func(ctx context.Context, a *child) error
	// release unblocks the write. For HTTP stores it also waits for the response.
	release func(a *child) error
	// checkRejected verifies that the store itself rejected the worker's last write.
	checkRejected func(newer tokens.Token) error
}

// To add a store, add it here and to ledgers.
var stores = []store{
	{name: "sqlite", fresh: freshSQLite, intercept: inProcess},
	{name: "postgres", fresh: freshPostgres, intercept: overTCP},
	{name: "mariadb", fresh: freshMariaDB, intercept: overTCP},
	{name: "dynamodb", fresh: freshDynamoDB, intercept: overHTTP(isTransaction, "400 ", "ConditionalCheckFailed")},
	{name: "cosmos", fresh: freshCosmos, intercept: overHTTP(isBatch, "207 ", `"statusCode":412`)},
	{name: "s3", fresh: freshS3, intercept: overHTTP(isManifest, "412 ", "PreconditionFailed")},
	{name: "blob", fresh: freshBlob, intercept: overHTTP(isManifest, "412 ", "ConditionNotMet")},
}

func freshSQLite(t *testing.T, o *options) { o.at = sqliteFile(filepath.Join(t.TempDir(), "x.db")) }

func freshPostgres(t *testing.T, o *options) {
	server := sqllocal.Postgres(t)
	schema := "billing_" + strings.ToLower(rand.Text())
	create(t, "pgx", server, "CREATE SCHEMA "+schema)
	o.at = server + "&search_path=" + schema
}

func freshMariaDB(t *testing.T, o *options) {
	server := sqllocal.MariaDB(t)
	name := "billing_" + strings.ToLower(rand.Text())
	create(t, "mysql", server, "CREATE DATABASE "+name)
	o.at = strings.TrimSuffix(server, "/test") + "/" + name
}

func create(t *testing.T, driver, dsn, statement string) {
	t.Helper()
	db, err := sql.Open(driver, dsn)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if _, err := db.ExecContext(t.Context(), statement); err != nil {
		t.Fatal(err)
	}
}

func freshDynamoDB(t *testing.T, o *options) {
	o.at, o.table = dynamolocal.Endpoint(t), uniqueName("billing")
}

func freshCosmos(t *testing.T, o *options) {
	o.at, o.table = cosmoslocal.Endpoint(t), uniqueName("billing")
}

func freshS3(t *testing.T, o *options) {
	s := httptest.NewServer(gofakes3.New(s3mem.New()).Server())
	t.Cleanup(s.Close)
	o.at, o.table = s.URL, strings.ToLower(uniqueName("billing"))
}

func freshBlob(t *testing.T, o *options) {
	o.at, o.table = azuritelocal.Endpoint(t), strings.ToLower(uniqueName("billing"))
}

func uniqueName(prefix string) string { return prefix + "-" + rand.Text() }

// isTransaction matches DynamoDB transactions.
func isTransaction(r *http.Request) bool {
	return strings.HasSuffix(r.Header.Get("X-Amz-Target"), ".TransactWriteItems")
}

// isBatch matches Cosmos DB batches.
func isBatch(r *http.Request) bool {
	return strings.EqualFold(r.Header.Get("X-Ms-Cosmos-Is-Batch-Request"), "true")
}

// isManifest matches the write that commits a publication. Even a stale worker can upload data
// files.
func isManifest(r *http.Request) bool {
	return r.Method == http.MethodPut && !strings.Contains(r.URL.Path, ".data/")
}

// overHTTP intercepts with an HTTP proxy. A rejection must have the status and contain reason.
func overHTTP(writes func(*http.Request) bool, status, reason string) func(*testing.T, *options, writeState) interceptor {
	return func(t *testing.T, o *options, _ writeState) interceptor {
		p := newProxy(t, o.at, writes)
		o.at = p.url
		return overProxy(t, p, status, reason)
	}
}

func overProxy(t *testing.T, p *proxy, status, reason string) interceptor {
	return interceptor{
		hold: func() { p.hold("") },
		held: func(ctx context.Context, _ *child) error { return p.await(ctx) },
		release: func(*child) error {
			before := len(p.recorded())
			p.release()
			eventually(t, "the store responds", func() bool { return len(p.recorded()) > before })
			return nil
		},
		checkRejected: func(tokens.Token) error {
			all := append([]string{"nothing"}, p.recorded()...)
			if last := all[len(all)-1]; !strings.HasPrefix(last, status) || !strings.Contains(last, reason) {
				return fmt.Errorf("the store's last response was %q, want status %s and %q", last, status, reason)
			}
			return nil
		},
	}
}

var loopback = regexp.MustCompile(`127\.0\.0\.1:\d+`)

// overTCP intercepts with a TCP proxy and has the worker trace its SQL statements.
func overTCP(t *testing.T, o *options, _ writeState) interceptor {
	w, marker := newGate(), o.lease // the lease name appears in the fence check
	o.at = loopback.ReplaceAllStringFunc(o.at, func(to string) string { return w.tcp(t, to) })
	trace := filepath.Join(t.TempDir(), "trace")
	return interceptor{
		env:           []string{traceVariable + "=" + trace},
		hold:          func() { w.hold(marker) },
		held:          func(ctx context.Context, _ *child) error { return w.await(ctx) },
		release:       func(*child) error { w.release(); return nil },
		checkRejected: func(newer tokens.Token) error { return rejectedBySQL(trace, newer) },
	}
}

// inProcess intercepts in the worker's SQL driver, since SQLite has no network connection.
func inProcess(t *testing.T, _ *options, f writeState) interceptor {
	trace := filepath.Join(t.TempDir(), "trace")
	b := interceptor{
		env:           []string{traceVariable + "=" + trace},
		hold:          func() {},
		held:          func(ctx context.Context, a *child) error { _, err := a.waitForLine(ctx, heldMessage); return err },
		release:       (*child).enter, // the worker reads the line when it resumes
		checkRejected: func(newer tokens.Token) error { return rejectedBySQL(trace, newer) },
	}
	if f == inFlight {
		b.env = append(b.env, holdVariable+"="+strconv.Itoa(pausedAt))
	}
	return b
}

// rejectedBySQL verifies that the last traced transaction saw the newer token and wrote nothing.
func rejectedBySQL(trace string, newer tokens.Token) error {
	content, err := os.ReadFile(trace)
	if err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSpace(string(content)), "\n")
	lines = slices.DeleteFunc(lines, func(l string) bool { return strings.HasPrefix(l, "SET ") }) // session timeouts
	got := lines[max(len(lines)-3, 0):]
	query, _, _ := strings.Cut(got[min(1, len(got)-1)], ": ")
	found := regexp.MustCompile(fmt.Sprintf(`: \[%v[ \]]`, newer)) // PostgreSQL also returns a transaction ID
	if len(got) != 3 || got[0] != "BEGIN" || !isFenceCheck(query) || !found.MatchString(got[1]) || got[2] != "ROLLBACK" {
		return fmt.Errorf("the last transaction was %q, want a fence check that returns %v and a ROLLBACK", got, newer)
	}
	return nil
}
