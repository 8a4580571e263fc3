package admincmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/locktable"
	"github.com/coordd/coordd/tokens"
)

// NewImport returns the import command.
func NewImport() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "import COMMAND",
		Short: "Migrate from another lock service",
		Long: `Raises the cluster's tokens above those of another lock service, so that data
stores keep rejecting that service's former holders. It does not copy any locks.`,
		Example:               `  coordd import dynamodb-locks --table MulticloudDistributedLocks --dry-run`,
		DisableFlagsInUseLine: true,
	}, newImportDynamoDBLocks())
}

// lockImport holds the flags of import dynamodb-locks.
type lockImport struct {
	op     cli.AdminFlags
	out    cli.Output
	table  locktable.Config
	names  locktable.Names
	dryRun bool
}

func newImportDynamoDBLocks() *cobra.Command {
	var i lockImport
	cmd := &cobra.Command{
		Use:   "dynamodb-locks --table TABLE",
		Short: "Raise tokens above those of a DynamoDB lock table",
		Long: fmt.Sprintf(`Scans a lock table, then raises the epoch until the next token exceeds the table's
highest by %d. The table is not changed. Stop the old workers first. If locks
are still held, the command lists up to %d of them and does nothing.`, locktable.Margin, locktable.MaxListed),
		Example: `  coordd import dynamodb-locks --table locks --dry-run
  coordd import dynamodb-locks --table locks --data-dir /var/lib/coordd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if i.table.Table == "" {
				return cli.Required("table", "pass the name of the DynamoDB lock table")
			}
			view, failed := i.run(cmd.Context())
			if view.Table != "" {
				if err := i.out.Print(cmd.OutOrStdout(), view); err != nil {
					return err
				}
			}
			return failed
		},
	}

	i.register(cmd.Flags())
	return i.out.Register(cmd)
}

func (i *lockImport) register(fs *pflag.FlagSet) {
	fs.StringVar(&i.table.Table, "table", "", "DynamoDB `table` with the locks (required)")
	fs.StringVar(&i.table.Region, "region", "", "AWS `region` (default: from the AWS configuration)")
	fs.StringVar(&i.table.Endpoint, "endpoint", "", "custom DynamoDB `URL`, such as an emulator's")
	fs.StringVar(&i.table.Profile, "profile", "", "AWS configuration `profile`")
	n := locktable.DefaultNames()
	fs.StringVar(&i.names.Key, "key-attribute", n.Key, "key `attribute` with a lock's name")
	fs.StringVar(&i.names.Session, "session-attribute", n.Session, "`attribute` with a lock's holder")
	fs.StringVar(&i.names.Expiry, "expiry-attribute", n.Expiry, "`attribute` with a lock's expiry time")
	fs.StringVar(&i.names.Token, "token-attribute", n.Token, "`attribute` with a lock's fencing token")
	fs.StringVar(&i.names.Generator, "generator", n.Generator,
		"`key` of the token counter item, or empty if there is none")
	fs.StringVar(&i.names.Counter, "counter-attribute", n.Counter,
		"`attribute` of the counter item with the last token")
	fs.BoolVar(&i.dryRun, "dry-run", false, "report without raising the epoch")
	i.op.Register(fs, cli.AdminTimeout)
}

// run scans the table and raises the epoch. If the view has no Table, there is nothing to print.
func (i *lockImport) run(ctx context.Context) (ImportedView, error) {
	var view ImportedView
	if !i.dryRun || i.op.HasTarget() { // fail before a long scan
		now, err := raiseEpoch(ctx, &i.op, 0)
		if err != nil {
			return view, err
		}
		view.Cluster = &now
	}

	found, err := i.read(ctx)
	if err != nil {
		return view, err
	}

	view.fill(i, found)
	switch {
	case found.Live > 0:
		return view, cli.Exit(cli.ExitHeld, fmt.Errorf("table %s: %d of %d locks are held; "+
			"stop the old workers first and wait for their locks to expire", i.table.Table, found.Live, found.Locks))
	case i.dryRun || view.alreadyAbove():
		return view, nil
	}

	raised, err := raiseEpoch(ctx, &i.op, view.RequiredEpoch)
	if err != nil {
		return ImportedView{}, err
	}

	view.Cluster = &raised
	view.Raised = raised.Epoch > raised.Before
	return view, nil
}

func (i *lockImport) read(ctx context.Context) (locktable.Findings, error) {
	table, err := locktable.Open(ctx, i.table)
	if err != nil {
		return locktable.Findings{}, cli.Usagef("cannot open the table: %w", err)
	}
	defer table.Close()
	found, err := table.Read(ctx, i.names, time.Now()) // the table stores wall-clock times
	switch {
	case errors.Is(err, locktable.ErrNotImportable):
		return found, cli.Exit(cli.ExitBadData, fmt.Errorf("table %s: %w; epoch unchanged", i.table.Table, err))
	case err != nil:
		return found, cli.Exit(cli.ExitUnavailable, err)
	}
	return found, nil
}

// alreadyAbove reports whether the cluster's next token is high enough without a new epoch.
func (v *ImportedView) alreadyAbove() bool {
	return v.Cluster != nil && v.Cluster.Next > tokens.Token(v.MaxToken+locktable.Margin)
}
