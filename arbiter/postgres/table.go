package postgres

import (
	"context"
	"errors"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
)

const (
	keysSQL = `SELECT key FROM %s WHERE key > $1 ORDER BY key LIMIT 1000`
	// settingsSQL fails unless the table exists and is readable.
	settingsSQL = `SELECT relpersistence::text, current_setting('fsync'), (SELECT count(*) FROM %s WHERE false)::text
		FROM pg_class WHERE oid = $1::text::regclass`

	codeNoTable  = "42P01"
	codeReadOnly = "25006"
)

// Create creates the table if it is missing. Otherwise it needs only the SELECT privilege.
func (s *Store) Create(ctx context.Context) error {
	read := s.transaction(s.statement(selectSQL, []byte(check.ScratchKey), nil, nil))
	err := s.calls.Admin(ctx, read)
	if errors.Is(err, arbiter.ErrNoStore) {
		err = s.calls.Admin(ctx, s.transaction(s.statement(createSQL)))
	}
	if hasCode(err, "23505", "42P07", "42710") { // another client has just created it
		return s.calls.Admin(ctx, read)
	}
	return err
}

// Keys implements arbiter.Lister.
func (s *Store) Keys(ctx context.Context) (keys []string, _ error) {
	for after := []byte{}; ; {
		page := s.statement(keysSQL, after)
		if err := s.calls.Admin(ctx, s.transaction(page)); err != nil {
			return nil, err
		}
		if len(page.result.Rows) == 0 {
			return keys, nil
		}
		for _, row := range page.result.Rows {
			keys = append(keys, string(row[0]))
			after = row[0]
		}
	}
}

// Settings implements check.Store.
func (s *Store) Settings(ctx context.Context) []check.Finding {
	const name = "table"
	query := s.statement(settingsSQL, []byte(s.table))
	switch err := s.calls.Admin(ctx, s.transaction(query)); {
	case errors.Is(err, arbiter.ErrNoStore):
		return []check.Finding{check.Fail(name, "not found in this database")}
	case err != nil:
		return []check.Finding{check.Fail(name, "%v", err)}
	case len(query.result.Rows) == 0:
		return []check.Finding{check.Fail(name, "not found in pg_class")}
	}

	table := check.Pass(name, "%s", s.table)
	fsync := check.Pass("fsync", "on")
	row := query.result.Rows[0]
	if string(row[0]) != "p" {
		table = check.Fail(name, "unlogged, so a crash empties it; run ALTER TABLE %s SET LOGGED", s.table)
	}
	if string(row[1]) != "on" {
		fsync = check.Warn("fsync", "off: a power failure loses acknowledged writes; turn it on")
	}
	return []check.Finding{table, fsync, s.checkConnections(ctx)}
}
