package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

func newCheckpoint() *cobra.Command {
	return group(&cobra.Command{
		Use:   "checkpoint COMMAND",
		Short: "Save and read how far a job has come",
		Long: `What the holder of a lease saves, so that the next holder goes on from there: values
of at most 1 MiB under the lease's name and a --name. Any node takes them, with or
without a quorum, and the nodes pass them on to each other.

A value is taken only under the lease's newest fencing token. Where two holders have
saved without knowing of each other, in a partition say, the one with the greater
token wins everywhere, and the other is listed until it is resolved.

To save a directory while a command runs use coordd run --checkpoint-dir.`,
		Example: `  coordd run nightly -- sh -c 'echo 37 | coordd checkpoint put nightly'
  coordd checkpoint get nightly --complete
  coordd checkpoint list`,
		DisableFlagsInUseLine: true,
	}, newCheckpointPut(), newCheckpointGet(), newCheckpointList(), newCheckpointWatch(), newCheckpointDelete(), newCheckpointResolve())
}

// keyFlag is the name of a checkpoint among those of its lease.
type keyFlag string

func (k *keyFlag) register(fs *pflag.FlagSet) {
	fs.StringVar((*string)(k), "name", client.DefaultCheckpoint, "`name` of the checkpoint among those of the lease")
}

func (k keyFlag) of(lease string) (checkpoints.Key, error) {
	key := checkpoints.Key{Lease: lease, Name: string(k)}
	return key, checkpoints.ValidateKey(key)
}

// confirmFlag says how far a change has to have come.
type confirmFlag struct{ choice }

func (c *confirmFlag) register(fs *pflag.FlagSet) {
	c.choice = newChoice(peers.TwoSites.String(), peers.Local.String(), peers.All.String())
	fs.Var(&c.choice, "confirm", "who must have it: a node of another site too (where there is one site, another node), the node that is asked, or all")
}

func (c *confirmFlag) confirmation() peers.Confirmation {
	confirmation, _ := peers.ParseConfirmation(c.value) // it is one of the choices
	return confirmation
}

// put saves a value in place of what it reads first.
func (c *connection) put(ctx context.Context, key checkpoints.Key, token tokens.Token, confirm peers.Confirmation, data []byte) (view checkpointView, err error) {
	err = c.consult(ctx, func(ctx context.Context, asked *client.Client) error {
		k, err := readFirst(ctx, asked, min(anyTimeout, c.timeout/3), key, token, client.WithConfirmation(confirm))
		if err != nil {
			return err
		}
		if err := putValue(ctx, k, data); err != nil {
			return err
		}
		view = viewCheckpoint(k.View(), k.Complete())
		return nil
	})
	return view, err
}

// putValue saves a value as get prints it: a line of positions at its beginning stays one,
// and does not become part of the data.
func putValue(ctx context.Context, k *client.Checkpoint, value []byte) error {
	data, positions, err := client.SplitValue(value)
	if err != nil {
		return err
	}
	return k.PutWith(ctx, data, positions)
}

// readFirst reads what a put is to replace: completely, or what there is after some time.
// While no node answers it goes on until ctx ends.
func readFirst(ctx context.Context, c *client.Client, wait time.Duration, key checkpoints.Key, token tokens.Token, opts ...client.CheckpointOption) (*client.Checkpoint, error) {
	opts = append(opts, client.WithKey(key.Name), client.WithAnyRead())
	for {
		some, cancel := atMost(ctx, wait)
		k, err := c.CheckpointOf(some, key.Lease, token, opts...)
		cancel()
		if err == nil || ctx.Err() != nil || !again(err) {
			return k, err
		}
	}
}

func newCheckpointPut() *cobra.Command {
	var (
		conn    connection
		out     output
		key     keyFlag
		token   tokenFlag
		confirm confirmFlag
	)
	cmd := &cobra.Command{
		Use:   "put LEASE [FILE]",
		Short: "Save a value under a lease",
		Long: `Saves what is in FILE, or comes from the standard input, as the checkpoint of LEASE.
It reads the checkpoint first, completely, or after 3 s (at most a third of --timeout)
what there is: what it goes on from is replaced, what was in conflict with that, or
not read, stays listed, and of what was not read one that was put under the same token
may win. The token is that of the lease's holder; coordd run and coordd lease acquire
hand it out. The exit code is

   0  it is saved, and confirmed
  64  the value is too large, or a name is wrong
  69  it could not be saved, or the token could not be checked, or it is stored at one
      node only, which is said: put it again
  76  the lease has been granted to another since, or never under that token

With -o json the fields are lease, key, winner {version, token, n, deleted, bytes,
node, site, at}, others [the same], complete (whether the read before it was). Where
and when a value was taken is not told of the one that is put here: get tells it.`,
		Example: `  coordd run nightly -- sh -c 'echo 37 | coordd checkpoint put nightly'
  coordd checkpoint put nightly state.json --name progress --confirm all`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.of(args[0])
			if err != nil {
				return err
			}
			if token == 0 {
				return usagef("--token (or %s) is missing: want the lease's, as its holder was told", envName("token"))
			}
			data, err := readAll(cmd.InOrStdin(), args[1:], checkpoints.MaxValue)
			if err != nil {
				return err
			}
			v, err := conn.put(cmd.Context(), k, tokens.Token(token), confirm.confirmation(), data)
			if err != nil {
				return err
			}
			if !v.Complete {
				fmt.Fprintln(cmd.ErrOrStderr(), "coordd: put in place of what there is: too few nodes were heard for a complete read; one that was put before under the same token and was not read may win over it (coordd checkpoint get --complete tells)")
			}
			return out.print(cmd.OutOrStdout(), v)
		},
		ValidArgsFunction: completeLease,
	}
	key.register(cmd.Flags())
	cmd.Flags().Var(&token, "token", "the lease's fencing token (required)")
	confirm.register(cmd.Flags())
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// readAll reads a file, or the standard input, of at most so many bytes.
func readAll(stdin io.Reader, file []string, most int) ([]byte, error) {
	from := stdin
	if len(file) > 0 && file[0] != "-" {
		f, err := os.Open(file[0])
		if err != nil {
			return nil, &exit{exitUsage, err}
		}
		defer f.Close()
		from = f
	}
	data, err := io.ReadAll(io.LimitReader(from, int64(most)+1))
	switch {
	case err != nil:
		return nil, &exit{exitUsage, fmt.Errorf("read what is to be sent: %w", err)}
	case len(data) > most:
		return nil, usagef("what is to be sent is longer than %d bytes: send what is needed to go on, and leave the rest where it is", most)
	}
	return data, nil
}

func newCheckpointGet() *cobra.Command {
	var (
		conn     connection
		out      output
		key      keyFlag
		complete bool
	)
	cmd := &cobra.Command{
		Use:   "get LEASE",
		Short: "Print a saved value",
		Long: `Prints the checkpoint of LEASE as it was saved. What is in conflict with it is said on
the standard error. Whoever takes a job over reads with --complete: then every value
that was ever confirmed is seen, or a later one. The exit code is

   0  it is printed
  66  nothing is saved there
  69  it could not be read, or with --complete not completely within --timeout: who was
      not heard is said

With -o json the fields are those of coordd checkpoint put, with data (base64) in each
version, and context (what a put by HTTP replaces).`,
		Example: `  coordd checkpoint get nightly --complete > state.json
  coordd checkpoint get nightly -o json | jq -r '.others[].version'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.of(args[0])
			if err != nil {
				return err
			}
			f, err := readCheckpoint(cmd.Context(), &conn, k, complete)
			if err != nil {
				return err
			}
			v := viewCheckpoint(f.View, f.Complete)
			if out.json() {
				return out.print(cmd.OutOrStdout(), v)
			}
			for _, o := range v.Others {
				fmt.Fprintf(cmd.ErrOrStderr(), "coordd: in conflict with what is printed: %s\n", o.text())
			}
			if v.Winner == nil || v.Winner.Deleted {
				return &exit{exitMissed, fmt.Errorf("nothing is saved as checkpoint %q of lease %q", k.Name, k.Lease)}
			}
			_, err = cmd.OutOrStdout().Write(f.View.Winner.Value.Data)
			return err
		},
		ValidArgsFunction: completeLease,
	}
	key.register(cmd.Flags())
	cmd.Flags().BoolVar(&complete, "complete", false, "hear all nodes of all sites but one, and fail otherwise")
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// readCheckpoint reads within --timeout.
func readCheckpoint(ctx context.Context, conn *connection, k checkpoints.Key, complete bool) (f checkpoints.ReadResult, err error) {
	err = conn.consult(ctx, func(ctx context.Context, c *client.Client) error {
		b, err := c.Checkpoints()
		if err != nil {
			return err
		}
		return untilAnswered(ctx, conn.timeout, "--timeout", func(ctx context.Context) error {
			f, err = b.Get(ctx, k, checkpoints.ReadRequest{Complete: complete})
			if err == nil && complete && !f.Complete {
				err = &checkpoints.IncompleteError{Missing: f.Missing}
			}
			return err
		})
	})
	return f, err
}

func newCheckpointDelete() *cobra.Command {
	var (
		h       underLease
		out     output
		key     keyFlag
		confirm confirmFlag
	)
	cmd := &cobra.Command{
		Use:   "delete LEASE",
		Short: "Remove a saved value",
		Long: `Acquires LEASE, removes its checkpoint, and releases the lease: nobody works under it
meanwhile. What is in conflict stays listed. The exit code is 0 also where there was
nothing, 75 where somebody holds the lease, also after --wait, and 69 where it could
not be removed, or that is known to one node only, which is said.

With -o json the fields are those of coordd checkpoint put.`,
		Example: `  coordd checkpoint delete nightly
  coordd checkpoint delete nightly --name progress --wait 1m`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.of(args[0])
			if err != nil {
				return err
			}
			v, err := h.write(cmd.Context(), k, confirm.confirmation(), (*client.Checkpoint).Delete)
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), viewCheckpoint(v, true))
		},
		ValidArgsFunction: completeLease,
	}
	key.register(cmd.Flags())
	confirm.register(cmd.Flags())
	h.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// underLease has the flags of what is done under a lease that is acquired for it.
type underLease struct {
	conn connection
	wait waitFlag
}

func (h *underLease) register(fs *pflag.FlagSet) {
	fs.Var(&h.wait, "wait", "how long to wait for the lease if somebody holds it, or forever")
	h.conn.register(fs)
}

// write acquires the lease, has its checkpoint written to, and releases the lease.
func (h *underLease) write(ctx context.Context, key checkpoints.Key, confirm peers.Confirmation, write func(*client.Checkpoint, context.Context) error) (v checkpoints.View, err error) {
	err = h.conn.consult(ctx, func(ctx context.Context, c *client.Client) error {
		lease, err := h.acquire(ctx, c, key.Lease)
		if err != nil {
			return err
		}
		defer func() {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
			defer cancel()
			_ = lease.Release(ctx) // or it lapses
		}()
		k, err := c.Checkpoint(ctx, lease, client.WithKey(key.Name), client.WithConfirmation(confirm))
		if err != nil {
			return err
		}
		if err := write(k, ctx); err != nil {
			return err
		}
		v = k.View()
		return nil
	})
	return v, err
}

func (h *underLease) acquire(ctx context.Context, c *client.Client, name string) (*client.Lease, error) {
	if h.wait == 0 {
		return c.TryAcquire(ctx, name)
	}
	if h.wait != waitFlag(leases.Forever) {
		var cancel context.CancelFunc
		ctx, cancel = giveUp(ctx, time.Duration(h.wait), "--wait")
		defer cancel()
	}
	return c.Acquire(ctx, name)
}

func newCheckpointResolve() *cobra.Command {
	var (
		h       underLease
		out     output
		key     keyFlag
		confirm confirmFlag
		drop    []string
		take    string
	)
	cmd := &cobra.Command{
		Use:   "resolve LEASE (--drop VERSION... | --take VERSION)",
		Short: "Settle what is in conflict",
		Long: `A version by another writer than the one that is shown stays listed until somebody
says what is to become of it. --drop removes it, which disturbs no holder at work.
--take makes it the value: that acquires LEASE, and puts it in the place of what is shown.
coordd checkpoint get -o json shows the versions.

It is the same on all nodes then. Settled differently on both sides of a partition, it
is listed again.`,
		Example: `  coordd checkpoint resolve nightly --drop 5f0c6a3e9d1b4c7a8e2f90b1c3d4e5f6:12
  coordd checkpoint resolve nightly --take 5f0c6a3e9d1b4c7a8e2f90b1c3d4e5f6:12`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			k, err := key.of(args[0])
			if err != nil {
				return err
			}
			if (len(drop) > 0) == (take != "") {
				return usagef("want either --drop or --take with a VERSION that coordd checkpoint get -o json lists")
			}
			dots, err := parseDots(append(drop, take))
			if err != nil {
				return err
			}
			var v checkpoints.View
			if take != "" {
				v, err = h.take(cmd.Context(), k, dots[0], confirm.confirmation())
			} else {
				v, err = h.drop(cmd.Context(), k, dots, confirm.confirmation())
			}
			if err != nil {
				return err
			}
			return out.print(cmd.OutOrStdout(), viewCheckpoint(v, false))
		},
		ValidArgsFunction: completeLease,
	}
	cmd.Flags().StringArrayVar(&drop, "drop", nil, "remove this `version`; may be given several times")
	cmd.Flags().StringVar(&take, "take", "", "make this `version` the value, under the lease, which is acquired for it")
	key.register(cmd.Flags())
	confirm.register(cmd.Flags())
	h.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

func parseDots(texts []string) (dots []vclock.Dot, err error) {
	for _, text := range texts {
		if text == "" {
			continue
		}
		d, err := vclock.ParseDot(text)
		if err != nil {
			return nil, &exit{exitUsage, fmt.Errorf("version: %w", err)}
		}
		dots = append(dots, d)
	}
	return dots, nil
}

// drop removes versions, whoever holds the lease.
func (h *underLease) drop(ctx context.Context, k checkpoints.Key, dots []vclock.Dot, confirm peers.Confirmation) (v checkpoints.View, err error) {
	err = h.conn.consult(ctx, func(ctx context.Context, c *client.Client) error {
		b, err := c.Checkpoints()
		if err != nil {
			return err
		}
		return untilAnswered(ctx, h.conn.timeout, "--timeout", func(ctx context.Context) error {
			r, err := b.Drop(ctx, k, dots, confirm)
			if err != nil {
				return err
			}
			f, err := b.Get(ctx, k, checkpoints.ReadRequest{Seen: r.Context})
			v = f.View
			return err
		})
	})
	return v, err
}

// take puts the value of a listed version in place of it and of the winner.
func (h *underLease) take(ctx context.Context, k checkpoints.Key, d vclock.Dot, confirm peers.Confirmation) (checkpoints.View, error) {
	return h.write(ctx, k, confirm, func(c *client.Checkpoint, ctx context.Context) error {
		return c.Take(ctx, d)
	})
}
