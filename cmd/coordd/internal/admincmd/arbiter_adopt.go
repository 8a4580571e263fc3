package admincmd

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/leases"
	adminv1 "github.com/coordd/coordd/transport/api/coordd/admin/v1"
)

func newArbiterAdopt() *cobra.Command {
	var (
		op     cli.AdminCall
		shards leases.Shards
		lease  time.Duration
	)
	cmd := &cobra.Command{
		Use:   "adopt",
		Short: "Add an arbiter to a running cluster",
		Long: `Permanently adds an arbiter to a cluster that was started with --bootstrap.
Holders keep their leases and tokens. First restart the members one at a time
with --arbiter and without --bootstrap. Then run this once, on any member.`,
		Example: `  coordd arbiter check                        # on every member's machine
  coordd arbiter adopt --data-dir /var/lib/coordd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := validateAdoption(shards, lease); err != nil {
				return err
			}
			return op.PrintCall(cmd, func(ctx context.Context, c adminv1.AdminClient) (cli.Document, error) {
				resp, err := c.Adopt(ctx, &adminv1.AdoptRequest{
					Shards: shards.Count, ShardBytes: shards.Bytes, LeaseMs: uint32(lease.Milliseconds()),
				})
				return AdoptedView{Epoch: resp.GetEpoch()}, err
			})
		},
	}
	fs := cmd.Flags()
	fs.Uint32Var(&shards.Count, "shards", 0, "number of shards (default: the member's setting)")
	fs.Uint32Var(&shards.Bytes, "shard-bytes", 0, "maximum size of a shard (default: the member's setting)")
	fs.DurationVar(&lease, "authority-lease", 0, "fail unless the members use this authority lease")
	return op.Register(cmd, cli.AdminTimeout)
}

func validateAdoption(shards leases.Shards, lease time.Duration) error {
	switch {
	case shards.Count > leases.MaxShards:
		return cli.Usagef("invalid --shards %d: want 1 to %d", shards.Count, leases.MaxShards)
	case shards.Bytes != 0 && shards.Bytes < leases.MinShardBytes || shards.Bytes > leases.MaxShardBytes:
		return cli.Usagef("invalid --shard-bytes %d: want %d to %d", shards.Bytes, leases.MinShardBytes,
			leases.MaxShardBytes)
	case lease != 0:
		return validateLease(lease)
	}
	return nil
}

func validateLease(lease time.Duration) error {
	if lease < authority.MinLease || lease > authority.MaxLease || lease%time.Millisecond != 0 {
		return cli.Usagef("invalid --authority-lease %v: want %v to %v, in whole milliseconds",
			lease, authority.MinLease, authority.MaxLease)
	}
	return nil
}

// AdoptedView is the output of arbiter adopt.
type AdoptedView struct {
	Epoch uint32 `json:"epoch"`
}

func (v AdoptedView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "arbiter adopted in epoch %d\n", v.Epoch)
}
