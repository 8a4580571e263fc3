package leasecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
)

func newLeaseGet() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "get NAME",
		Short: "Show a lease",
		Long: `Shows the holder, token, remaining time and number of waiters of lease NAME, and
how the previous lease ended. The exit code is 0 whether or not it is held.`,
		Example: `  coordd lease get nightly
  coordd lease get nightly -o json | jq -r .token`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return PrintLease(cmd, &op, args[0])
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

// PrintLease fetches and prints the state of the named lease.
func PrintLease(cmd *cobra.Command, op *cli.ClientCall, name string) error {
	return op.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (cli.Document, error) {
		state, err := c.Get(ctx, name)
		return viewState(state), err
	})
}

func newLeaseList() *cobra.Command {
	var (
		op    cli.ClientCall
		limit int
		after string
	)

	cmd := &cobra.Command{
		Use:   "list [PREFIX]",
		Short: "List held leases",
		Long: `Lists the held leases whose names start with PREFIX, sorted by name, and the
position from which coordd lease watch continues.

Each domain, such as @jobs, is followed by the names in it. If its delegate is
unavailable, they are skipped with a warning. A domain as PREFIX lists only its names.`,
		Example: `  coordd lease list
  coordd lease list billing/ --limit 10 -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if limit < 0 {
				return cli.Usagef("invalid --limit %d: want 1 or more, or 0 for all", limit)
			}
			if err := leases.ValidatePart("after", after); err != nil {
				return err
			}
			backend, err := op.Dial()
			if err != nil {
				return err
			}
			defer backend.Close()
			c := client.New(backend)
			defer c.Close(cmd.Context())
			var unavailable []string
			l := lister{client: c, after: after, limit: limit, failed: map[string]error{}}
			l.warn = func(domain string, err error) {
				unavailable = append(unavailable, domain)
				fmt.Fprintf(cmd.ErrOrStderr(), "coordd: skipping the names in %s: %v\n", domain, err)
			}
			if err := l.list(cmd.Context(), leasePrefix(args), op.Timeout); err != nil {
				return err
			}
			view := viewPage(l.page)
			view.Unavailable, view.prefix = unavailable, leasePrefix(args)
			return op.Print(cmd.OutOrStdout(), view)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of leases (default: all)")
	cmd.Flags().StringVar(&after, "after", "", "start after this `name`")
	return op.Register(cmd)
}

// leasePrefix returns the optional PREFIX argument. A domain stands for the names in it.
func leasePrefix(args []string) string {
	prefix := cli.OptionalArg(args)
	if leases.IsDomain(prefix) {
		return prefix + "/"
	}
	return prefix
}

// delegateTimeout limits how long one delegate can delay a list of other leases.
const delegateTimeout = 5 * time.Second

// lister collects one list of leases.
type lister struct {
	client *client.Client
	after  string
	limit  int // 0 for all
	// warn reports a domain whose names are missing. If it is nil, domains are not expanded.
	warn func(domain string, err error)

	page   leases.Page      // has the position of the first page
	failed map[string]error // by delegate, so that each costs only one timeout
}

// list appends the leases under prefix to l.page, until the limit is reached. The timeout applies
// to each page.
func (l *lister) list(ctx context.Context, prefix string, timeout time.Duration) error {
	pageCtx, search, end := cli.WithIdleTimeout(ctx, timeout)
	defer end()
	for page, err := range l.client.Pages(pageCtx, prefix) {
		if err != nil {
			return err
		}
		search.Stop()
		l.page.At = cmp.Or(l.page.At, page.At)
		for _, s := range page.Leases {
			l.add(s)
			if l.page.Next == "" && l.warn != nil && leases.IsDomain(s.Name) && s.Name >= sortGroup(l.after) {
				l.expand(ctx, s, timeout)
			}
			if l.page.Next != "" {
				return nil
			}
		}
		search.Reset(timeout)
	}
	return nil
}

func (l *lister) add(s leases.State) {
	switch n := len(l.page.Leases); {
	case cmp.Or(cmp.Compare(sortGroup(s.Name), sortGroup(l.after)), cmp.Compare(s.Name, l.after)) <= 0:
	case l.limit > 0 && n == l.limit:
		l.page.Next = l.page.Leases[n-1].Name
	default:
		l.page.Leases = append(l.page.Leases, s)
	}
}

// sortGroup keeps a domain and its names together: "@a/1" comes before "@a-b".
func sortGroup(name string) string { return cmp.Or(leases.DomainOf(name), name) }

// expand appends the names in a domain.
func (l *lister) expand(ctx context.Context, domain leases.State, timeout time.Duration) {
	delegate := domain.Owner.Label
	if l.failed[delegate] == nil {
		err := l.list(ctx, domain.Name+"/", min(timeout, delegateTimeout))
		if cli.Retryable(err) {
			err = fmt.Errorf("its delegate %s is unavailable; run coordd status", delegate)
		}
		l.failed[delegate] = err
	}
	if err := l.failed[delegate]; err != nil {
		l.warn(domain.Name, err)
	}
}

// PageView is the output of lease list.
type PageView struct {
	At          string       `json:"at"`
	Leases      []listedView `json:"leases"`
	Next        string       `json:"next,omitempty"`
	Unavailable []string     `json:"unavailable_domains,omitempty"` // their names are missing

	prefix string
}

// listedView hides the fields that a list response does not fill in.
type listedView struct {
	LeaseView
	Waiters *uint32  `json:"waiters,omitempty"`
	Last    *endView `json:"last,omitempty"`
}

func viewPage(p leases.Page) PageView {
	view := PageView{At: p.At.String(), Leases: []listedView{}, Next: p.Next}
	for _, s := range p.Leases {
		view.Leases = append(view.Leases, listedView{LeaseView: viewState(s)})
	}
	return view
}

func (v PageView) WriteText(w io.Writer) {
	if len(v.Leases) == 0 {
		fmt.Fprintln(w, "no leases found")
	} else {
		cli.WriteTable(w, "LEASE\tTOKEN\tHELD BY\tEXPIRES WITHIN", v.Leases, func(l listedView) []string {
			return []string{l.Name, l.Token.String(), l.Owner.String(), l.expiry()}
		})
	}

	fmt.Fprintln(w)
	if v.Next != "" {
		fmt.Fprintf(w, "Next page: --after %s\n", cli.ShellQuote(v.Next))
	}

	fmt.Fprintf(w, "Follow changes with %s --from %s\n", watchCommand(v.prefix), v.At)
	i := slices.IndexFunc(v.Leases, func(l listedView) bool { return leases.IsDomain(sortGroup(l.Name)) })
	if i >= 0 && leases.DomainOf(v.prefix) == "" {
		fmt.Fprintf(w, "Each domain needs its own watch, such as coordd lease watch %s --list\n",
			sortGroup(v.Leases[i].Name))
	}
}

// watchCommand includes the prefix, because a position in a domain is valid only there.
func watchCommand(prefix string) string {
	if prefix == "" {
		return "coordd lease watch"
	}
	return "coordd lease watch " + cli.ShellQuote(prefix)
}

func newLeaseQueue() *cobra.Command {
	var op cli.ClientCall
	return op.Register(&cobra.Command{
		Use:   "queue NAME",
		Short: "List the waiters for a lease",
		Long: `Lists the waiters for lease NAME in queue order. Waiting times restart when the
leader changes.`,
		Example: `  coordd lease queue nightly
  coordd lease queue nightly -o json | jq -r '.waiters[0].id'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return op.PrintWithClient(cmd, func(ctx context.Context, c *client.Client) (cli.Document, error) {
				waiters, err := c.Queue(ctx, args[0])
				return viewQueue(args[0], waiters), err
			})
		},
		ValidArgsFunction: cli.CompleteLease,
	})
}

// QueueView is the output of lease queue.
type QueueView struct {
	Name    string       `json:"name"`
	Waiters []waiterView `json:"waiters"`
}

type waiterView struct {
	Position  int          `json:"position"`
	ID        leases.ID    `json:"id"`
	Owner     leases.Owner `json:"owner"`
	WaitingMS int64        `json:"waiting_ms"`
}

func viewQueue(name string, waiters []leases.Waiter) QueueView {
	view := QueueView{Name: name, Waiters: []waiterView{}}
	for _, w := range waiters {
		view.Waiters = append(view.Waiters, waiterView{w.Position, w.ID, w.Owner, w.Waiting.Milliseconds()})
	}
	return view
}

func (v QueueView) WriteText(w io.Writer) {
	if len(v.Waiters) == 0 {
		fmt.Fprintf(w, "no waiters for lease %q\n", v.Name)
		return
	}
	cli.WriteTable(w, "POSITION\tWAITER\tWAITING\tID", v.Waiters, func(x waiterView) []string {
		waiting := time.Duration(x.WaitingMS) * time.Millisecond
		return []string{strconv.Itoa(x.Position), x.Owner.String(), waiting.String(), x.ID.String()}
	})
}
