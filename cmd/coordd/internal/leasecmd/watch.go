package leasecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
)

func newLeaseWatch() *cobra.Command {
	var (
		op     cli.ClientCall
		from   cli.PositionFlag
		listed bool
	)

	cmd := &cobra.Command{
		Use:   "watch [PREFIX]",
		Short: "Stream lease changes",
		Long: `Prints each change to the leases whose names start with PREFIX, in order. It
resumes after member failures without gaps. If the changes it needs have been
discarded, it exits with 66. Restart it with --list in that case.

Names in a domain need their own watch, with a PREFIX such as @jobs or @jobs/4.`,
		Example: `  coordd lease watch
  coordd lease watch billing/ --list -o json
  coordd lease watch --from 1/1234 -o json`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if listed && from != (cli.PositionFlag{}) {
				return cli.Usagef("--list and --from are mutually exclusive")
			}
			backend, err := op.Dial()
			if err != nil {
				return err
			}
			defer backend.Close()
			c := client.New(&warningBackend{Backend: backend, stderr: cmd.ErrOrStderr()})
			defer c.Close(cmd.Context())
			f := &watcher{
				timeout: op.Timeout, prefix: leasePrefix(args), at: leases.Position(from),
				print: cli.PrintLines[ChangeView](cmd.OutOrStdout(), op.JSON()),
			}
			return f.run(cmd.Context(), c, listed)
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	cmd.Flags().BoolVar(&listed, "list", false, "first print the held leases")
	cmd.Flags().Var(&from, "from", "position to start from (default: now)")
	return op.Register(cmd)
}

// watcher prints lease changes. It is not safe for concurrent use.
type watcher struct {
	timeout time.Duration // limits the initial search for a node
	prefix  string
	at      leases.Position // the last printed position; zero starts now
	print   func(ChangeView) error

	started bool // the first batch has arrived
}

// run never returns nil.
func (w *watcher) run(ctx context.Context, c *client.Client, listed bool) error {
	if listed {
		if err := w.list(ctx, c); err != nil {
			return err
		}
	}

	ctx, search, end := cli.WithIdleTimeout(ctx, w.timeout)
	defer end()
	for batch, err := range c.Watch(ctx, w.prefix, client.From(w.at)) {
		if errors.Is(err, leases.ErrMissed) {
			err = fmt.Errorf("%w (%s --list)", err, watchCommand(w.prefix))
		}
		if err == nil {
			search.Stop()
			err = w.printBatch(batch)
		}
		if err != nil {
			return err
		}
	}
	return context.Cause(ctx)
}

// list prints the held leases and sets the watch's starting position.
func (w *watcher) list(ctx context.Context, c *client.Client) error {
	l := lister{client: c}
	if err := l.list(ctx, w.prefix, w.timeout); err != nil {
		return err
	}

	w.at = l.page.At
	for _, s := range l.page.Leases {
		err := w.print(ChangeView{
			Kind: "held", Name: s.Name, Token: s.Token, Owner: &s.Owner,
			TTLMS: uint32(s.TTL / time.Millisecond), Attributes: s.Attributes,
			AcquiredAt: cli.OptionalTime(s.AcquiredAt),
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *watcher) printBatch(b leases.Batch) error {
	if !w.started {
		w.started = true
		if err := w.print(ChangeView{At: b.At.String(), Kind: "watching"}); err != nil {
			return err
		}
		w.at = b.At
	}

	for i, c := range b.Changes {
		at := w.at // the epoch of positions within a batch is unknown
		if i == len(b.Changes)-1 {
			at = b.At
		}
		if err := w.print(ViewChange(c, at)); err != nil {
			return err
		}
	}

	w.at = b.At
	return nil
}

// warningBackend prints a warning when an established watch stays disconnected.
type warningBackend struct {
	leases.Backend
	stderr io.Writer

	mu      sync.Mutex // guards the fields below; a canceled watch can overlap the next one
	started bool
	outage  cli.Outage
}

func (w *warningBackend) Watch(
	ctx context.Context, prefix string, from leases.Position, on func(leases.Batch) error,
) error {
	err := w.Backend.Watch(ctx, prefix, from, func(b leases.Batch) error {
		w.observe(nil)
		return on(b)
	})
	if ctx.Err() != nil {
		err = &leases.UnavailableError{Reason: "the watch timed out"}
	}
	w.observe(err)
	return err
}

// observe records a watch error, or nil for a batch.
func (w *warningBackend) observe(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.started = w.started || err == nil
	if w.outage.ShouldWarn(err) && w.started {
		fmt.Fprintf(w.stderr, "coordd: %v; retrying\n", err)
	}
}

// ChangeView is one line of lease watch.
type ChangeView struct {
	At         string        `json:"at,omitempty"`
	Kind       string        `json:"kind"`
	Revision   uint64        `json:"revision,omitempty"`
	Name       string        `json:"name,omitempty"`
	Token      tokens.Token  `json:"token,omitzero"`
	NextToken  tokens.Token  `json:"next_token,omitzero"`
	Free       bool          `json:"free,omitempty"`
	Owner      *leases.Owner `json:"owner,omitempty"`
	AcquiredAt *time.Time    `json:"acquired_at,omitempty"`
	TTLMS      uint32        `json:"ttl_ms,omitempty"`
	Attributes []byte        `json:"attributes,omitempty"`
}

func ViewChange(c leases.Change, at leases.Position) ChangeView {
	return ChangeView{
		At: at.String(), Kind: c.Kind.String(), Revision: c.Revision, Name: c.Name, Token: c.Token, NextToken: c.Next,
		Free:  c.Free,
		Owner: &c.Owner, TTLMS: uint32(c.TTL / time.Millisecond), Attributes: c.Attributes,
		AcquiredAt: cli.OptionalTime(c.AcquiredAt),
	}
}

func (v ChangeView) WriteText(w io.Writer) {
	if v.Name == "" {
		fmt.Fprintf(w, "%s from %s\n", v.Kind, v.At)
		return
	}
	fmt.Fprintln(w, v.Text())
}

func (v ChangeView) Text() string {
	token := v.Token.String()
	if v.NextToken != 0 {
		token += " to " + v.NextToken.String()
	}
	free := ""
	if v.Free {
		free = ", free"
	}
	return fmt.Sprintf("%-11s  %s  token %s  %v%s", v.Kind, v.Name, token, v.Owner, free)
}
