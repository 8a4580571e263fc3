package admincmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/leases"
)

// registerTimeout limits a step that reads or writes a few registers.
const registerTimeout = 30 * time.Second

// LocalMember is a member on this machine whose cluster has used an arbiter.
type LocalMember struct {
	DataDir     string
	Cluster     leases.ID
	ArbiterName string
	Stores      []string // by name; empty if the configuration does not say
}

// MemberFinder returns the LocalMember, or nil if there is none.
type MemberFinder func(context.Context) (*LocalMember, error)

type initOptions struct {
	changeOptions
	cmd        *cobra.Command
	findMember MemberFinder
	convert    bool
	allow      []string // names of clusters
}

func newArbiterInit(findMember MemberFinder) *cobra.Command {
	o := initOptions{findMember: findMember}
	o.cmd = o.register(&cobra.Command{
		Use:   "init",
		Short: "Make one to three stores an arbiter",
		Long: `Creates any missing table or container, and records the set of stores in each.
The stores must be empty. It is safe to run this again while they have their data.

If the stores have lost a cluster's data, use coordd arbiter recover: a new arbiter
lets a second cluster start. At a terminal, init therefore asks first. If a member
on this machine has used the stores, it refuses without --yes.

With --table, it allows members with --arbiter dynamodb to start a cluster in a
table that coordd arbiter create-table did not create.

Once an arbiter has or allows a cluster, any other name needs --allow-cluster. A
mistyped --arbiter-name therefore cannot start a second cluster.

To keep the tokens and run records of a cluster that uses one table, stop its
members, list that table as one of the stores, and pass --convert.`,
		Example: `  export COORDD_ARBITER='dynamodb://coordd?region=eu-central-1&site=aws
    azblob://myaccount/coordd?site=azure postgres://coordd@db.example.com/coordd?site=gcp'
  coordd arbiter init
  coordd arbiter init --allow-cluster staging
  coordd arbiter init --table coordd --region eu-central-1`,
		Args: cobra.NoArgs,
	}, func(ctx context.Context, stores []replicated.Replica, _ replicated.Replica, opts replicated.Options) error {
		for _, name := range o.allow {
			if !arbiter.ValidClusterName(name) {
				return cli.Usagef("invalid --allow-cluster %q: want 1 to 63 letters, digits, - and _", name)
			}
		}
		if stores[0].Plain {
			return o.initPlain(ctx, stores[0], opts)
		}
		return o.initSet(ctx, stores, opts)
	})
	o.store.Kind.Options = []string{cli.DynamoDBArbiter} // as in a member's environment
	o.store.RegisterTable(o.cmd.Flags())
	o.cmd.Flags().BoolVar(&o.convert, "convert", false, "keep the existing cluster that one of the stores holds")
	o.cmd.Flags().StringSliceVar(&o.allow, "allow-cluster", nil, "let further clusters with these `names` start")
	return o.cmd
}

// initPlain initializes the table of --arbiter dynamodb.
func (o *initOptions) initPlain(ctx context.Context, table replicated.Replica, opts replicated.Options) error {
	if o.convert {
		return cli.Usagef("--convert needs URLs: pass the URL of each store with --arbiter")
	}
	err := checkInitialized(ctx, table.Store)
	if errors.Is(err, arbiter.ErrNoStore) {
		return cli.Usagef("%s does not exist: check --table and --region, or run coordd arbiter create-table; "+
			"if the members' table was deleted, run coordd arbiter recover instead", table.Name)
	} else if errors.Is(err, arbiter.ErrNotInitialized) {
		err = o.initialize(ctx, table.Store, []replicated.Replica{table}, opts)
	}
	if err == nil {
		err = o.allowCluster(ctx, table.Store, opts)
	}
	opts.Step([]string{table.Name})
	return err
}

// allowCluster applies --allow-cluster.
func (o *initOptions) allowCluster(ctx context.Context, s arbiter.Store, opts replicated.Options) error {
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	if len(o.allow) > 0 && errors.Is(checkInitialized(ctx, s), arbiter.ErrNotInitialized) {
		return cli.Usagef("cannot allow the cluster %q, because the arbiter is not initialized", o.allow[0])
	}
	return o.allowNames(ctx, s, opts)
}

func (o *initOptions) allowNames(ctx context.Context, s arbiter.Store, opts replicated.Options) error {
	for _, name := range o.allow {
		changed, err := arbiter.AllowCluster(ctx, s, name)
		if changed {
			fmt.Fprintf(o.cmd.ErrOrStderr(), "Members may now start the cluster %q.\n", name)
			err = opts.Confirm(replicated.Plan{}) // it only records the change
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// initSet makes stores with URLs an arbiter.
func (o *initOptions) initSet(ctx context.Context, stores []replicated.Replica, opts replicated.Options) error {
	if len(stores) > replicated.MaxStores {
		return cli.Usagef("an arbiter has at most %d stores, but --arbiter lists %d", replicated.MaxStores, len(stores))
	}
	// Init decides whether this is a new arbiter. Nothing may be created before that is confirmed, so it
	// sees a missing store as an empty one until then.
	planned, missing := slices.Clone(stores), map[*pendingStore]replicated.Replica{}
	for i, r := range stores {
		if absent, err := isMissing(ctx, r.Store); err != nil {
			return fmt.Errorf("cannot prepare %s: %w", r.Name, err)
		} else if absent {
			pending := &pendingStore{arbiter.NewMemory()}
			planned[i].Store, missing[pending] = pending, r
		}
	}
	confirm, created := opts.Confirm, false
	opts.Convert, opts.Confirm = o.convert, func(p replicated.Plan) error {
		if created = true; !o.convert {
			if err := confirmNewArbiter(o.cmd, o.yes, o.findMember, stores); err != nil {
				return err
			}
		}
		for pending, r := range missing {
			if err := createMissing(ctx, r); err != nil {
				return err
			}
			pending.Lister = r.Store
		}
		return confirm(p)
	}
	if err := replicated.Init(ctx, planned, opts); err != nil {
		return err
	}
	opts.Confirm = confirm
	set := replicated.New(stores, nil)
	defer set.Close()
	defer set.Wait() // for the write to a slower store
	if !created && !o.convert {
		if err := o.initExisting(ctx, set, stores, opts); err != nil {
			return err
		}
	}
	return o.allowCluster(ctx, set, opts)
}

// initExisting initializes a set without InitKey. That has lost it, or is older than that register. Scripts run init
// at every start, so only an operator may declare which.
func (o *initOptions) initExisting(
	ctx context.Context, set arbiter.Store, stores []replicated.Replica, opts replicated.Options,
) error {
	if err := checkInitialized(ctx, set); !errors.Is(err, arbiter.ErrNotInitialized) {
		return err
	} else if !o.yes && !interactive(o.cmd) {
		fmt.Fprintln(o.cmd.ErrOrStderr(), "No new cluster can start in these stores. If they have lost data, "+
			"run coordd arbiter recover. Otherwise, pass --yes to allow one.")
		return nil
	}
	return o.initialize(ctx, set, stores, opts)
}

// isMissing reports whether s has no table or container. The first read may time out while credentials are fetched.
func isMissing(ctx context.Context, s arbiter.Store) (_ bool, err error) {
	for range 3 {
		_, err = s.Load(ctx, check.ScratchKey)
		if errors.Is(err, arbiter.ErrNoStore) {
			return true, nil
		} else if err == nil || errors.Is(err, arbiter.ErrDamaged) || errors.Is(err, arbiter.ErrNotRegister) {
			return false, nil
		}
	}
	return false, errs.Errorf(err, "%v", arbiter.Cause(err))
}

// pendingStore stands in for a store that has not been created yet.
type pendingStore struct{ arbiter.Lister }

// checkInitialized returns an error that matches arbiter.ErrNotInitialized if no cluster may start in s.
func checkInitialized(ctx context.Context, s arbiter.Store) error {
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	return arbiter.CheckBootstrap(ctx, s, "")
}

// initialize lets clusters start in s, which consists of stores, if the operator confirms that.
func (o *initOptions) initialize(
	ctx context.Context, s arbiter.Store, stores []replicated.Replica, opts replicated.Options,
) error {
	found, err := o.listClusters(ctx, stores)
	if err != nil {
		return err
	} else if err := confirmNewArbiter(o.cmd, o.yes, o.findMember, stores); err != nil {
		return err
	} else if err := opts.Confirm(replicated.Plan{}); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	// The names come first, or a waiting member with any name could start the store's first cluster.
	for _, name := range found {
		if err := arbiter.MarkUsed(ctx, s, name); err != nil {
			return err
		}
	}
	if err := o.allowNames(ctx, s, opts); err != nil {
		return err
	}
	_, err = arbiter.Initialize(ctx, s)
	return err
}

// listClusters returns the clusters in any of the stores. The operator may name them instead, because members need
// no permission to list a table.
func (o *initOptions) listClusters(ctx context.Context, stores []replicated.Replica) ([]string, error) {
	var all []string
	for _, r := range stores {
		keys, err := r.Store.Keys(ctx)
		if err != nil && len(o.allow) == 0 {
			return nil, errs.Errorf(err, "cannot list the clusters in %s: %v; "+
				"pass the members' --arbiter-name (default: coordd) as --allow-cluster", r.Name, arbiter.Cause(err))
		}
		all = append(all, keys...)
	}
	return registers.Names(all), nil
}

// interactive reports whether an operator can see a prompt and respond to it.
func interactive(cmd *cobra.Command) bool {
	return cli.IsTerminal(cmd.InOrStdin()) && cli.IsTerminal(cmd.ErrOrStderr())
}

// confirmNewArbiter returns nil if cmd may declare the stores a new arbiter. Wiped stores look like new ones,
// so it relies on the local member and the operator. With neither, it assumes a first install.
func confirmNewArbiter(cmd *cobra.Command, yes bool, findMember MemberFinder, stores []replicated.Replica) error {
	const danger = "If these stores have lost a cluster's data, a new arbiter lets a member without data start a\n" +
		"second cluster. It has no run records, so it repeats jobs, and both clusters grant the same leases.\n"
	stderr := cmd.ErrOrStderr()
	m, err := findMember(cmd.Context())
	if err != nil {
		fmt.Fprintf(stderr, "Warning: cannot check whether a member on this machine has used these stores: %v\n", err)
	}
	switch {
	case m != nil && m.lostCluster(cmd.Context(), stores):
		fmt.Fprintf(stderr, "The member in %s belongs to cluster %q (ID %v),\nwhich these stores do not hold.\n%s",
			m.DataDir, m.ArbiterName, m.Cluster, danger)
		if yes {
			return nil
		} else if cmd.Name() == "create-table" {
			return cli.Usagef("this machine has a member of an earlier cluster: " +
				"run coordd arbiter recover --create-table, or pass --yes to abandon that cluster")
		}
		return cli.Usagef("this machine has a member of an earlier cluster: run coordd arbiter recover; " +
			"if that needs empty stores initialized first, stop all members and pass --yes")
	case !yes && interactive(cmd):
		fmt.Fprint(stderr, danger+"In that case, use coordd arbiter recover. Continue only for a new arbiter, or "+
			"to recover with\nall members stopped.\n")
		return askToContinue(cmd)
	}
	fmt.Fprintln(stderr, "Declaring a new arbiter. If its stores have lost a cluster's data, "+
		"run coordd arbiter recover before a member starts.")
	return nil
}

// lostCluster reports whether the member may have used one of the stores, and they lack its root register.
func (m *LocalMember) lostCluster(ctx context.Context, stores []replicated.Replica) bool {
	used := func(r replicated.Replica) bool { return slices.Contains(m.Stores, r.Name) }
	if len(m.Stores) > 0 && !slices.ContainsFunc(stores, used) {
		return false
	}
	set := replicated.New(stores, nil)
	defer set.Close()
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()
	reg, _ := set.Load(ctx, authority.RootKey(m.ArbiterName)) // it fails for stores that are missing or in no set
	root, err := authority.DecodeRoot(reg.Data)
	return err != nil || root.Cluster != m.Cluster
}
