package sqlguard

import (
	"context"
	"strings"
)

// table holds the names of the document table and its metadata columns.
type table struct{ name, token, scope, write string }

// schemas holds the DDL. Scopes compare bytewise, because a collation that equates "Billing" and
// "billing " would give two leases one fence. The constraints keep out invalid tokens: in SQLite,
// text sorts above all numbers and would block every claim.
var schemas = map[Dialect]string{
	PostgreSQL: postgresFence + `
-- Only the Go guard uses these tables, for commit markers and documents.
CREATE TABLE IF NOT EXISTS coordd_fence_write (
  scope text COLLATE "C" NOT NULL,
  token bigint NOT NULL,
  slot text COLLATE "C" NOT NULL,
  write_id text COLLATE "C" NOT NULL,
  PRIMARY KEY (scope, token, slot)
);
CREATE TABLE IF NOT EXISTS {table} (
  id text COLLATE "C" NOT NULL PRIMARY KEY,
  data bytea,
  {token} bigint CHECK ({token} BETWEEN 1 AND 9007199254740991),
  {scope} text COLLATE "C",
  {write} text COLLATE "C"
);
`,
	MySQL: `CREATE TABLE IF NOT EXISTS coordd_fence (
  scope varbinary(512) NOT NULL PRIMARY KEY,
  token bigint NOT NULL CHECK (token BETWEEN 1 AND 9007199254740991)
) ENGINE=InnoDB;
CREATE TABLE IF NOT EXISTS coordd_fence_write (
  scope varbinary(512) NOT NULL,
  token bigint NOT NULL,
  slot varbinary(64) NOT NULL,
  write_id varbinary(64) NOT NULL,
  PRIMARY KEY (scope, token, slot)
) ENGINE=InnoDB;
CREATE TABLE IF NOT EXISTS {table} (
  id varbinary(512) NOT NULL PRIMARY KEY,
  data longblob,
  {token} bigint CHECK ({token} BETWEEN 1 AND 9007199254740991),
  {scope} varbinary(512),
  {write} varbinary(64)
) ENGINE=InnoDB;
`,
	SQLite: `CREATE TABLE IF NOT EXISTS coordd_fence (
  scope TEXT NOT NULL PRIMARY KEY,
  token INTEGER NOT NULL CHECK (token BETWEEN 1 AND 9007199254740991)
) STRICT;
CREATE TABLE IF NOT EXISTS coordd_fence_write (
  scope TEXT NOT NULL,
  token INTEGER NOT NULL,
  slot TEXT NOT NULL,
  write_id TEXT NOT NULL,
  PRIMARY KEY (scope, token, slot)
) STRICT;
CREATE TABLE IF NOT EXISTS {table} (
  id TEXT NOT NULL PRIMARY KEY,
  data BLOB,
  {token} INTEGER CHECK ({token} BETWEEN 1 AND 9007199254740991),
  {scope} TEXT,
  {write} TEXT
) STRICT;
`,
}

// Schema returns a script that creates the guard's tables and, in PostgreSQL, its functions, for use
// in migrations. `coordd fence schema` prints the same. It returns "" for an invalid dialect.
//
// The guard needs SELECT, INSERT and UPDATE on all the tables, and DELETE on coordd_fence_write.
// Never delete rows from coordd_fence.
func Schema(d Dialect, opts ...Option) string {
	_, t := configure(opts)
	return strings.NewReplacer("{table}", t.name, "{token}", t.token, "{scope}", t.scope,
		"{write}", t.write).Replace(schemas[d])
}

// CreateTables creates any missing tables. In PostgreSQL it also creates or replaces the functions,
// which only their owner may do. It needs no token, and processes may call it concurrently.
func (g *Guard) CreateTables(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}

	if g.dialect == PostgreSQL {
		// Concurrent replacements of a function fail, so run the script as one statement under a lock.
		const lock = `PERFORM pg_advisory_xact_lock(hashtextextended('coordd_schema', 0));`
		return g.createTable(ctx, "DO $schema$ BEGIN "+lock+"\n"+g.schema+"END $schema$")
	}

	for statement := range strings.SplitSeq(strings.TrimSpace(g.schema), ";\n") {
		if err := g.createTable(ctx, strings.TrimSuffix(statement, ";")); err != nil {
			return err
		}
	}
	return nil
}

func (g *Guard) createTable(ctx context.Context, statement string) error {
	return g.withRetry(ctx, func() error {
		_, err := g.db.ExecContext(ctx, statement)
		// PostgreSQL's IF NOT EXISTS can fail if another session is creating the table.
		if g.dialect.isDuplicate(err) {
			_, err = g.db.ExecContext(ctx, statement)
		}
		return err
	})
}
