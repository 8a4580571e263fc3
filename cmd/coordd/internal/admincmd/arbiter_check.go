package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/check"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/storeurl"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/protocol/timing"
)

// memberTimeout limits a member's calls at the default settings.
var memberTimeout = timing.NewDurations(authority.DefaultLease, timing.DefaultElectionTimeout).RequestTimeout

// singleLimits rates an only store.
var singleLimits = check.Limits{
	Warn: memberTimeout / 4, Fail: memberTimeout,
	Reason: fmt.Sprintf("a member's calls time out after %v by default", memberTimeout),
}

// replicatedLimits rates one store of several.
var replicatedLimits = check.Limits{
	Warn: 100 * time.Millisecond, Fail: 150 * time.Millisecond,
	Reason: "a takeover through a slower store can end jobs",
}

func newArbiterCheck() *cobra.Command {
	var (
		store flagset.Arbiter
		out   cli.Output
	)

	cmd := &cobra.Command{
		Use:   "check",
		Short: "Check that this machine can use the arbiter",
		Long: `Checks each store's settings, then tests reads and conditional writes on a
` + "scratch register (" + check.ScratchKey + `). It then checks that each store has a vote, and
that no root register or shard is lost. Run it on every member's machine.`,
		Example: `  coordd arbiter check --config /etc/coordd/coordd.yaml
  coordd arbiter check --arbiter dynamodb://coordd --arbiter azblob://acme/coordd
  coordd arbiter check -o json | jq -r .result`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			replicas, err := store.Replicas(cmd.Context(), nil)
			if err != nil {
				return err
			}
			defer storeurl.CloseAll(replicas)
			return printReport(cmd.OutOrStdout(), out, CheckStores(cmd.Context(), replicas, store.ID))
		},
	}

	store.Register(cmd.Flags())
	return out.Register(cmd)
}

// CheckStores checks all stores at once, and then their votes and registers. Each must be a check.Store.
func CheckStores(ctx context.Context, replicas []replicated.Replica, id string) ReportView {
	limits := replicatedLimits
	if len(replicas) == 1 {
		limits = singleLimits
	}

	reports := make([]check.Report, len(replicas))
	var wg sync.WaitGroup
	for i, r := range replicas {
		wg.Go(func() { reports[i] = check.Run(ctx, r.Store.(check.Store), limits) })
	}

	wg.Wait()
	var view ReportView
	for i, r := range reports {
		view.Stores = append(view.Stores, checkedStore{
			Name: replicas[i].Name, Site: replicas[i].Site, Reads: r.Reads,
			MinUS: r.Min.Microseconds(), MedianUS: r.Median.Microseconds(), MaxUS: r.Max.Microseconds(),
		})
		view.add(replicas[i].Name, r.Findings...)
	}
	if len(replicas) > 1 || reports[0].Reads > 0 {
		set := replicated.New(id, replicas, nil)
		defer set.Close()
		if view.addVotes(ctx, set) {
			view.add("", checkRegisters(ctx, set))
		}
	}
	return view
}

// addVotes reads a register as a member would, and adds which stores took part. It reports whether the read
// succeeded.
func (v *ReportView) addVotes(ctx context.Context, set *replicated.Store) bool {
	_, err := set.Load(ctx, check.ScratchKey+"/vote") // never written
	set.Wait()
	var votes, members int
	for i, h := range set.Health().Stores {
		if i >= len(v.Stores) || v.Stores[i].Reads > 0 || h.Unused { // otherwise it repeats the read's error
			v.add(h.Store, rateVote(h))
		}

		switch {
		case h.Unused:
			v.Unused = append(v.Unused, h.Store)
		case i >= len(v.Stores):
			v.Unlisted = append(v.Unlisted, h.Store)
		}

		if !h.Unused {
			members++
			if h.Reachable {
				votes++
			}
		}
	}
	if err != nil {
		v.add("", check.Fail("majority", "%v", err))
	} else {
		v.add("", check.Pass("majority", "%d of %d stores vote for arbiter %s", votes, members, set.Health().ID))
	}
	return err == nil
}

// checkRegisters looks for a lost root register or shard.
func checkRegisters(ctx context.Context, set arbiter.Store) check.Finding {
	const name = "registers"
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute) // a cluster may have thousands of shards
	defer cancel()
	root, err := registers.Verify(ctx, set)
	if err != nil {
		return check.Fail(name, "%v", err)
	}
	return check.Pass(name, "the root register and %d shards are intact", root.Params.Shards.Count)
}

// VoteCheck names the check of whether a store takes part in the arbiter.
const VoteCheck = "vote"

func rateVote(h arbiter.Health) check.Finding {
	const name = VoteCheck
	switch {
	case h.Unused:
		return check.Warn(name, "unused: %v", h.Err)
	case !h.Reachable:
		return check.Fail(name, "%v", h.Err)
	}
	return check.Pass(name, "counted")
}

// printReport prints v and returns an error if a check failed.
func printReport(w io.Writer, out cli.Output, v ReportView) error {
	if err := out.Print(w, v); err != nil || v.Result != check.Failed {
		return err
	}
	var failed []string
	for _, c := range v.Checks {
		if c.Result == check.Failed && !slices.Contains(failed, c.Name) {
			failed = append(failed, c.Name)
		}
	}
	return cli.Exit(cli.ExitUnavailable,
		errors.New("this machine cannot use every store of the arbiter; fix the failed checks: "+
			strings.Join(failed, ", ")))
}

// ReportView is the output of arbiter check.
type ReportView struct {
	Result check.Severity `json:"result"`
	Stores []checkedStore `json:"stores"`
	Checks []findingView  `json:"checks"`

	// Unused names the listed stores that are not part of the arbiter, and Unlisted the reverse.
	Unused   []string `json:"-"`
	Unlisted []string `json:"-"`
}

type checkedStore struct {
	Name     string `json:"name"`
	Site     string `json:"site,omitempty"`
	Reads    int    `json:"reads"`
	MinUS    int64  `json:"min_us"`
	MedianUS int64  `json:"median_us"`
	MaxUS    int64  `json:"max_us"`
}

// add appends findings about a store, or about the whole arbiter if store is empty.
func (v *ReportView) add(store string, findings ...check.Finding) {
	for _, f := range findings {
		v.Checks = append(v.Checks, findingView{store, f.Check, f.Severity, f.Detail})
	}
	v.Result = check.Report{Findings: append(findings, check.Finding{Severity: v.Result})}.Severity()
}

func (v ReportView) WriteText(w io.Writer) {
	fmt.Fprintf(w, "arbiter: %s\n", v.Result)
	var stores []string
	for _, c := range v.Checks {
		if !slices.Contains(stores, c.Store) {
			stores = append(stores, c.Store)
			fmt.Fprintf(w, "\n%s\n", cmp.Or(c.Store, "All stores"))
			writeFindings(w, slices.DeleteFunc(slices.Clone(v.Checks),
				func(o findingView) bool { return o.Store != c.Store }))
		}
	}
}
