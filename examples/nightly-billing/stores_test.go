package main

import (
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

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
}

// interceptor delays and observes a worker's requests to a store.
type interceptor struct {
	env []string // for the worker
	// hold arranges to block the worker's next write. held waits until it is blocked.
	hold func()
	held func(ctx context.Context, a *child) error
	// release unblocks the write.
	release func(a *child) error
	// checkRejected verifies that the store itself rejected the worker's last write.
	checkRejected func(newer tokens.Token) error
}

var stores = []store{
	{name: "sqlite", fresh: freshSQLite, intercept: inProcess},
	{name: "postgres", fresh: freshPostgres, intercept: overTCP},
}

func freshSQLite(t *testing.T, o *options) { o.at = sqliteFile(filepath.Join(t.TempDir(), "x.db")) }

func freshPostgres(t *testing.T, o *options) {
	server := sqllocal.Postgres(t)
	schema := "billing_" + strings.ToLower(rand.Text())
	db, err := sql.Open("pgx", server)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if _, err := db.ExecContext(t.Context(), "CREATE SCHEMA "+schema); err != nil {
		t.Fatal(err)
	}
	o.at = server + "&search_path=" + schema
}

func uniqueName(prefix string) string { return prefix + "-" + rand.Text() }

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
		env:  []string{traceVariable + "=" + trace},
		hold: func() {},
		held: func(ctx context.Context, a *child) error {
			_, err := a.waitForLine(ctx, heldMessage)
			return err
		},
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
	found := regexp.MustCompile(fmt.Sprintf(`: \[%v\]|SQLSTATE CD001`, newer)) // SQLite or PostgreSQL
	if len(got) != 3 || got[0] != "BEGIN" || !isFenceCheck(query) || !found.MatchString(got[1]) ||
		got[2] != "ROLLBACK" {
		return fmt.Errorf("the last transaction was %q, want a fence check that finds %v and a ROLLBACK", got, newer)
	}
	return nil
}
