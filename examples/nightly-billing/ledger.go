package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	_ "github.com/jackc/pgx/v5/stdlib"
	_ "modernc.org/sqlite"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// customers is the number of customers to bill each night. They are numbered from 1.
const customers = 6

// invoice records which worker billed a customer, and with which token.
type invoice struct {
	Customer int
	By       string
	Token    tokens.Token
}

// database holds the settings that differ between SQL databases.
type database struct {
	name, driver string
	dialect      sqlguard.Dialect
}

var databases = map[string]database{
	"sqlite":   {"SQLite", "sqlite", sqlguard.SQLite},
	"postgres": {"PostgreSQL", "pgx", sqlguard.PostgreSQL},
}

// ledger has a table of invoices and an outbox table of letters for another job to send. Both are behind
// a fencing guard, which takes the token from each call's context.
type ledger struct {
	database
	db    *sql.DB
	guard *sqlguard.Guard
	night string
}

var tables = []string{
	`CREATE TABLE IF NOT EXISTS invoice (night varchar(40) NOT NULL, customer int NOT NULL, billed_by varchar(40) NOT NULL, token bigint NOT NULL)`,
	`CREATE TABLE IF NOT EXISTS letter (night varchar(40) NOT NULL, customer int NOT NULL, content varchar(200) NOT NULL)`,
}

// openDB is a variable so that tests can trace statements.
var openDB = sql.Open

func open(o *options) (*ledger, error) {
	d, ok := databases[o.store]
	if !ok {
		return nil, fmt.Errorf("unknown --store %q: use sqlite or postgres", o.store)
	}
	if o.at == "" {
		return nil, errors.New("--at is required: pass the data source name of the database")
	}
	db, err := openDB(d.driver, o.at)
	if err != nil {
		return nil, err
	}
	return &ledger{d, db, sqlguard.New(db, d.dialect, o.lease), o.night}, nil
}

// prepare creates any missing tables.
func (l *ledger) prepare(ctx context.Context) error {
	if err := l.guard.CreateTables(ctx); err != nil {
		return err
	}
	for _, t := range tables {
		if _, err := l.db.ExecContext(ctx, t); err != nil {
			return err
		}
	}
	return nil
}

// next returns the first customer without an invoice for this night. It claims the fence before
// reading, so that an earlier holder cannot add an invoice afterwards.
func (l *ledger) next(ctx context.Context) (int, error) {
	if err := l.guard.Claim(ctx); err != nil { // the guard does not see the read below
		return 0, err
	}
	var last int
	err := l.db.QueryRowContext(ctx, l.query(`SELECT COALESCE(MAX(customer), 0) FROM invoice WHERE night = ?`),
		l.night).Scan(&last)
	return last + 1, err
}

// bill writes a customer's invoice and letter atomically.
func (l *ledger) bill(ctx context.Context, customer int, by string) error {
	f, err := guard.From(ctx, l.guard.Scope())
	if err != nil {
		return err
	}
	return l.guard.WithinTx(ctx, nil, func(ctx context.Context, tx *sql.Tx) error {
		if _, err := tx.ExecContext(ctx,
			l.query(`INSERT INTO invoice (night, customer, billed_by, token) VALUES (?, ?, ?, ?)`), l.night, customer,
			by, int64(f.Token)); err != nil {
			return err
		}
		_, err := tx.ExecContext(ctx, l.query(`INSERT INTO letter (night, customer, content) VALUES (?, ?, ?)`),
			l.night, customer, "Please pay.")
		return err
	})
}

// invoices returns this night's invoices. It needs no token.
func (l *ledger) invoices(ctx context.Context) (all []invoice, err error) {
	rows, err := l.db.QueryContext(ctx,
		l.query(`SELECT customer, billed_by, token FROM invoice WHERE night = ? ORDER BY customer, token`), l.night)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	for rows.Next() {
		var i invoice
		if err := rows.Scan(&i.Customer, &i.By, &i.Token); err != nil {
			return nil, err
		}
		all = append(all, i)
	}
	return all, rows.Err()
}

// query rewrites ? placeholders as $1, $2 and so on for PostgreSQL.
func (l *ledger) query(q string) string {
	for n := 1; l.dialect == sqlguard.PostgreSQL && strings.Contains(q, "?"); n++ {
		q = strings.Replace(q, "?", fmt.Sprintf("$%d", n), 1)
	}
	return q
}

func (l *ledger) close() error { return l.db.Close() }
