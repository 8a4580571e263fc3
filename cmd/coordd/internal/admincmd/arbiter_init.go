package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
)

func newArbiterInit() *cobra.Command {
	var (
		store    flagset.Arbiter
		settings setup.Settings
		out      cli.Output
	)

	cmd := &cobra.Command{
		Use:   "init",
		Short: "Make one to three stores an arbiter, and print its ID",
		Long: `Creates any missing table or container, and the registers for one cluster. It
prints a new ID, which every member needs as --arbiter-id. If the stores already
form an arbiter, it prints that one's ID. With --arbiter-id, it creates nothing.

Copy the ID into the members' configuration once. If a script passed it on at every
deploy, wiped stores would start a second cluster, which repeats jobs. After a loss
of data, use coordd arbiter recover.`,
		Example: `  coordd arbiter init --arbiter 'dynamodb://coordd?region=eu-central-1'
  coordd arbiter init --arbiter 'dynamodb://coordd?region=eu-central-1&site=aws' \
    --arbiter 'azblob://myaccount/coordd?site=azure' \
    --arbiter 'postgres://coordd@db.example.com/coordd?site=gcp' -o json | jq -r .arbiter_id`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			stores, err := store.Replicas(cmd.Context(), nil)
			if err != nil {
				return err
			}
			defer storeurl.CloseAll(stores)
			var view initView
			info, err := initArbiter(cmd.Context(), stores, settings, view.options(cmd.ErrOrStderr(), store.ID))
			if err != nil {
				return err
			}
			view.ID = info.ID
			view.Cluster = info.Cluster
			return out.Print(cmd.OutOrStdout(), view)
		},
	}

	store.Register(cmd.Flags())
	registerSettings(cmd.Flags(), &settings)
	return out.Register(cmd)
}

// registerSettings adds flags whose defaults are zero, so that they match any existing arbiter.
func registerSettings(fs *pflag.FlagSet, s *setup.Settings) {
	usage := func(text string, value any) string { return fmt.Sprintf("%s (default %v)", text, value) }
	fs.DurationVar(&s.Lease, "authority-lease", 0,
		usage("how long an isolated leader keeps authority", authority.DefaultLease))
	fs.DurationVar(&s.MinGracePeriod, "min-grace-period", 0,
		usage("minimum pause in new grants if over half of the voters are lost", authority.DefaultCeiling))
	fs.Uint32Var(&s.Shards.Count, "shards", 0, usage("number of shards for fallback mode", leases.DefaultShards))
	fs.Uint32Var(&s.Shards.Bytes, "shard-bytes", 0, usage("maximum size of a shard", leases.DefaultShardBytes))
}

// initArbiter is setup.Init for stores that may not exist yet. Its error has an exit code.
func initArbiter(
	ctx context.Context, stores []replicated.Replica, s setup.Settings, o replicated.Options,
) (info setup.Info, _ error) {
	err := s.Validate()
	if err == nil && (o.ID == "" || o.ID == replicated.AnyID) {
		err = createMissing(ctx, stores...)
	}
	if err == nil {
		info, err = setup.Init(ctx, stores, s, o)
	}
	return info, ChangeError(flagset.Flags.Rename(err))
}

// initView is the output of arbiter init.
type initView struct {
	changeView
	ID      string    `json:"arbiter_id"`
	Cluster leases.ID `json:"cluster_id"`
}

func (v initView) WriteText(w io.Writer) {
	v.changeView.WriteText(w)
	fmt.Fprintf(w, "Start each member with --arbiter-id %s\n", v.ID)
}
