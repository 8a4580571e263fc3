package sqlguard

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

func TestStatementsMatchDialect(t *testing.T) {
	_, documents := configure([]Option{IdleTimeout(0)})
	for _, c := range []struct {
		dialect Dialect
		want    map[string]string
	}{
		{PostgreSQL, map[string]string{
			"share":         `SELECT txid_current() FROM coordd_guard($1, $2, 0)`,
			"exclusive":     `WITH gate AS MATERIALIZED (SELECT pg_advisory_xact_lock(hashtextextended('coordd_fence ' || $1::text, 0))) SELECT f.token FROM coordd_fence f, gate WHERE f.scope = $1::text FOR UPDATE OF f`,
			"raise":         `SELECT coordd_claim($1, $2)`,
			"insertMarker":  `INSERT INTO coordd_fence_write (scope, token, slot, write_id) SELECT $1::text, $2::bigint, $3::text, $4::text WHERE txid_current_if_assigned() = $5::bigint ON CONFLICT (scope, token, slot) DO UPDATE SET write_id = excluded.write_id`,
			"deleteMarkers": `DELETE FROM coordd_fence_write WHERE scope = $1 AND token < $2`,
			"insert":        `INSERT INTO coordd_document (data, last_fencing_token, last_fencing_scope, last_fencing_write, id) VALUES ($1, $2, $3, $4, $5) ON CONFLICT (id) DO NOTHING`,
			"replace":       `UPDATE coordd_document SET data = $1, last_fencing_token = $2, last_fencing_scope = $3, last_fencing_write = $4 WHERE id = $5 AND last_fencing_write = $6`,
		}},
		{MySQL, map[string]string{
			"share":       `SELECT token FROM coordd_fence WHERE scope = ? LOCK IN SHARE MODE`,
			"exclusive":   `SELECT token FROM coordd_fence WHERE scope = ? FOR UPDATE`,
			"save":        `SAVEPOINT coordd_fence`,
			"release":     `RELEASE SAVEPOINT coordd_fence`,
			"raise":       `UPDATE coordd_fence SET token = ? WHERE scope = ? AND token < ?`,
			"insertFence": `INSERT INTO coordd_fence (scope, token) VALUES (?, ?)`,
			"insert":      `INSERT INTO coordd_document (data, last_fencing_token, last_fencing_scope, last_fencing_write, id) VALUES (?, ?, ?, ?, ?)`,
		}},
		{SQLite, map[string]string{
			"share":         `UPDATE coordd_fence SET token = token WHERE scope = ? RETURNING token`,
			"save":          `SAVEPOINT coordd_fence`,
			"release":       `RELEASE SAVEPOINT coordd_fence`,
			"insertMarker":  `INSERT INTO coordd_fence_write (scope, token, slot, write_id) VALUES (?, ?, ?, ?) ON CONFLICT (scope, token, slot) DO UPDATE SET write_id = excluded.write_id`,
			"replaceLegacy": `UPDATE coordd_document SET data = ?, last_fencing_token = ?, last_fencing_scope = ?, last_fencing_write = ? WHERE id = ? AND COALESCE(last_fencing_write, '') = '' AND COALESCE(last_fencing_token, 0) = ?`,
		}},
	} {
		all := reflect.ValueOf(c.dialect.statements(documents))
		for name, want := range c.want {
			if got := all.FieldByName(name).String(); got != want {
				t.Errorf("%v %s: got\n%s\nwant\n%s", c.dialect, name, got, want)
			}
		}
		for i := range all.NumField() {
			if s := all.Field(i).String(); strings.Contains(s, "{") ||
				c.dialect == PostgreSQL && strings.Contains(s, "?") {
				t.Errorf("%v %s has an unexpanded placeholder: %s", c.dialect, all.Type().Field(i).Name, s)
			}
		}
	}
}

func TestSchemaUsesConfiguredNames(t *testing.T) {
	for _, d := range []Dialect{PostgreSQL, MySQL, SQLite} {
		all := Schema(d, Table("mine"), Field("x"))
		for _, want := range []string{
			"coordd_fence (", "coordd_fence_write (", "mine (", " x_scope ", " x_write ",
			"BETWEEN 1 AND 9007199254740991",
		} {
			if !strings.Contains(all, want) {
				t.Errorf("%v: the schema has no %q:\n%s", d, want, all)
			}
		}
		if strings.Count(all, "CREATE TABLE") != 3 || strings.Contains(all, "{") {
			t.Errorf("%v: want three tables without placeholders:\n%s", d, all)
		}
	}
	if got := Schema(0); got != "" {
		t.Errorf("invalid dialect: got %q", got)
	}
	if !strings.Contains(Schema(SQLite), "STRICT") || strings.Contains(Schema(MySQL), "scope varchar") {
		t.Error("scopes must be compared bytewise, and SQLite must reject non-integer tokens")
	}
}

func TestInvalidOptionsFailEveryCall(t *testing.T) {
	for _, g := range []*Guard{
		New(nil, 0, "s"), New(nil, 4, "s"), New(nil, SQLite, ""), New(nil, SQLite, "s", Table("a b")),
		New(nil, SQLite, "s", Table("")), New(nil, SQLite, "s", Field("1")),
		New(nil, MySQL, "s", IdleTimeout(-time.Second)), New(nil, MySQL, "s", IdleTimeout(time.Millisecond)),
		New(nil, MySQL, "s", IdleTimeout(25*time.Hour)),
	} {
		ctx := guard.With(t.Context(), guard.Fence{Scope: g.Scope(), Token: tokens.New(1, 1)})
		_, err := g.Exec(ctx, "DELETE FROM x")
		for _, err := range []error{err, g.Put(ctx, "k", nil), g.CreateTables(ctx), g.WithinTx(ctx, nil, nil)} {
			if !errors.Is(err, guard.ErrInvalid) {
				t.Errorf("got %v, want guard.ErrInvalid", err)
			}
		}
	}
	if err := New(nil, SQLite, "s").WithinTx(context.Background(), nil, nil); !errors.Is(err, guard.ErrNoToken) {
		t.Errorf("without a token: got %v, want guard.ErrNoToken", err)
	}
}
