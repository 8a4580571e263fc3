// Package statecmd implements the job state commands: checkpoint, topic and events.
package statecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// NewCheckpoint returns the checkpoint command.
func NewCheckpoint() *cobra.Command {
	return cli.Group(&cobra.Command{
		Use:   "checkpoint COMMAND",
		Short: "Save and read a job's progress",
		Long: `A checkpoint is a value of up to 1 MiB that a lease holder saves for the next
holder. Members replicate it outside Raft and reject writes with a stale token.
To save a whole directory, use coordd run --checkpoint-dir.`,
		Example: `  coordd run nightly -- sh -c 'echo 37 | coordd checkpoint put nightly'
  coordd checkpoint get nightly --complete
  coordd checkpoint list`,
		DisableFlagsInUseLine: true,
	}, newCheckpointPut(), newCheckpointGet(), newCheckpointList(), newCheckpointWatch(), newCheckpointDelete(),
		newCheckpointResolve())
}

// grantFlags holds the flags with which a command acts for a lease's holder.
type grantFlags struct {
	token cli.TokenFlag
	proof cli.IDFlag
}

func (g *grantFlags) register(fs *pflag.FlagSet, when string) {
	fs.Var(&g.token, "token", "the lease's fencing token "+when)
	fs.Var(&g.proof, "proof", "the holder's `proof` of the grant "+when)
}

func (g *grantFlags) require() error {
	switch {
	case g.token == 0:
		return cli.Required("token", "pass the holder's fencing token")
	case g.proof.String() == "":
		return cli.Required("proof",
			"run this command under coordd run, or pass the value that coordd lease acquire printed")
	}
	return nil
}

// inheritedFromOtherLease reports whether --proof comes from a job that holds a different lease.
func inheritedFromOtherLease(fs *pflag.FlagSet, lease string) bool {
	held := os.Getenv("COORDD_LEASE")
	return cli.FromEnvOrFile(fs.Lookup("proof")) && held != "" && held != lease
}

// putCheckpoint reads the checkpoint and replaces the version that it read.
func putCheckpoint(
	ctx context.Context, c *cli.ClientFlags, key checkpoints.Key, grant grantFlags, confirm peers.Confirmation,
	data []byte,
) (view CheckpointView, err error) {
	err = c.WithClient(ctx, func(ctx context.Context, cl *client.Client) error {
		k, err := readFirst(ctx, cl, min(cli.AnyReadTimeout, c.Timeout/3), key, grant, client.WithConfirmation(confirm))
		if err != nil {
			return err
		}
		if err := putValue(ctx, k, data); err != nil {
			return err
		}
		view = viewCheckpoint(k.View(), k.Complete())
		view.OneSite, view.WithoutArbiter = k.OneSite(), k.WithoutArbiter()
		return nil
	})
	return view, err
}

// putValue saves a value in the format that get prints. A leading line of topic positions is stored
// as positions, not as data.
func putValue(ctx context.Context, k *client.Checkpoint, value []byte) error {
	data, positions, err := client.SplitValue(value)
	if err != nil {
		return err
	}
	return k.PutWith(ctx, data, positions)
}

// readFirst reads the version that a put will replace. After wait it settles for an incomplete
// read. While no node responds, it retries until ctx is done.
func readFirst(
	ctx context.Context, c *client.Client, wait time.Duration, key checkpoints.Key, grant grantFlags,
	opts ...client.CheckpointOption,
) (*client.Checkpoint, error) {
	opts = append(opts, client.WithKey(key.Name), client.WithAnyRead())
	for {
		readCtx, cancel := cli.WithTimeout(ctx, wait)
		k, err := c.CheckpointOf(readCtx, key.Lease, tokens.Token(grant.token), leases.Proof(grant.proof), opts...)
		cancel()
		if err == nil || ctx.Err() != nil || !cli.Retryable(err) {
			return k, err
		}
	}
}

func newCheckpointPut() *cobra.Command {
	var (
		op      cli.ClientCall
		key     cli.KeyFlag
		grant   grantFlags
		confirm cli.ConfirmFlag
	)

	cmd := &cobra.Command{
		Use:   "put LEASE [FILE]",
		Short: "Save a checkpoint",
		Long: `Saves FILE, or standard input, as a checkpoint of LEASE. It needs the holder's
fencing token and proof, which coordd run provides in the environment.`,
		Example: `  coordd run nightly -- sh -c 'echo 37 | coordd checkpoint put nightly'
  coordd checkpoint put nightly state.json --name progress --confirm all`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.Key(args[0])
			if err != nil {
				return err
			}
			if err := grant.require(); err != nil {
				return err
			}
			data, err := readInput(cmd.InOrStdin(), args[1:], checkpoints.MaxValue)
			if err != nil {
				return err
			}
			v, err := putCheckpoint(cmd.Context(), &op.ClientFlags, k, grant, confirm.Confirmation(), data)
			if err != nil {
				return err
			}
			if v.OneSite {
				fmt.Fprintln(cmd.ErrOrStderr(),
					"coordd: saved at one site only, because the other site does not respond")
			}
			if v.WithoutArbiter {
				fmt.Fprintln(cmd.ErrOrStderr(), arbiterWarning)
			}
			if !v.Complete && confirm.Confirmation() == peers.Local {
				fmt.Fprintln(cmd.ErrOrStderr(),
					"coordd: saved after an incomplete read, so an earlier write with the same token may win; "+
						"verify with coordd checkpoint get --complete")
			}
			return op.Print(cmd.OutOrStdout(), v)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	key.Register(cmd.Flags())
	grant.register(cmd.Flags(), "(required)")
	confirm.Register(cmd.Flags())
	return op.Register(cmd)
}

// readInput reads the optional file argument or standard input, up to limit bytes.
func readInput(stdin io.Reader, file []string, limit int) ([]byte, error) {
	from := stdin
	if len(file) > 0 && file[0] != "-" {
		f, err := os.Open(file[0])
		if err != nil {
			return nil, cli.Exit(cli.ExitUsage, err)
		}
		defer f.Close()
		from = f
	}

	data, err := io.ReadAll(io.LimitReader(from, int64(limit)+1))
	switch {
	case err != nil:
		return nil, cli.Exit(cli.ExitUsage, fmt.Errorf("read input: %w", err))
	case len(data) > limit:
		return nil, cli.Usagef("input is longer than %d bytes; store large data elsewhere and send a reference", limit)
	}
	return data, nil
}

func newCheckpointGet() *cobra.Command {
	var (
		op       cli.ClientCall
		key      cli.KeyFlag
		complete bool
	)

	cmd := &cobra.Command{
		Use:   "get LEASE",
		Short: "Print a checkpoint",
		Long: `Prints the checkpoint of LEASE, and lists conflicting versions on standard error.
Use --complete when you resume a job, so that no confirmed write is missed.`,
		Example: `  coordd checkpoint get nightly --complete > state.json
  coordd checkpoint get nightly -o json | jq -r '.others[].version'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.Key(args[0])
			if err != nil {
				return err
			}
			f, err := readCheckpoint(cmd.Context(), &op.ClientFlags, k, complete)
			if err != nil {
				return err
			}
			v := viewCheckpoint(f.View, f.Complete)
			if op.JSON() {
				return op.Print(cmd.OutOrStdout(), v)
			}
			for _, o := range v.Others {
				fmt.Fprintf(cmd.ErrOrStderr(), "coordd: in conflict with another version: %s\n", o.text())
			}
			if v.Winner == nil || v.Winner.Deleted {
				return cli.Exit(cli.ExitMissed, fmt.Errorf("checkpoint %q of lease %q not found", k.Name, k.Lease))
			}
			_, err = cmd.OutOrStdout().Write(f.View.Winner.Value.Data)
			return err
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	key.Register(cmd.Flags())
	cmd.Flags().BoolVar(&complete, "complete", false, "fail unless the read sees every confirmed write")
	return op.Register(cmd)
}

func readCheckpoint(
	ctx context.Context, conn *cli.ClientFlags, k checkpoints.Key, complete bool,
) (f checkpoints.ReadResult, err error) {
	err = conn.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		b, err := c.Checkpoints()
		if err != nil {
			return err
		}
		return cli.Retry(ctx, conn.Timeout, "--timeout", func(ctx context.Context) error {
			f, err = b.Get(ctx, k, checkpoints.ReadRequest{Complete: complete})
			if err == nil && complete {
				err = f.Err()
			}
			return err
		})
	})
	if errors.Is(err, checkpoints.ErrStateLost) {
		err = fmt.Errorf("checkpoint %q of lease %q: %w; put a new value or delete the checkpoint",
			k.Name, k.Lease, err)
	}
	return f, err
}

func newCheckpointDelete() *cobra.Command {
	var e checkpointEditor
	return e.register(&cobra.Command{
		Use:   "delete LEASE",
		Short: "Delete a checkpoint",
		Long: `Acquires LEASE, deletes its checkpoint and releases the lease. Conflicting
versions remain until you resolve them.`,
		Example: `  coordd checkpoint delete nightly
  coordd checkpoint delete nightly --name progress --wait 1m`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := e.key.Key(args[0])
			if err != nil {
				return err
			}
			return e.write(cmd, k, true, (*client.Checkpoint).Delete)
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

// checkpointEditor holds the flags of commands that acquire a lease to change its checkpoint.
type checkpointEditor struct {
	cli.ClientCall
	key     cli.KeyFlag
	confirm cli.ConfirmFlag
	wait    cli.WaitFlag
}

// register adds the flags to cmd, and returns cmd.
func (e *checkpointEditor) register(cmd *cobra.Command) *cobra.Command {
	e.key.Register(cmd.Flags())
	e.confirm.Register(cmd.Flags())
	cmd.Flags().Var(&e.wait, "wait", "how long to wait if the lease is held")
	return e.Register(cmd)
}

// write calls the given function while it holds the lease, and prints the resulting checkpoint.
func (e *checkpointEditor) write(
	cmd *cobra.Command, key checkpoints.Key, complete bool, write func(*client.Checkpoint, context.Context) error,
) error {
	return e.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (cli.Document, error) {
		lease, err := e.acquire(ctx, c, key.Lease)
		if err != nil {
			return nil, err
		}
		defer release(ctx, lease)
		opts := []client.CheckpointOption{client.WithKey(key.Name), client.WithConfirmation(e.confirm.Confirmation())}
		k, err := c.Checkpoint(ctx, lease, opts...)
		if errors.Is(err, checkpoints.ErrStateLost) { // the operator is replacing it
			k, err = c.Checkpoint(ctx, lease, append(opts, client.WithAnyRead())...)
		}
		if err != nil {
			return nil, err
		}
		err = write(k, ctx)
		return viewCheckpoint(k.View(), complete), err
	})
}

func release(ctx context.Context, lease *client.Lease) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cli.ReleaseTimeout)
	defer cancel()
	_ = lease.Release(ctx) // on failure the lease expires
}

func (e *checkpointEditor) acquire(ctx context.Context, c *client.Client, name string) (*client.Lease, error) {
	if e.wait == 0 {
		return c.TryAcquire(ctx, name)
	}
	if e.wait != cli.WaitFlag(leases.Forever) {
		var cancel context.CancelFunc
		ctx, cancel = cli.WithFlagTimeout(ctx, time.Duration(e.wait), "--wait")
		defer cancel()
	}
	return c.Acquire(ctx, name)
}

func newCheckpointResolve() *cobra.Command {
	var (
		e     checkpointEditor
		grant grantFlags
		drop  []string
		take  string
	)

	cmd := &cobra.Command{
		Use:   "resolve LEASE (--drop VERSION... | --take VERSION)",
		Short: "Resolve conflicting versions",
		Long: `--drop discards a conflicting version, and --take makes it the current value.
Both acquire LEASE, except that --drop uses the holder's token and proof if it has
them, as under coordd run. To list the versions, run coordd checkpoint get -o json.`,
		Example: `  coordd checkpoint resolve nightly --drop 5f0c6a3e9d1b4c7a8e2f90b1c3d4e5f6:12
  coordd checkpoint resolve nightly --take 5f0c6a3e9d1b4c7a8e2f90b1c3d4e5f6:12`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := e.key.Key(args[0])
			if err != nil {
				return err
			}
			if (len(drop) > 0) == (take != "") {
				return cli.Usagef("pass either --drop or --take; coordd checkpoint get -o json lists the versions")
			}
			dots, err := parseDots(append(drop, take))
			if err != nil {
				return err
			}
			if take != "" {
				return e.write(cmd, k, false, func(c *client.Checkpoint, ctx context.Context) error {
					return c.Take(ctx, dots[0])
				})
			}
			d := checkpoints.Drop{Key: k, Dots: dots}
			if !inheritedFromOtherLease(cmd.Flags(), k.Lease) {
				d.Token, d.Proof = tokens.Token(grant.token), leases.Proof(grant.proof)
			}
			return e.drop(cmd, d)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().StringArrayVar(&drop, "drop", nil, "discard this `version` (repeatable)")
	cmd.Flags().StringVar(&take, "take", "", "make this `version` the current value")
	grant.register(cmd.Flags(), "(for --drop)")
	return e.register(cmd)
}

func parseDots(texts []string) (dots []vclock.Dot, err error) {
	for _, text := range texts {
		if text == "" {
			continue
		}
		d, err := vclock.ParseDot(text)
		if err != nil {
			return nil, cli.Exit(cli.ExitUsage, fmt.Errorf("version: %w", err))
		}
		dots = append(dots, d)
	}
	return dots, nil
}

// drop discards versions and prints the resulting checkpoint. It acquires the lease unless d has a proof.
func (e *checkpointEditor) drop(cmd *cobra.Command, d checkpoints.Drop) error {
	return e.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (cli.Document, error) {
		b, err := c.Checkpoints()
		if err != nil {
			return nil, err
		}
		if d.Proof.IsZero() {
			lease, err := e.acquire(ctx, c, d.Key.Lease)
			if err != nil {
				return nil, err
			}
			defer release(ctx, lease)
			d.Token, d.Proof = lease.Token(), lease.Proof()
		}
		var f checkpoints.ReadResult
		err = cli.Retry(ctx, e.Timeout, "--timeout", func(ctx context.Context) error {
			r, err := b.Drop(ctx, d, e.confirm.Confirmation())
			if err != nil {
				return err
			}
			f, err = b.Get(ctx, d.Key, checkpoints.ReadRequest{Seen: r.Context})
			return err
		})
		return viewCheckpoint(f.View, false), err
	})
}
