package leasecmd

import (
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	sqlguard "github.com/coordd/coordd/tokens/guard/sql"
)

func newFenceSchema() *cobra.Command {
	dialects := map[string]sqlguard.Dialect{
		"postgresql": sqlguard.PostgreSQL,
		"mysql":      sqlguard.MySQL,
		"sqlite":     sqlguard.SQLite,
	}

	var out cli.Output
	return out.Register(&cobra.Command{
		Use:   "schema DIALECT",
		Short: "Print the SQL that prepares a database for fencing",
		Long: `Prints a script that creates the guard's tables and, in PostgreSQL, the functions
coordd_claim and coordd_guard. DIALECT is postgresql, mysql (also for MariaDB) or
sqlite. The script is safe to run again. This command needs no cluster.`,
		Example: `  coordd fence schema postgresql | psql -v ON_ERROR_STOP=1
  coordd fence schema mysql > migrations/0007_coordd.sql`,
		Args:      cobra.ExactArgs(1),
		ValidArgs: slices.Sorted(maps.Keys(dialects)),
		RunE: func(cmd *cobra.Command, args []string) error {
			dialect, ok := dialects[args[0]]
			if !ok {
				// The argument is not repeated, because it may be a URL with a password.
				return cli.Usagef("unknown dialect: want postgresql, mysql or sqlite")
			}

			return out.Print(cmd.OutOrStdout(), schemaView{SQL: sqlguard.Schema(dialect)})
		},
	})
}

// schemaView is the output of fence schema.
type schemaView struct {
	SQL string `json:"sql"`
}

func (v schemaView) WriteText(w io.Writer) { fmt.Fprint(w, v.SQL) }
