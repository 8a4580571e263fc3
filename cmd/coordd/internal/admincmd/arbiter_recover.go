package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
)

type recoverOptions struct {
	store            flagset.Arbiter
	known            authority.Root
	settings         setup.Settings
	cluster, dataDir string
	maxTTL           time.Duration
	check, yes       bool
	out              cli.Output
}

func newArbiterRecover() *cobra.Command {
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover [FILE...]",
		Short: "Rebuild an arbiter that has lost data",
		Long: `Stop all members, run this command, and start them again. It creates any missing
table or container, makes the listed stores the arbiter, and rewrites the root
register and the shards with a higher epoch. The arbiter and the cluster keep
their IDs. Running leases end, and grants resume after a grace period.

It starts from the newest copy of the root register: in a store, in --data-dir, or
in a FILE, which is ` + registers.SnapshotFile + ` from another member's data directory.

Run records may have been lost too, so all runs and checkpoint restores are paused
until you run coordd job resume.`,
		Example: `  coordd arbiter recover --config /etc/coordd/coordd.yaml --check
  coordd arbiter recover --config /etc/coordd/coordd.yaml --max-ttl 30s n2/arbiter.json
  coordd arbiter recover --last-epoch 7 --members n1,n2,n3,n4 --cluster-id "$ID" --yes -o json`,
		Args: cobra.ArbitraryArgs,
		RunE: o.run,
	}

	fs := cmd.Flags()
	o.store.Register(fs)
	fs.StringVar(&o.dataDir, "data-dir", "", "a member's data `directory`, which has a copy of the root register")
	fs.DurationVar(&o.maxTTL, "max-ttl", leases.MaxTTL, "longest TTL that any current holder may have")
	fs.BoolVar(&o.check, "check", false, "show the plan without changing anything")
	fs.BoolVarP(&o.yes, "yes", "y", false, "skip the confirmation")
	o.out.Register(cmd)
	flagset.EndSection(fs, "Flags")
	fs.Uint32Var(&o.known.Epoch, "last-epoch", 0, "highest epoch used so far: a recent token divided by 2^32")
	fs.StringSliceVar(&o.known.Candidates, "members", nil, "the members' `names`")
	fs.BoolVar(&o.known.Ephemeral, "ephemeral", false, "the members are ephemeral, so --members is not needed")
	fs.StringVar(&o.cluster, "cluster-id", "", "the cluster's `ID`, as in coordd status -v or a client's file")
	_ = fs.SetAnnotation("cluster-id", cli.NoEnvAnnotation, []string{}) // the flag exists
	registerSettings(fs, &o.settings)
	flagset.EndSection(fs, "Without a copy")
	return cmd
}

// validate checks the flags and completes o.known.
func (o *recoverOptions) validate() error {
	switch {
	case o.out.JSON() && !o.yes && !o.check:
		return cli.Usagef("-o json requires --check or --yes")
	case o.maxTTL < leases.MinTTL || o.maxTTL > leases.MaxTTL:
		return cli.Usagef("invalid --max-ttl %v: want %v to %v", o.maxTTL, leases.MinTTL, leases.MaxTTL)
	case o.cluster != "" && o.known.Cluster.UnmarshalText([]byte(o.cluster)) != nil:
		return cli.Usagef("invalid --cluster-id %q: want 32 hexadecimal digits", o.cluster)
	}
	o.known.Params = authority.NewParams(o.settings.Lease, o.settings.MinGracePeriod, o.settings.Shards)
	o.known.CeilingMs = o.maxTTL.Milliseconds()
	return cmp.Or(flagset.Flags.Rename(o.settings.Validate()), o.store.RequireID())
}

func (o *recoverOptions) run(cmd *cobra.Command, files []string) error {
	ctx := cmd.Context()
	stderr := cmd.ErrOrStderr()
	if err := o.validate(); err != nil {
		return err
	}

	stores, err := o.store.Replicas(ctx, nil)
	if err != nil {
		return err
	}
	defer storeurl.CloseAll(stores)
	r := registers.Recovery{Known: o.known}
	if r.Copies, err = o.savedCopies(files); err != nil {
		return err
	}

	fmt.Fprintln(stderr, "Reading the stores.")
	view, err := o.plan(ctx, &r, stores)
	if err != nil {
		return err
	} else if err := o.out.Print(cmd.OutOrStdout(), view); err != nil || o.check {
		return err
	}

	fmt.Fprintln(stderr, "Warning: ALL members must be stopped. One that still uses other stores would form a second\n"+
		"cluster, and both would grant the same leases.")
	if !o.yes {
		if err := askToContinue(cmd); err != nil {
			return err
		}
	}
	if err := o.apply(ctx, stderr, &r, stores); err != nil {
		fmt.Fprintln(stderr, "The recovery is unfinished. Do not start the members yet.")
		return ChangeError(err)
	}

	fmt.Fprintln(stderr, "Done. Start the members, and then run coordd job resume.")
	return nil
}

// savedCopies reads the root registers in the files and in the data directory, which need not have one.
func (o *recoverOptions) savedCopies(files []string) (copies []arbiter.Register, _ error) {
	own := filepath.Join(o.dataDir, registers.SnapshotFile)
	if _, err := os.Stat(own); o.dataDir != "" && !errors.Is(err, os.ErrNotExist) {
		files = append(files, own)
	}

	for _, file := range files {
		data, err := os.ReadFile(file)
		saved, invalid := registers.DecodeSnapshot(data)
		if err = cmp.Or(err, invalid); err != nil {
			return nil, cli.Usagef("cannot use %s: %w; pass a readable %s from a member's data directory",
				file, cli.WithoutPath(err), registers.SnapshotFile)
		}
		copies = append(copies, arbiter.Register{Version: saved.Version, Data: saved.Root})
	}
	return copies, nil
}

// plan adds the stores' copies to r, and plans it.
func (o *recoverOptions) plan(
	ctx context.Context, r *registers.Recovery, stores []replicated.Replica,
) (v recoveryView, _ error) {
	v.Empty = []string{}
	for _, s := range stores {
		id, reg, err := replicated.Peek(ctx, s, authority.RootKey)
		root, invalid := authority.DecodeRoot(reg.Data)
		switch other := id != "" && id != o.store.ID && o.store.ID != replicated.AnyID; {
		case err != nil:
			return v, cli.Exit(cli.ExitUnavailable,
				fmt.Errorf("cannot reach %s: %w; fix that, or omit the store if it is lost", s.Name, err))
		case other && (invalid != nil || root.Claimed()): // an unclaimed one is from an init after the loss
			return v, cli.Usagef("%s belongs to arbiter %s, which a cluster has used; check its URL and --arbiter-id",
				s.Name, id)
		case other || id == "":
			v.Empty = append(v.Empty, s.Name)
		}
		r.Copies = append(r.Copies, reg)
	}

	root, err := r.Plan(time.Now())
	switch {
	case errors.Is(err, registers.ErrNoRecord):
		return v, cli.Usagef("%w: pass a member's %s, or else --last-epoch, --members and --cluster-id",
			err, registers.SnapshotFile)
	case errors.Is(err, authority.ErrForeign), errors.Is(err, format.ErrUnreadable):
		return v, cli.Exit(cli.ExitBadData, err)
	}
	return recoveryView{
		root.Cluster, root.Epoch, root.Candidates, root.Grace().Milliseconds(), v.Empty, root.Ceiling(), o.maxTTL,
	}, err
}

func (o *recoverOptions) apply(
	ctx context.Context, stderr io.Writer, r *registers.Recovery, stores []replicated.Replica,
) error {
	opts := new(changeView).options(stderr, o.store.ID)
	if err := createMissing(ctx, stores...); err != nil {
		return err
	} else if err := replicated.Recover(ctx, stores, opts); err != nil {
		return err
	}

	fmt.Fprintln(stderr, "Rewriting the shards and the root register.")
	set := replicated.New(o.store.ID, stores, nil)
	defer set.Close()
	defer set.Wait() // for the writes to a slower store
	return r.Apply(ctx, set)
}

type recoveryView struct {
	Cluster    leases.ID `json:"cluster"`
	NewEpoch   uint32    `json:"new_epoch"`
	Candidates []string  `json:"takeover_candidates"`
	GraceMS    int64     `json:"grace_period_ms"`
	Empty      []string  `json:"empty_stores"`

	ceiling, maxTTL time.Duration
}

func (v recoveryView) WriteText(w io.Writer) {
	basis := "--max-ttl plus clock drift; lower it if no TTL is that long"
	if v.ceiling > v.maxTTL {
		basis = fmt.Sprintf("the TTL ceiling is %v, so a holder's TTL may exceed --max-ttl", v.ceiling)
	}
	cli.WriteFields(w,
		"cluster", v.Cluster.String(),
		"stores without data", orNone(strings.Join(v.Empty, ", ")),
		"new epoch", fmt.Sprint(v.NewEpoch),
		"takeover candidates", strings.Join(v.Candidates, ", "),
		"grace period", fmt.Sprintf("%v without new leases (%s)", time.Duration(v.GraceMS)*time.Millisecond, basis),
		"run records", "may be lost; runs and checkpoint restores are paused until coordd job resume")
}
