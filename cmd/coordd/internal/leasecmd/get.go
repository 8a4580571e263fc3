package leasecmd

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
)

func newLeaseGet() *cobra.Command {
	var (
		conn cli.ClientFlags
		out  cli.Output
	)
	cmd := &cobra.Command{
		Use:   "get NAME",
		Short: "Show a lease",
		Long: `Shows the holder, token, remaining time and number of waiters of lease NAME, and
how the previous lease ended. The exit code is 0 whether or not it is held.`,
		Example: `  coordd lease get nightly
  coordd lease get nightly -o json | jq -r .token`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return PrintLease(cmd, &conn, out, args[0])
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}

// PrintLease fetches and prints the state of the named lease.
func PrintLease(cmd *cobra.Command, conn *cli.ClientFlags, out cli.Output, name string) error {
	var state leases.State
	err := conn.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
		state, err = c.Get(ctx, name)
		return err
	})
	if err != nil {
		return err
	}
	return out.Print(cmd.OutOrStdout(), viewState(state))
}

func newLeaseList() *cobra.Command {
	var (
		conn  cli.ClientFlags
		out   cli.Output
		limit int
		after string
	)
	cmd := &cobra.Command{
		Use:   "list [PREFIX]",
		Short: "List held leases",
		Long: `Lists the held leases whose names start with PREFIX, sorted by name. The last line
gives the position from which coordd lease watch continues.`,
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
			backend, err := conn.Dial()
			if err != nil {
				return err
			}
			defer backend.Close()
			c := client.New(backend)
			defer c.Close(cmd.Context())
			page, err := list(cmd.Context(), c, conn.Timeout, cli.PrefixArg(args), after, limit)
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), viewPage(page))
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of leases (default: all)")
	cmd.Flags().StringVar(&after, "after", "", "start after this `name`")
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
}

// list returns up to limit leases (0 for all) with names greater than after. The result has the
// position of the first page. The timeout applies to each page.
func list(ctx context.Context, c *client.Client, timeout time.Duration, prefix, after string, limit int) (all leases.Page, err error) {
	ctx, search, end := cli.WithIdleTimeout(ctx, timeout)
	defer end()
	for page, err := range c.Pages(ctx, prefix) {
		if err != nil {
			return all, err
		}
		search.Reset(timeout)
		if all.At == (leases.Position{}) {
			all.At = page.At
		}
		for _, s := range page.Leases {
			if s.Name <= after {
				continue
			}
			if n := len(all.Leases); limit > 0 && n == limit {
				all.Next = all.Leases[n-1].Name
				return all, nil
			}
			all.Leases = append(all.Leases, s)
		}
	}
	return all, nil
}

// PageView is the output of lease list.
type PageView struct {
	At     string       `json:"at"`
	Leases []listedView `json:"leases"`
	Next   string       `json:"next,omitempty"`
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
		cli.WriteTable(w, "LEASE\tTOKEN\tHELD BY\tEXPIRES WITHIN", len(v.Leases), func(i int) []string {
			l := v.Leases[i]
			return []string{l.Name, l.Token.String(), l.Owner.String(), l.expiry()}
		})
	}
	fmt.Fprintln(w)
	if v.Next != "" {
		fmt.Fprintf(w, "Next page: --after %s\n", cli.ShellQuote(v.Next))
	}
	fmt.Fprintf(w, "Follow changes with coordd lease watch --from %s\n", v.At)
}

func newLeaseQueue() *cobra.Command {
	var (
		conn cli.ClientFlags
		out  cli.Output
	)
	cmd := &cobra.Command{
		Use:   "queue NAME",
		Short: "List the waiters for a lease",
		Long: `Lists the waiters for lease NAME in queue order. Waiting times restart when the
leader changes.`,
		Example: `  coordd lease queue nightly
  coordd lease queue nightly -o json | jq -r '.waiters[0].id'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var waiters []leases.Waiter
			err := conn.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) (err error) {
				waiters, err = c.Queue(ctx, args[0])
				return err
			})
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), viewQueue(args[0], waiters))
		},
		ValidArgsFunction: cli.CompleteLease,
	}
	conn.Register(cmd.Flags())
	out.Register(cmd)
	return cmd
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
	cli.WriteTable(w, "POSITION\tWAITER\tWAITING\tID", len(v.Waiters), func(i int) []string {
		x := v.Waiters[i]
		return []string{strconv.Itoa(x.Position), x.Owner.String(), (time.Duration(x.WaitingMS) * time.Millisecond).String(), x.ID.String()}
	})
}
