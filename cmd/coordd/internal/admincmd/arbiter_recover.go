package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/leases"
)

type recoverOptions struct {
	store                   cli.ArbiterFlags
	known                   authority.Root
	cluster                 string
	maxTTL, lease, minGrace time.Duration
	check, yes, create      bool
	out                     cli.Output
}

func newArbiterRecover() *cobra.Command {
	var o recoverOptions
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Rebuild deleted, damaged or restored registers",
		Long: `Rewrites a cluster's registers with a higher epoch. Members may be running or
stopped. One of them then takes over. Grants resume after a grace period of
--max-ttl or the recorded TTL ceiling, whichever is longer.

If the DynamoDB table was deleted, leave the members running, and pass
--create-table. If several clusters share the table, recover each of them.

If the table has no record of the cluster, stop all members and describe it with
--last-epoch and the flags marked "no record". Never recover in a new table while
the old one is only unreachable: when it returns, both grant the same leases.

Run records may have been lost too, so all runs and checkpoint restores are paused
until you run coordd runs resume.`,
		Example: `  coordd arbiter recover --table coordd --region eu-central-1 --check
  coordd arbiter recover --max-ttl 30s
  coordd arbiter recover --last-epoch 7 --members n1,n2,n3,n4 --yes -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	fs, shards := cmd.Flags(), &o.known.Params.Shards
	o.store.RegisterBare(fs)
	o.store.RegisterBareName(fs)
	fs.DurationVar(&o.maxTTL, "max-ttl", leases.MaxTTL, "longest TTL that any current holder may have")
	fs.Uint32Var(&o.known.Epoch, "last-epoch", 0, "highest epoch used so far, if the table may not show it")
	fs.StringSliceVar(&o.known.Candidates, "members", nil, "no record: the members' `names`")
	fs.StringVar(&o.cluster, "cluster-id", "", "no record: the cluster's `ID` (default: a new one)")
	_ = fs.SetAnnotation("cluster-id", cli.NoEnvAnnotation, []string{}) // the flag exists
	fs.DurationVar(&o.lease, "authority-lease", authority.DefaultLease, "no record: as for serve")
	fs.DurationVar(&o.minGrace, "min-grace-period", authority.DefaultCeiling, "no record: as for serve")
	fs.Uint32Var(&shards.Count, "shards", leases.DefaultShards, "no record: as for serve")
	fs.Uint32Var(&shards.Bytes, "shard-bytes", leases.DefaultShardBytes, "no record: as for serve")
	fs.BoolVar(&o.create, "create-table", false, "create the DynamoDB table again if it was deleted")
	fs.BoolVar(&o.check, "check", false, "show the plan without changing anything")
	fs.BoolVarP(&o.yes, "yes", "y", false, "skip the confirmation")
	return o.out.Register(cmd)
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
	p := &o.known.Params
	p.LeaseMs, p.MinGraceMs, p.MaxClockDrift, p.Hash = o.lease.Milliseconds(), o.minGrace.Milliseconds(),
		leases.MaxClockDrift, leases.ShardHash
	o.known.CeilingMs = o.maxTTL.Milliseconds()
	return validateLease(o.lease)
}

func (o *recoverOptions) run(cmd *cobra.Command) error {
	if err := o.validate(); err != nil {
		return err
	}
	table, err := o.store.Open(cmd.Context(), nil)
	if err != nil {
		return err
	}
	defer cli.CloseStore(table)
	r := registers.Recovery{Store: table, Name: o.store.Name, Known: o.known}
	if len(o.store.URLs) > 0 {
		return o.apply(cmd, r, o.confirm)
	}
	if _, err = table.Load(cmd.Context(), authority.RootKey(r.Name)); errors.Is(err, arbiter.ErrNoStore) {
		err = o.recreate(cmd, r)
	} else {
		if o.create && !o.check { // another cluster's recovery may just have created the table
			o.awaitRecord(cmd.Context(), r)
		}
		err = o.apply(cmd, r, o.confirm)
	}
	if !errors.Is(err, arbiter.ErrUnreachable) {
		o.reportUnrecovered(cmd)
	}
	return err
}

// recreate creates a deleted table and recovers in it. Running members write their record of the cluster
// into it, so it must ask before it can plan.
func (o *recoverOptions) recreate(cmd *cobra.Command, r registers.Recovery) error {
	ctx := cmd.Context()
	table, err := o.store.DynamoDB(ctx, nil)
	if err != nil {
		return err
	}
	defer table.Close()
	missing := table.Health().Store + " does not exist"
	switch {
	case !o.create: // a recovery in a mistyped table would start a second cluster
		return cli.Usagef("%s: check --table and --region, or pass --create-table if the members' table was deleted",
			missing)
	case o.check:
		return cli.Exit(cli.ExitUnavailable,
			errors.New(missing+", so there is no plan yet; omit --check to create it and recover"))
	}
	fmt.Fprintln(cmd.ErrOrStderr(), missing+". The recovery will create it.")
	if err := o.confirm(cmd); err != nil {
		return err
	}
	fmt.Fprintln(cmd.ErrOrStderr(), "Creating the table, and waiting for running members to write their record.")
	failed := table.Create(ctx) // the table may exist even so, without backups
	o.awaitRecord(ctx, r)
	err = o.apply(cmd, r, func(*cobra.Command) error { return nil })
	if failed != nil {
		return cli.Exit(cli.ExitUnavailable, failed)
	}
	return err
}

// awaitRecord waits up to an authority lease for running members to write their record.
func (o *recoverOptions) awaitRecord(ctx context.Context, r registers.Recovery) {
	ctx, cancel := context.WithTimeout(ctx, o.lease)
	defer cancel()
	probe := registers.Recovery{Store: r.Store, Name: r.Name}
	for ctx.Err() == nil {
		_, err := probe.Plan(ctx, time.Now())
		time.Sleep(o.lease / 5) // also after a success, because a slower member may have a later record
		if err == nil {
			return
		}
	}
}

// reportUnrecovered names the other clusters that have left a record in the table, but have no root register. Only
// their operators can tell whether that record is current, so it does not recover them.
func (o *recoverOptions) reportUnrecovered(cmd *cobra.Command) {
	ctx, cancel := context.WithTimeout(cmd.Context(), 5*time.Second)
	defer cancel()
	table, err := o.store.DynamoDB(ctx, nil)
	if err != nil {
		return
	}
	defer table.Close()
	keys, _ := table.Keys(ctx) // the recovery does not need the permission for this
	for _, name := range registers.Names(keys) {
		if name != o.store.Name && !slices.Contains(keys, authority.RootKey(name)) {
			fmt.Fprintf(cmd.ErrOrStderr(), "Warning: the cluster %q has lost its root register too. Unless its "+
				"recovery is in progress, run\nthis command with --name %[1]s before a member of it restarts.\n", name)
		}
	}
}

func (o *recoverOptions) confirm(cmd *cobra.Command) error {
	fmt.Fprintln(cmd.ErrOrStderr(),
		"Warning: if this arbiter replaces one that is only unreachable, a recovery creates two clusters.\n"+
			"Both grant the same leases when the old one returns. Stop every member that uses it,\n"+
			"even if it was deleted.")
	if !o.yes && !cli.PromptFor(cmd.InOrStdin(), cmd.ErrOrStderr(),
		"This interrupts service. Type the cluster's name ("+o.store.Name+") to continue: ", o.store.Name) {
		return cli.Usagef("canceled: the name did not match; in a script, pass --yes")
	}
	return nil
}

// apply plans the recovery, and carries it out if confirm allows it.
func (o *recoverOptions) apply(cmd *cobra.Command, r registers.Recovery, confirm func(*cobra.Command) error) error {
	root, err := r.Plan(cmd.Context(), time.Now())
	if err == nil || errors.Is(err, registers.ErrNoRecord) {
		if err := checkRecoveryName(cmd.Context(), r, cmp.Or(root.Cluster, r.Known.Cluster)); err != nil {
			return err
		}
	}
	switch {
	case errors.Is(err, arbiter.ErrUnreachable) && len(o.store.URLs) == 1:
		return errs.Advise(err, "if the only store is lost, stop all members, run coordd arbiter init --yes, "+
			"and run this command again")
	case errors.Is(err, registers.ErrNoRecord):
		return cli.Usagef("%w: check the arbiter flags and --name, or stop all members and pass --members, "+
			"--last-epoch (a recent token divided by 2^32) and --cluster-id (from a member's identity.json)", err)
	case errors.Is(err, authority.ErrForeign), errors.Is(err, leases.ErrUnreadable):
		return cli.Exit(cli.ExitBadData, err)
	case err != nil:
		return err
	}
	if err := o.out.Print(cmd.OutOrStdout(), recoveryView{
		root.Cluster, root.Epoch, root.Candidates, root.Grace().Milliseconds(), root.Ceiling(), o.maxTTL,
	}); err != nil || o.check {
		return err
	}
	if err := confirm(cmd); err != nil {
		return err
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "Rewriting %d shards and the root register.\n", root.Params.Shards.Count)
	if err := r.Apply(cmd.Context()); err != nil {
		return cli.Exit(cli.ExitUnavailable, errs.Errorf(err, "%v; run this command again", err))
	}
	fmt.Fprintln(cmd.ErrOrStderr(), "Done. Running members notice that within seconds. Start any stopped ones, "+
		"and follow the takeover with coordd status.")
	return nil
}

// checkRecoveryName fails if the name may be a mistyped one. A recovery would then create a second cluster. id is that
// of the planned cluster, or zero.
func checkRecoveryName(ctx context.Context, r registers.Recovery, id leases.ID) error {
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	other, readErr := registers.OtherName(ctx, r.Store, id, r.Name)
	switch {
	case other != "" && r.Recorded():
		return cli.Usagef("cluster %v has two names, %q and %q; stop the members with the wrong one, and delete its "+
			"items NAME/root and NAME/backup", id, other, r.Name)
	case other != "":
		return cli.Usagef("cluster %v has the name %q, and a recovery as %q would split it; correct --name, "+
			"and any member's --arbiter-name", id, other, r.Name)
	case r.Recorded():
		return nil
	}
	known, _ := arbiter.KnownNames(ctx, r.Store)
	if len(known) == 0 || slices.Contains(known, r.Name) || !r.Known.Cluster.IsZero() && readErr == nil {
		return nil
	}
	allow := "if the name is certainly right, run coordd arbiter init --allow-cluster " + r.Name +
		" first; a wrong one starts a second cluster, which repeats jobs"
	if !r.Known.Cluster.IsZero() {
		cause := arbiter.Cause(readErr)
		return cli.Usagef("cannot verify that cluster %v is none of %q: %v; %s", id, known, cause, allow)
	}
	return cli.Usagef("the arbiter knows no cluster %q, only %q; correct --name, or stop all members and pass "+
		"--members, --last-epoch and --cluster-id. Without that ID, %s", r.Name, known, allow)
}

type recoveryView struct {
	Cluster    leases.ID `json:"cluster"`
	NewEpoch   uint32    `json:"new_epoch"`
	Candidates []string  `json:"takeover_candidates"`
	GraceMS    int64     `json:"grace_period_ms"`

	ceiling, maxTTL time.Duration
}

func (v recoveryView) WriteText(w io.Writer) {
	basis := "--max-ttl plus clock drift; lower it if no TTL is that long"
	if v.ceiling > v.maxTTL {
		basis = fmt.Sprintf("the TTL ceiling is %v, so a holder's TTL may exceed --max-ttl", v.ceiling)
	}
	cli.WriteFields(w,
		"cluster", v.Cluster.String(),
		"new epoch", fmt.Sprint(v.NewEpoch),
		"takeover candidates", strings.Join(v.Candidates, ", "),
		"grace period", fmt.Sprintf("%v without new leases (%s)", time.Duration(v.GraceMS)*time.Millisecond, basis),
		"run records", "may be lost; runs and checkpoint restores are paused until coordd runs resume")
}
