// Package initcmd implements coordd init, which prepares a cluster's stores and files.
package initcmd

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

//go:embed example.yaml
var example string

type options struct {
	dir            outputDir
	example, renew bool
	days           int
	replaceKeys    []string
	rotateCA       string // a step, or ""
	out            cli.Output
}

// NewInit returns the init command.
func NewInit() *cobra.Command {
	var o options
	cmd := &cobra.Command{
		Use:   "init FILE",
		Short: "Prepare a cluster's stores, certificates and configuration",
		Long: `Reads a file that lists the members, stores and clients. It checks and initializes
the stores, and writes a directory for each member and client. With the line
"ephemeral: true", each listed member stands for replicas that share its directory.

Keep the output directory, and run the command again after you edit the file. It
revokes the key of a member or client that you have removed. It never initializes
stores a second time.

To replace the CA, pass --rotate-ca with start, then switch, then finish. After
each step, copy every directory to its machines. Nothing needs a restart.`,
		Example: `  coordd init --example > cluster.yaml
  coordd init cluster.yaml
  coordd init cluster.yaml --renew
  coordd init cluster.yaml --replace-key billing
  coordd init cluster.yaml --rotate-ca start`,
		Args:              cobra.MaximumNArgs(1),
		ValidArgsFunction: cobra.FixedCompletions(nil, cobra.ShellCompDirectiveDefault),
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case o.example == (len(args) == 1):
				return cli.Usagef("pass either a cluster file, or --example to print one")
			case o.example:
				_, err := io.WriteString(cmd.OutOrStdout(), example)
				return err
			case o.days < 1 || o.days > int(caLifetime/day):
				return cli.Usagef("invalid --days %d: want 1 to %d", o.days, caLifetime/day)
			case o.dir == "" && filepath.Ext(args[0]) == "":
				return cli.Required("output-dir", "pass it, or give the file an extension such as .yaml")
			}
			o.dir = cmp.Or(o.dir, outputDir(strings.TrimSuffix(args[0], filepath.Ext(args[0]))))
			v, err := o.run(cmd.Context(), args[0], cmd.ErrOrStderr())
			if err != nil {
				return err
			}
			return o.out.Print(cmd.OutOrStdout(), v)
		},
	}

	fs := cmd.Flags()
	fs.BoolVar(&o.example, "example", false, "print an example file")
	fs.StringVar((*string)(&o.dir), "output-dir", "", "`directory` to write (default: FILE without its extension)")
	fs.BoolVar(&o.renew, "renew", false, "renew the certificates of all members and clients")
	fs.IntVar(&o.days, "days", 365, "days until a new or renewed certificate expires")
	fs.StringSliceVar(&o.replaceKeys, "replace-key", nil,
		"give the members or clients with these `names` new keys, and revoke their old ones")
	fs.StringVar(&o.rotateCA, "rotate-ca", "", "do a `step` of replacing the CA: start, switch or finish")
	return o.out.Register(cmd)
}

func (o *options) run(ctx context.Context, file string, progress io.Writer) (v view, _ error) {
	ids, err := o.dir.load()
	if err != nil {
		return v, cli.Exit(cli.ExitUsage, err)
	}

	s, err := readSpec(ctx, file, ids)
	defer storeurl.CloseAll(s.stores)
	if err != nil {
		return v, cli.Exit(cli.ExitUsage, err)
	}

	replaced, err := s.findHolders(o.replaceKeys)
	if err = cmp.Or(err, o.dir.checkStep(o.rotateCA)); err != nil {
		return v, err
	}

	var change storeChange
	if ids.ArbiterID == "" {
		info, err := initStores(ctx, s, progress, v.warn)
		if err != nil {
			return v, admincmd.ChangeError(flagset.Keys.Rename(err))
		} else if ids, err = o.dir.create(info, s.ephemeral); err != nil {
			return v, err
		}
	} else {
		change = checkStores(ctx, s, ids.ArbiterID, progress, v.warn)
	}

	ids.Stores = s.storeURLs(ids.Stores)
	v.Advice = change.advice(s, ids.Stores, o.dir)
	v.StoresDiffer = len(v.Advice) > 0

	v.Dir, v.ArbiterID, v.ClusterID, v.Survival = string(o.dir), ids.ArbiterID, ids.ClusterID, survival(s)
	v.Ephemeral = s.ephemeral

	if err := o.dir.hideFromGit(); err != nil {
		return v, err
	}

	revoked, err := o.dir.revokeKeys(ids, s.holders(), replaced)
	if err != nil {
		return v, err
	}
	if err := o.dir.rotate(o.rotateCA); err != nil {
		return v, err
	}
	if v.Members, v.Clients, err = o.writeAll(s, ids); err != nil {
		return v, err
	}

	for _, holder := range revoked {
		v.Advice = append(v.Advice, revocationAdvice(holder, s.holders()))
	}

	v.Advice = append(v.Advice, o.dir.rotationAdvice(o.rotateCA)...)
	o.warnOfExpiry(&v)
	o.warnOfUnlisted(&v, s)

	return v, nil
}

func (o *options) warnOfExpiry(v *view) {
	// No certificate outlasts its CA, so a renewal would not help.
	ca, err := pki.ReadCertificate(o.dir.path(currentCA, "ca.pem"))
	if err == nil && time.Until(ca.NotAfter) < max(30*day, min(time.Duration(o.days), 365)*day) && !o.dir.has(nextCA) {
		v.warn("the CA expires on %s; pass --rotate-ca start", ca.NotAfter.Format(time.DateOnly))
	}

	for _, d := range slices.Concat(v.Members, v.Clients) {
		if !o.renew && !d.isNew && time.Until(d.Expires) < 30*day {
			v.warn("the certificate of %s expires on %s; pass --renew", d.Name, d.Expires.Format(time.DateOnly))
		}
	}
}

func (o *options) warnOfUnlisted(v *view, s spec) {
	for _, name := range o.dir.unlisted("member", s.members) {
		remove := "run coordd member remove " + name
		if s.ephemeral {
			remove = "stop its replicas"
		}
		v.warn("%s is no longer listed; %s before you copy the new policy, and delete %s",
			name, remove, o.dir.path("members", name))
	}
	for _, name := range o.dir.unlisted("client", s.clients) {
		v.warn("%s is no longer listed; delete %s", name, o.dir.path("clients", name))
	}
}

// initStores checks every store before it initializes any, so that the user can still replace an unsuitable one.
func initStores(ctx context.Context, s spec, progress io.Writer, warn func(string, ...any)) (setup.Info, error) {
	for _, r := range s.stores {
		fmt.Fprintf(progress, "Checking %s.\n", r.Name)
		store := r.Store.(storeurl.Store)
		if err := store.Create(ctx); err != nil {
			return setup.Info{}, fmt.Errorf("cannot prepare %s: %w", r.Name, err)
		}
		// Latency has no limit, because this machine may be far from the members.
		for _, f := range check.Run(ctx, store, check.Limits{}).Findings {
			switch text := r.Name + ": " + f.Check + ": " + f.Detail; f.Severity {
			case check.Failed:
				return setup.Info{}, errors.New(text)
			case check.Warning:
				warn("%s", text)
			}
		}
	}

	fmt.Fprintln(progress, "Initializing the stores.")

	// A few crashes can cost ephemeral members all their logs, so they often wait for a whole grace period.
	settings := s.settings
	if s.ephemeral {
		settings.MinGracePeriod = cmp.Or(settings.MinGracePeriod, leases.DefaultTTL)
	}

	info, err := setup.Init(ctx, s.stores, settings, replicated.Options{})
	if info.ID == "" {
		return info, err
	}

	// An existing arbiter must match only what the file says.
	return info, s.settings.Match(info.Settings)
}

func survival(s spec) *coorddv1.Survival {
	var members []*coorddv1.Member
	for _, m := range s.members {
		members = append(members, &coorddv1.Member{Name: m.name, Site: m.site, Reachable: true})
		if s.ephemeral { // the output says that it assumes two
			members = append(members, &coorddv1.Member{Name: m.name + "#2", Site: m.site, Reachable: true})
		}
	}

	var stores []*coorddv1.ArbiterHealth
	for _, r := range s.stores {
		provider := r.Store.(storeurl.Store).Health().Provider
		stores = append(stores,
			&coorddv1.ArbiterHealth{Store: r.Name, Site: r.Site, Provider: provider, Reachable: true})
	}
	return health.PlannedSurvival(members, stores)
}

// view is the output of init.
type view struct {
	Dir          string             `json:"dir"`
	ArbiterID    string             `json:"arbiter_id"`
	ClusterID    string             `json:"cluster_id"`
	Ephemeral    bool               `json:"ephemeral"`
	Survival     *coorddv1.Survival `json:"survival"`
	Warnings     []string           `json:"warnings,omitempty"`
	Advice       []string           `json:"advice,omitempty"`        // what to do besides copying the directories
	StoresDiffer bool               `json:"stores_differ,omitempty"` // Survival holds only after the commands in Advice
	Members      []directory        `json:"members"`
	Clients      []directory        `json:"clients,omitempty"`
}

func (v *view) warn(format string, args ...any) {
	v.Warnings = append(v.Warnings, fmt.Sprintf(format, args...))
}

func (v view) WriteText(w io.Writer) {
	for _, warning := range v.Warnings {
		fmt.Fprintln(w, "Warning:", warning)
	}

	layout := "This layout"
	if v.Ephemeral {
		layout = "With two replicas of each member, this layout"
	}

	var condition string
	if v.StoresDiffer {
		condition = ", but only once you have changed the stores as described below"
	}

	fmt.Fprintf(w, "\n%s %s%s.\n", layout, health.DescribeSurvival(v.Survival), condition)
	fmt.Fprintf(w, "Back up %s and keep it private: it has the CA's key and the cluster's IDs.\n\n", v.Dir)
	cli.WriteTable(w, "COPY\tTO\tTHEN", slices.Concat(v.Members, v.Clients), func(d directory) []string {
		host, _, _ := flagset.SplitAddress(d.Address) // empty for a client
		if v.Ephemeral && host != "" {
			host = "every replica"
		}
		return []string{d.Path, cmp.Or(host, "the client's machines"), d.nextStep()}
	})

	if len(v.Advice) > 0 {
		fmt.Fprintf(w, "\n%s\n", strings.Join(v.Advice, "\n"))
	}
}

func (d directory) nextStep() string {
	switch config := filepath.Join(d.Name, configFile); {
	case len(d.Changed) == 0:
		return "(unchanged)"
	case d.isNew && d.Address == "":
		return "coordd status --config " + config
	case d.isNew:
		return "coordd serve --config " + config
	case d.Address != "" && slices.Contains(d.Changed, configFile):
		return "restart it, one member at a time"
	}
	return "no restart is needed"
}
