package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/internal/locktable"
	"github.com/coordd/coordd/tokens"
)

func newImport() *cobra.Command {
	return group(&cobra.Command{
		Use:   "import COMMAND",
		Short: "Move to coordd from another keeper of locks",
		Long: `Prepares a cluster to take over from another keeper of locks: every token that it grants
from then on is greater than all of the other's, so that stores which compare tokens go
on refusing late writes of its former holders. No lock is carried over.`,
		Example:               `  coordd import dynamodb-locks --table MulticloudDistributedLocks --dry-run`,
		DisableFlagsInUseLine: true,
	}, newImportDynamoDBLocks())
}

// lockImport has the flags of import dynamodb-locks.
type lockImport struct {
	op     operation
	out    output
	table  locktable.Config
	names  locktable.Names
	dryRun bool
}

func newImportDynamoDBLocks() *cobra.Command {
	var i lockImport
	cmd := &cobra.Command{
		Use:   "dynamodb-locks --table TABLE",
		Short: "Exceed the fencing tokens of a lock table in DynamoDB",
		Long: fmt.Sprintf(`Reads a DynamoDB table with locks of the common form: an item for each, with its holder,
the time until which it is held and its fencing token, and an item that counts the
tokens. Then the cluster's epoch is raised as far as it takes (coordd authority
raise-epoch), and no further, for its next token to exceed the greatest of the table by
%d, since workers may still draw some. Where it does already nothing is done, so it may
be called again. Nothing is written to the table, and its locks are not carried over.

Stop the old workers first: two keepers of locks at once exclude nobody. A lock whose time
is not over yet, by this machine's clock, is reported, and nothing is raised. In which unit
times are counted is told by their size, and printed. Keys that no lease can have as its
name are reported, and keep nothing from being done. Where no item counts the tokens those
of locks that were deleted are not known: look for the greatest that your stores have
seen, and pass it by coordd authority raise-epoch. The exit code is

   0  every later token of the cluster is greater, or with --dry-run: would be
  65  the table is no such one, or a token is too great, which is said; nothing was raised
  69  DynamoDB or the cluster was not reached, or refuses
  75  locks are held; nothing was raised

It needs the permissions dynamodb:DescribeTable, Scan and GetItem on the table. Credentials
are found as AWS's own tools find them. It speaks to a node on this machine over the
socket in its data folder, which only that node's user and root may open; with --dry-run
it may do without, and then tells which epoch coordd authority raise-epoch has to begin.

With -o json the fields are table, dry_run, locks, greatest_token, greatest_of, counter,
drawn (while it was read), units, live, live_locks [{key, session, token, until (left out: for ever)}],
unfit, unfit_keys [{key, why}] (of both lists the first %d), needs_epoch, cluster {epoch,
before, next_token} (left out where it was not asked), raised.`, locktable.Margin, locktable.MaxListed),
		Example: `  coordd import dynamodb-locks --table MulticloudDistributedLocks --region us-east-1 --dry-run
  coordd import dynamodb-locks --table MulticloudDistributedLocks --region us-east-1 --data-dir /var/lib/coordd
  coordd import dynamodb-locks --table locks --key-attribute id --token-attribute fence --generator ''`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if i.table.Table == "" {
				return usagef("--table (or %s) is missing: want the DynamoDB table with the locks", envName("table"))
			}
			view, failed := i.run(cmd.Context())
			if view.Table != "" {
				if err := i.out.print(cmd.OutOrStdout(), view); err != nil {
					return err
				}
			}
			return failed
		},
	}
	i.register(cmd.Flags())
	i.out.register(cmd)
	return cmd
}

func (i *lockImport) register(fs *pflag.FlagSet) {
	fs.StringVar(&i.table.Table, "table", "", "DynamoDB `table` with the locks (required)")
	fs.StringVar(&i.table.Region, "region", "", "AWS `region` of the table (default: as AWS's own tools find it)")
	fs.StringVar(&i.table.Endpoint, "endpoint", "", "`URL` of DynamoDB, such as an emulator's (default: the region's)")
	fs.StringVar(&i.table.Profile, "profile", "", "`profile` in AWS's configuration files (default: as AWS's own tools find it)")
	n := locktable.DefaultNames()
	fs.StringVar(&i.names.Key, "key-attribute", n.Key, "`attribute` with a lock's name, the table's key")
	fs.StringVar(&i.names.Session, "session-attribute", n.Session, "`attribute` with a lock's holder")
	fs.StringVar(&i.names.Expiry, "expiry-attribute", n.Expiry, "`attribute` with the time until which a lock is held")
	fs.StringVar(&i.names.Token, "token-attribute", n.Token, "`attribute` with a lock's fencing token")
	fs.StringVar(&i.names.Generator, "generator", n.Generator, "`key` of the item that counts the tokens; empty: there is none")
	fs.StringVar(&i.names.Counter, "counter-attribute", n.Counter, "`attribute` of that item with the last token")
	fs.BoolVar(&i.dryRun, "dry-run", false, "raise nothing, only tell")
	i.op.register(fs, operationTimeout)
}

// run reads the table and raises the epoch. A view without a Table says that there is
// nothing to print.
func (i *lockImport) run(ctx context.Context) (importedView, error) {
	var view importedView
	if !i.dryRun || i.op.data != "" || i.op.socket != "" { // before the table, which can be long
		now, err := raise(ctx, &i.op, 0)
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
		return view, &exit{exitHeld, fmt.Errorf("table %s: %d of %d locks are held: stop the old workers first, since two keepers of locks at once exclude nobody, and wait until no lock is held; nothing was raised", i.table.Table, found.Live, found.Locks)}
	case i.dryRun || view.enough():
		return view, nil
	}
	raised, err := raise(ctx, &i.op, view.Needs)
	if err != nil {
		return importedView{}, err
	}
	view.Cluster, view.Raised = &raised, raised.Epoch > raised.Before
	return view, nil
}

// read reads the table as of now.
func (i *lockImport) read(ctx context.Context) (locktable.Findings, error) {
	table, err := locktable.Open(ctx, i.table)
	if err != nil {
		return locktable.Findings{}, usagef("the table cannot be read: %w", err)
	}
	defer table.Close()
	found, err := table.Read(ctx, i.names, time.Now()) // as the table's times are
	switch {
	case errors.Is(err, locktable.ErrNotImportable):
		return found, &exit{exitForeign, fmt.Errorf("table %s: %w; nothing was raised", i.table.Table, err)}
	case err != nil:
		return found, &exit{exitUnavailable, err}
	}
	return found, nil
}

// enough reports whether the cluster's next token is greater without any raise.
func (v *importedView) enough() bool {
	return v.Cluster != nil && v.Cluster.Next > tokens.Token(v.Greatest+locktable.Margin)
}
