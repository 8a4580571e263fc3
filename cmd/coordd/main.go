// Command coordd is the server and the command-line client of a lease cluster.
package main

import (
	"context"
	"os"
	_ "time/tzdata" // schedules name zones, and the container image has no zone files

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/drillcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/leasecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/runcmd"
	"github.com/coordd/coordd/cmd/coordd/internal/servecmd"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	"github.com/coordd/coordd/internal/version"
)

func main() {
	os.Exit(cli.Execute(context.Background(), newRoot(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

func newRoot() *cobra.Command {
	root := &cobra.Command{
		Use:     "coordd COMMAND",
		Long:    "coordd grants exclusive leases with fencing tokens, and survives the loss of a site.",
		Example: `  coordd run nightly -- ./backup.sh    # one machine at a time; start coordd dev first`,
		Version: version.String(),
	}
	cli.AddSection(root, "Jobs and leases",
		runcmd.NewRun(), runcmd.NewCron(), runcmd.NewRuns(), leasecmd.NewLease(), leasecmd.NewFence(),
		statecmd.NewCheckpoint(), statecmd.NewTopic())
	cli.AddSection(root, "Cluster",
		servecmd.NewDev(), servecmd.NewServe(), admincmd.NewStatus(), statecmd.NewEvents(),
		admincmd.NewTransferLeadership(), admincmd.NewRemove(), admincmd.NewGossip(), admincmd.NewCert())
	cli.AddSection(root, "Failover and recovery",
		admincmd.NewArbiter(), admincmd.NewAuthority(), admincmd.NewFailover(),
		admincmd.NewTakeover(), servecmd.NewRecover(), drillcmd.NewDrill())
	root.AddCommand(admincmd.NewImport(), runcmd.NewCopyTo(), newVersion())
	return cli.Setup(root)
}
