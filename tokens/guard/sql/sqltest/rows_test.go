package sqltest

import (
	"context"
	cryptorand "crypto/rand"
	"database/sql"
	"math/rand/v2"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/coordd/coordd/tokens"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

// The documented statements for rows that carry their own token.
const (
	upsertRow = `INSERT INTO document AS d (id, body, last_fencing_token, last_fencing_write) VALUES ($1, $2, $3, $4)
  ON CONFLICT (id) DO UPDATE SET body = excluded.body,
    last_fencing_token = excluded.last_fencing_token, last_fencing_write = excluded.last_fencing_write
  WHERE COALESCE(d.last_fencing_token, 0) < excluded.last_fencing_token
    OR d.last_fencing_token = excluded.last_fencing_token AND d.last_fencing_write = $5`
	updateRow = `UPDATE document SET body = ?, last_fencing_token = ?, last_fencing_write = ?
  WHERE id = ? AND (COALESCE(last_fencing_token, 0) < ?
    OR last_fencing_token = ? AND last_fencing_write = ?)`
	insertRow = `INSERT INTO document (id, body, last_fencing_token, last_fencing_write) VALUES (?, ?, ?, ?)`
)

func TestStatementsMatchDocs(t *testing.T) {
	text, err := os.ReadFile(docs)
	if err != nil {
		t.Fatal(err)
	}
	placeholder := regexp.MustCompile(`:[a-z]+|\$\d`)
	normalize := func(s string) string {
		return placeholder.ReplaceAllString(strings.Join(strings.Fields(s), " "), "?")
	}
	doc := normalize(string(text))
	all := []string{upsertRow, updateRow, insertRow}
	for _, s := range all {
		if want := normalize(s) + ";"; !strings.Contains(doc, want) {
			t.Errorf("the docs do not contain\n%s", want)
		}
	}
}

// writeRow writes a row and reports whether it was saved. previous is the holder's last write ID.
func (b *fixture) writeRow(ctx context.Context, id, body string, t tokens.Token, write, previous string) (bool, error) {
	if b.dialect != sqlguard.MySQL {
		statement := upsertRow
		if b.dialect == sqlguard.SQLite {
			statement = strings.ReplaceAll(statement, "$", "?")
		}
		result, err := b.db.ExecContext(ctx, statement, id, body, int64(t), write, previous)
		if err != nil {
			return false, err
		}
		n, err := result.RowsAffected()
		return n == 1, err
	}
	for {
		result, err := b.db.ExecContext(ctx, updateRow, body, int64(t), write, id, int64(t), int64(t), previous)
		if err != nil {
			return false, err
		}
		if n, err := result.RowsAffected(); n == 1 || err != nil {
			return n == 1, err
		}
		if _, err = b.db.ExecContext(ctx, insertRow, id, body, int64(t), write); !isDuplicate(err) {
			return err == nil, err
		}
		if token, _ := b.row(ctx, id); token >= t {
			return false, nil
		}
	}
}

func (b *fixture) row(ctx context.Context, id string) (token tokens.Token, body string) {
	var n sql.NullInt64
	_ = b.db.QueryRowContext(ctx, b.rebind("SELECT last_fencing_token, body FROM document WHERE id = ?"), id).Scan(&n,
		&body)
	return tokens.Token(n.Int64), body
}

// The highest of 64 tokens must win, and no write may succeed after a higher one was acknowledged.
func TestRowTokenOrdersConcurrentWriters(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		exec(t, b.db,
			"CREATE TABLE document (id varchar(100) PRIMARY KEY, body varchar(100), last_fencing_token bigint, "+
				"last_fencing_write varchar(64))")
		exec(t, b.db, "INSERT INTO document (id, body) VALUES ('old', 'without a token')")
		for _, id := range []string{"new", "old"} {
			var mu sync.Mutex // guards highest
			var highest tokens.Token
			var group sync.WaitGroup
			for _, i := range rand.Perm(64) {
				group.Go(func() {
					ownToken := base + 1 + tokens.Token(i)
					mu.Lock()
					before := highest
					mu.Unlock()
					saved, err := b.retried(t, func() (bool, error) {
						return b.writeRow(t.Context(), id, ownToken.String(), ownToken, ownToken.String(), "")
					})
					mu.Lock()
					defer mu.Unlock()
					switch {
					case err != nil:
						t.Errorf("token %v: %v", ownToken, err)
					case saved && before > ownToken:
						t.Errorf("token %v was saved after %v was acknowledged", ownToken, before)
					case saved:
						highest = max(highest, ownToken)
					}
				})
			}
			group.Wait()
			if token, body := b.row(t.Context(), id); token != base+64 || body != token.String() {
				t.Errorf("%s: got %q with %v, want that of %v", id, body, token, base+64)
			}
			first := (base + 64).String()
			if saved, err := b.writeRow(t.Context(), id, "again", base+64, "second", first); !saved || err != nil {
				t.Errorf("the same token again: got %v (%v)", saved, err)
			}
			if saved, err := b.writeRow(t.Context(), id, first, base+64, first, ""); saved || err != nil {
				t.Errorf("delayed copy of the earlier write: saved: %v (%v)", saved, err)
			}
		}
	})
}

// retried repeats a statement until it does not conflict.
func (b *fixture) retried(t *testing.T, do func() (bool, error)) (bool, error) {
	for {
		saved, err := do()
		if err == nil || !b.conflict(err) || t.Context().Err() != nil {
			return saved, err
		}
	}
}

// conflict reports whether err is a serialization failure.
func (b *fixture) conflict(err error) bool {
	for _, code := range []string{"SQLSTATE 40001", "Error 1213", "Error 1020"} {
		if strings.Contains(err.Error(), code) {
			return true
		}
	}
	return false
}

// The tables are also created concurrently.
func TestSchemaRejectsInvalidTokensAndSeparatesScopes(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		for _, table := range []string{"coordd_fence", "coordd_fence_write", "coordd_document"} {
			exec(t, b.db, "DROP TABLE IF EXISTS "+table)
		}
		var group sync.WaitGroup
		for range 8 {
			g := b.guard(t)
			group.Go(func() {
				if err := g.CreateTables(t.Context()); err != nil {
					t.Error(err)
				}
			})
		}
		group.Wait()
		insert := b.rebind("INSERT INTO coordd_fence (scope, token) VALUES (?, ?)")
		for _, bad := range []any{0, -1, int64(1) << 53, nil} {
			if _, err := b.db.ExecContext(t.Context(), insert, cryptorand.Text(), bad); err == nil {
				t.Errorf("the fence accepted token %v", bad)
			}
		}
		if b.dialect == sqlguard.SQLite {
			for _, bad := range []any{"x", 1.5, []byte("1")} {
				if _, err := b.db.ExecContext(t.Context(), insert, cryptorand.Text(), bad); err == nil {
					t.Errorf("the fence accepted token %v", bad)
				}
			}
		}
		for i, scope := range []string{"Billing", "billing", "billing ", "bílling"} {
			g := sqlguard.New(b.db, b.dialect, scope)
			b.scope = scope
			if err := g.Put(b.withToken(t.Context(), base+tokens.Token(9-i)), scope, []byte(scope)); err != nil {
				t.Errorf("scope %q: %v", scope, err)
			}
		}
	})
}

func TestMarkersDoNotAccumulate(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		g := b.guard(t)
		count := func() (n int) {
			scope := any(b.scope)
			if b.dialect == sqlguard.MySQL {
				scope = []byte(b.scope)
			}
			if err := b.db.QueryRowContext(t.Context(),
				b.rebind("SELECT COUNT(*) FROM coordd_fence_write WHERE scope = ?"), scope).Scan(&n); err != nil {
				t.Fatal(err)
			}
			return n
		}
		for range 20 {
			if err := g.WithinTx(b.withToken(t.Context(), base+1), nil, add); err != nil {
				t.Fatal(err)
			}
		}
		if n := count(); n != 1 {
			t.Errorf("20 sequential transactions left %d markers, want 1", n)
		}
		if err := b.guard(t).Claim(b.withToken(t.Context(), base+2)); err != nil {
			t.Fatal(err)
		}
		if n := count(); n != 0 {
			t.Errorf("%d markers remain after the next claim, want none", n)
		}
	})
}

func TestEmptyWriteIDCountsAsLegacyRow(t *testing.T) {
	forEachDatabase(t, func(t *testing.T, b *fixture) {
		key := cryptorand.Text()
		exec(t, b.db,
			b.rebind("INSERT INTO coordd_document (id, last_fencing_scope, last_fencing_write) VALUES (?, '', '')"),
			b.argument(key))
		g := b.guard(t)
		if err := g.Put(b.withToken(t.Context(), base+1), key, []byte("1")); err != nil {
			t.Error(err)
		}
		if data, err := g.Get(b.withToken(t.Context(), base+1), key); string(data) != "1" {
			t.Errorf("got %q (%v), want 1", data, err)
		}
	})
}

// argument converts s for a column that is binary in MySQL.
func (b *fixture) argument(s string) any { return (&raw{database: b.database}).text(s) }
