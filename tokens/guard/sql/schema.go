package sqlguard

import (
	"context"
	"strings"
)

// table is where documents are kept: its name and those of the columns beside id and data.
type table struct{ name, token, scope, write string }

// schemas are the tables. Scopes are compared byte by byte: a collation that takes
// "Billing" for "billing " would give two leases one fence. The CHECK keeps out what is no
// token: in SQLite a text is above every number, and would refuse for ever.
var schemas = map[Dialect]string{
	PostgreSQL: `CREATE TABLE IF NOT EXISTS coordd_fence (
  scope text COLLATE "C" NOT NULL PRIMARY KEY,
  token bigint NOT NULL CHECK (token BETWEEN 1 AND 9007199254740991)
);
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

// Schema returns the statements that create the tables of a guard with these options, each
// ended by a semicolon: for migrations, where a program may not create tables itself. For
// what is no dialect it is empty.
//
// A program needs SELECT, INSERT and UPDATE on all of them, and DELETE on
// coordd_fence_write. Rows of coordd_fence must never be deleted.
func Schema(d Dialect, opts ...Option) string {
	_, t := configure(opts)
	return strings.NewReplacer("{table}", t.name, "{token}", t.token, "{scope}", t.scope, "{write}", t.write).Replace(schemas[d])
}

// CreateTables creates the tables that are not there. It needs no token, and may be called
// by several programs at once.
func (g *Guard) CreateTables(ctx context.Context) error {
	if g.Err != nil {
		return g.Err
	}
	for statement := range strings.SplitSeq(strings.TrimSpace(g.schema), ";\n") {
		if err := g.createTable(ctx, strings.TrimSuffix(statement, ";")); err != nil {
			return err
		}
	}
	return nil
}

func (g *Guard) createTable(ctx context.Context, statement string) error {
	return g.repeat(ctx, func() error {
		_, err := g.db.ExecContext(ctx, statement)
		// PostgreSQL's IF NOT EXISTS does not look at what another creates right now.
		if g.dialect.isDuplicate(err) {
			_, err = g.db.ExecContext(ctx, statement)
		}
		return err
	})
}
