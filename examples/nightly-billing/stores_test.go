package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"github.com/coordd/coordd/internal/testing/azuritelocal"
	"github.com/coordd/coordd/internal/testing/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/dynamolocal"
	"github.com/coordd/coordd/internal/testing/sqllocal"
	"github.com/coordd/coordd/tokens"
)

// store is one that the story is played with.
type store struct {
	name string
	// fresh points o to an empty one, and skips the test if it cannot be had.
	fresh func(t *testing.T, o *options)
	// between puts something between worker A and the store, to which it points o.
	between func(t *testing.T, o *options, f form) between
	// meanwhile is called, if it is not nil, when worker B has billed and A still sleeps.
	meanwhile func()
	// worker returns the command of a worker; nil: this program's.
	worker func(options) (*exec.Cmd, error)
}

// between stands between a worker and a store.
type between struct {
	env []string // for the worker
	// hold has the worker's next write held on its way, held returns when it is.
	hold func()
	held func(ctx context.Context, a *child) error
	// release lets it go on and, where the store answers it without the worker's help, waits
	// for the answer.
	release func(a *child) error
	// refusal returns an error unless the store's last answer to the worker was a refusal.
	refusal func(newer tokens.Token) error
}

// stores are all of them. A new one takes a line here, and one in ledgers.
var stores = []store{
	{name: "sqlite", fresh: freshSQLite, between: inProcess},
	{name: "postgres", fresh: freshPostgres, between: overTCP},
	{name: "mariadb", fresh: freshMariaDB, between: overTCP},
	{name: "dynamodb", fresh: freshDynamoDB, between: overHTTP(isTransaction, "400 ", "ConditionalCheckFailed")},
	{name: "cosmos", fresh: freshCosmos, between: overHTTP(isBatch, "207 ", `"statusCode":412`)},
	{name: "s3", fresh: freshS3, between: overHTTP(isManifest, "412 ", "PreconditionFailed")},
	{name: "blob", fresh: freshBlob, between: overHTTP(isManifest, "412 ", "ConditionNotMet")},
}

func freshSQLite(t *testing.T, o *options) { o.at = sqliteFile(filepath.Join(t.TempDir(), "x.db")) }

func freshPostgres(t *testing.T, o *options) {
	server := sqllocal.Postgres(t)
	schema := "story_" + strings.ToLower(rand.Text())
	create(t, "pgx", server, "CREATE SCHEMA "+schema)
	o.at = server + "&search_path=" + schema
}

func freshMariaDB(t *testing.T, o *options) {
	server := sqllocal.MariaDB(t)
	name := "story_" + strings.ToLower(rand.Text())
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

func freshDynamoDB(t *testing.T, o *options) { o.at, o.table = dynamolocal.Endpoint(t), fresh("story") }

func freshCosmos(t *testing.T, o *options) { o.at, o.table = cosmoslocal.Endpoint(t), fresh("story") }

func freshS3(t *testing.T, o *options) {
	s := httptest.NewServer(gofakes3.New(s3mem.New()).Server())
	t.Cleanup(s.Close)
	o.at, o.table = s.URL, strings.ToLower(fresh("story"))
}

func freshBlob(t *testing.T, o *options) {
	o.at, o.table = azuritelocal.Endpoint(t), strings.ToLower(fresh("story"))
}

func fresh(prefix string) string { return prefix + "-" + rand.Text() }

// isTransaction tells DynamoDB's transactions.
func isTransaction(r *http.Request) bool {
	return strings.HasSuffix(r.Header.Get("X-Amz-Target"), ".TransactWriteItems")
}

// isBatch tells Cosmos DB's batches.
func isBatch(r *http.Request) bool {
	return strings.EqualFold(r.Header.Get("X-Ms-Cosmos-Is-Batch-Request"), "true")
}

// isManifest tells what makes a publication visible, and not its files: they are written,
// beside it, by a worker that is refused too.
func isManifest(r *http.Request) bool {
	return r.Method == http.MethodPut && !strings.Contains(r.URL.Path, ".data/")
}

// overHTTP puts a proxy before a store that speaks HTTP. The last answer has to begin with
// the status, and to contain why.
func overHTTP(writes func(*http.Request) bool, status, why string) func(*testing.T, *options, form) between {
	return func(t *testing.T, o *options, _ form) between {
		p := newProxy(t, o.at, writes)
		o.at = p.url
		return overProxy(t, p, status, why)
	}
}

func overProxy(t *testing.T, p *proxy, status, why string) between {
	return between{
		hold: func() { p.hold("") },
		held: func(ctx context.Context, _ *child) error { return p.await(ctx) },
		release: func(*child) error {
			before := len(p.answered())
			p.release()
			eventually(t, "the store answers", func() bool { return len(p.answered()) > before })
			return nil
		},
		refusal: func(tokens.Token) error {
			all := append([]string{"nothing"}, p.answered()...)
			if last := all[len(all)-1]; !strings.HasPrefix(last, status) || !strings.Contains(last, why) {
				return fmt.Errorf("the store's last answer was %q, want status %s and %q", last, status, why)
			}
			return nil
		},
	}
}

var loopback = regexp.MustCompile(`127\.0\.0\.1:\d+`)

// overTCP holds what a worker sends to a database, and has it write down what goes over its
// connections.
func overTCP(t *testing.T, o *options, _ form) between {
	w, marker := newWire(), o.lease // a parameter of the statement that looks at the fence
	o.at = loopback.ReplaceAllStringFunc(o.at, func(to string) string { return w.tcp(t, to) })
	journal := filepath.Join(t.TempDir(), "journal")
	return between{
		env:     []string{journalVariable + "=" + journal},
		hold:    func() { w.hold(marker) },
		held:    func(ctx context.Context, _ *child) error { return w.await(ctx) },
		release: func(*child) error { w.release(); return nil },
		refusal: func(newer tokens.Token) error { return refusedBySQL(journal, newer) },
	}
}

// inProcess has a worker hold its statement itself, on its way to the driver.
func inProcess(t *testing.T, _ *options, f form) between {
	journal := filepath.Join(t.TempDir(), "journal")
	b := between{
		env:     []string{journalVariable + "=" + journal},
		hold:    func() {},
		held:    func(ctx context.Context, a *child) error { _, err := a.until(ctx, onItsWay); return err },
		release: (*child).enter, // what it reads when it wakes
		refusal: func(newer tokens.Token) error { return refusedBySQL(journal, newer) },
	}
	if f == onTheWay {
		b.env = append(b.env, holdVariable+"="+strconv.Itoa(held))
	}
	return b
}

// refusedBySQL looks whether the last transaction of a journal has found the fence at the
// newer token, and has ended without anything written.
func refusedBySQL(journal string, newer tokens.Token) error {
	content, err := os.ReadFile(journal)
	if err != nil {
		return err
	}
	lines := strings.Split(strings.TrimSpace(string(content)), "\n")
	got := lines[max(len(lines)-3, 0):]
	look, _, _ := strings.Cut(got[min(1, len(got)-1)], ": ")
	found := regexp.MustCompile(fmt.Sprintf(`: \[%v[ \]]`, newer)) // PostgreSQL tells the transaction too
	if len(got) != 3 || got[0] != "BEGIN" || !looksAtFence(look) || !found.MatchString(got[1]) || got[2] != "ROLLBACK" {
		return fmt.Errorf("the last transaction was %q, want a look at the fence, which is at %v, and a ROLLBACK", got, newer)
	}
	return nil
}
