// Package app assembles the commands.
package app

import (
	"context"
	"os"
	_ "time/tzdata" // schedules name zones, and the container image has no zone files

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drillcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/initcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/jobcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/runcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/servecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/uicmd"
	"github.com/coordd/coordd/internal/version"
)

// Main runs the command in os.Args, and exits with its code.
func Main() {
	os.Exit(cli.Execute(context.Background(), rootFor(os.Args[1:]), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

// rootFor returns the commands that args need. Scripts call run often, so it does not build the others.
func rootFor(args []string) *cobra.Command {
	if len(args) == 0 || args[0] != "run" {
		return NewRoot()
	}
	root := emptyRoot()
	root.AddCommand(runcmd.NewRun())
	return cli.Setup(root)
}

func emptyRoot() *cobra.Command {
	return &cobra.Command{
		Use:     "coordd COMMAND",
		Long:    "coordd grants exclusive leases with fencing tokens, and survives the loss of a site.",
		Example: `  coordd run nightly -- ./backup.sh    # one machine at a time; start coordd dev first`,
		Version: version.String(),
	}
}

// NewRoot returns the tree of all commands.
func NewRoot() *cobra.Command {
	root := emptyRoot()
	cli.AddSection(root, "Jobs and leases",
		runcmd.NewRun(), runcmd.NewCron(), jobcmd.NewJob(), leasecmd.NewLease(), leasecmd.NewFence(),
		statecmd.NewCheckpoint(), statecmd.NewTopic())

	cli.AddSection(root, "Cluster",
		servecmd.NewDev(), initcmd.NewInit(), servecmd.NewServe(), admincmd.NewStatus(), uicmd.NewUI(),
		statecmd.NewEvents(), newMember(), admincmd.NewGossip(), admincmd.NewCert())

	cli.AddSection(root, "Failover and recovery", admincmd.NewArbiter(), admincmd.NewAuthority(), drillcmd.NewDrill())

	root.AddCommand(admincmd.NewImport(), runcmd.NewCopyTo(), newVersion())
	return cli.Setup(root)
}

func newMember() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "member COMMAND",
		Short: "Remove a member, move the leadership, or recover from one member",
		Long: `Changes which members form the cluster, or which of them leads. To list the members,
run coordd status. To add one, start it with coordd serve.`,
		Example: `  coordd member transfer-leadership --data-dir /var/lib/coordd
  coordd member remove n3 --data-dir /var/lib/coordd`,
		DisableFlagsInUseLine: true,
	}, admincmd.NewRemove(), admincmd.NewTransferLeadership(), servecmd.NewRecover())
}
