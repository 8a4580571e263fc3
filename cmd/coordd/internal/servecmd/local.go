package servecmd

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"

	"github.com/spf13/pflag"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/identity"
)

// packagedConfig is the file that the systemd unit passes to serve.
const packagedConfig = "/etc/coordd/coordd.yaml"

// FindLocalMember is an admincmd.MemberFinder. It reads serve's environment variables and configuration
// file, and the data directory that they name. The member may be running.
func FindLocalMember(ctx context.Context) (*admincmd.LocalMember, error) {
	return findLocalMember(ctx, packagedConfig)
}

func findLocalMember(ctx context.Context, defaultFile string) (*admincmd.LocalMember, error) {
	var o serveOptions
	flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
	o.register(flags)
	cli.BindEnv(flags)

	// An invalid setting does not hide the others.
	var invalid error
	if file := os.Getenv(cli.EnvName(configFlag)); file != "" {
		invalid = errors.Join(cli.ApplyEnv(flags), applyConfig(flags, file))
	} else if _, err := os.Stat(defaultFile); errors.Is(err, fs.ErrNotExist) {
		invalid = cli.ApplyEnv(flags)
	} else { // the service does not see this environment, which may name other stores
		invalid = errors.Join(applyConfig(flags, defaultFile), cli.ApplyEnv(flags))
	}
	if o.node.DataDir == "" {
		return nil, invalid
	}
	self, _, err := identity.Peek(o.node.DataDir)
	if !self.HasArbiter {
		return nil, cmp.Or(err, invalid)
	}
	m := &admincmd.LocalMember{DataDir: o.node.DataDir, Cluster: self.Cluster, ArbiterName: o.arbiter.Name}
	if !flags.Changed("arbiter") && flags.Changed("arbiter-table") { // the chart passes --arbiter as a flag
		o.arbiter.Kind.Value = cli.DynamoDBArbiter
	}
	stores, _ := o.arbiter.Replicas(ctx, nil) // without them, the member may have used any store
	defer cli.CloseReplicas(stores)
	for _, r := range stores {
		m.Stores = append(m.Stores, r.Name)
	}
	return m, nil
}
