package statecmd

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
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// NewEvents returns the events command.
func NewEvents() *cobra.Command {
	var (
		op         cli.ClientCall
		follow     bool
		concurrent bool
	)

	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show cluster events from all sites",
		Long: `Prints authority changes, lease changes, job controls, rejected checkpoints and
checkpoint conflicts. Events are in causal order where it is known, or else by time.`,
		Example: `  coordd events
  coordd events --concurrent
  coordd events --follow -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := op.Dial()
			if err != nil {
				return err
			}
			defer c.Close()
			e := &eventPrinter{
				conn: c, timeout: op.Timeout, stderr: cmd.ErrOrStderr(),
				print: cli.PrintLines[EventView](cmd.OutOrStdout(), op.JSON()),
			}
			if concurrent {
				e.seen = printedSpans{}
			}
			if follow {
				return e.follow(cmd.Context())
			}
			return e.history(cmd.Context())
		},
	}

	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "stream new events")
	cmd.Flags().BoolVar(&concurrent, "concurrent", false, "mark events that were concurrent at different sites")
	return op.Register(cmd)
}

// eventPrinter prints past or live events.
type eventPrinter struct {
	conn    *transport.Conn
	timeout time.Duration // from --timeout
	stderr  io.Writer

	mu    sync.Mutex // guards the fields below
	print func(EventView) error
	seen  printedSpans // nil without --concurrent
}

func (e *eventPrinter) emit(v EventView) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.seen != nil {
		v.Concurrent = e.seen.concurrent(v)
	}
	return e.print(v)
}

// history prints the events that the cluster retains.
func (e *eventPrinter) history(ctx context.Context) error {
	journal, err := e.journal(ctx)
	if err != nil {
		return err
	}

	conflicts, err := e.conflicts(ctx)
	if err != nil {
		return err
	}

	changes, err := e.changes(ctx)
	if err != nil {
		fmt.Fprintf(e.stderr, "coordd: skipping lease changes: %s\n", errs.OneLine(err))
	}

	for _, v := range insertChanges(mergeByTime(sortCausally(journal), conflicts), changes) {
		if err := e.emit(v); err != nil {
			return err
		}
	}
	return nil
}

// journal reads one node's copy of the journal.
func (e *eventPrinter) journal(ctx context.Context) (all []EventView, err error) {
	s := subscriber{topic: topics.Journal, timeout: e.timeout, stderr: e.stderr}
	err = s.run(ctx, e.conn, func(m topics.Event) error {
		all = append(all, viewEntry(m))
		return nil
	})
	return all, err
}

// conflicts lists one node's checkpoints that have siblings.
func (e *eventPrinter) conflicts(ctx context.Context) (all []EventView, err error) {
	for l := (checkpoints.ListRequest{Limit: checkpoints.MaxPage}); ; {
		var page checkpoints.Page
		err := cli.Retry(ctx, e.timeout, "--timeout", func(ctx context.Context) (err error) {
			page, err = e.conn.Checkpoints().List(ctx, l)
			return err
		})
		if err != nil {
			return nil, err
		}
		for _, found := range page.Entries {
			if len(found.View.Others) > 0 {
				all = append(all, viewConflict(found.View, found.Bytes))
			}
		}
		l.After = page.Next
		if l.After == (checkpoints.Key{}) {
			return all, nil
		}
	}
}

// errWatchDone stops a watch that has delivered all that is needed.
var errWatchDone = errors.New("watch is done")

// changes returns the lease changes that a node retains. It does not wait for a leader, because
// fallback mode keeps no history.
func (e *eventPrinter) changes(ctx context.Context) (all []EventView, err error) {
	ctx, cancel := cli.WithRequestTimeout(ctx)
	defer cancel()
	var newest leases.Position
	err = e.conn.Watch(ctx, "", leases.Position{}, func(b leases.Batch) error {
		newest = b.At
		return errWatchDone
	})
	if !errors.Is(err, errWatchDone) {
		return nil, err
	}

	first := leases.Position{Epoch: 1, Revision: 1} // before the first grant
	all, err = e.changesBetween(ctx, first, newest)
	if missed, ok := errors.AsType[*leases.MissedError](err); ok {
		first = missed.Oldest
		if first.Epoch == 0 { // the history is complete but starts in a later epoch
			first = leases.Position{Epoch: newest.Epoch, Revision: 1}
		}
		all, err = e.changesBetween(ctx, first, newest)
	}
	return all, err
}

func (e *eventPrinter) changesBetween(ctx context.Context, first, last leases.Position) (all []EventView, err error) {
	err = e.conn.Watch(ctx, "", first, func(b leases.Batch) error {
		for _, c := range b.Changes {
			all = append(all, viewLease(c, first.Epoch))
		}
		if before(b.At, last) {
			return nil
		}
		return errWatchDone
	})
	if errors.Is(err, errWatchDone) {
		err = nil
	}
	return all, err
}

func before(p, q leases.Position) bool {
	return p.Epoch < q.Epoch || p.Epoch == q.Epoch && p.Revision < q.Revision
}

// follow prints events as they arrive. It never returns nil.
func (e *eventPrinter) follow(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var running sync.WaitGroup
	for _, part := range []func(context.Context) error{e.followJournal, e.followChanges, e.followConflicts} {
		running.Go(func() { cancel(part(ctx)) })
	}
	running.Wait()
	return context.Cause(ctx)
}

func (e *eventPrinter) followJournal(ctx context.Context) error {
	s := subscriber{topic: topics.Journal, follow: true, timeout: e.timeout, stderr: e.stderr}
	err := cli.Retry(ctx, e.timeout, "--timeout", func(ctx context.Context) error {
		all, err := e.conn.Topics().Topics(ctx, topics.Journal)
		for _, t := range all {
			if t.Name == topics.Journal {
				s.at = t.Has
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	return s.run(ctx, e.conn, func(m topics.Event) error { return e.emit(viewEntry(m)) })
}

func (e *eventPrinter) followChanges(ctx context.Context) error {
	c := client.New(e.conn)
	defer c.Close(ctx)
	for {
		var err error
		for b, failed := range c.Watch(ctx, "") {
			for _, change := range b.Changes {
				failed = errors.Join(failed, e.emit(viewLease(change, 0)))
			}
			if err = failed; err != nil {
				break
			}
		}
		if !errors.Is(err, leases.ErrMissed) {
			return err
		}
		fmt.Fprintln(e.stderr, "coordd: some lease changes were missed; continuing from now")
	}
}

func (e *eventPrinter) followConflicts(ctx context.Context) error {
	known := map[checkpoints.Key]string{} // conflicting versions by key
	started := false                      // the initial state has arrived
	return watchCheckpoints(ctx, e.conn, "", func(v *checkpoints.View) error {
		if v == nil {
			started = true
			return nil
		}
		previous := known[v.Key]
		current := versionsOf(v.Others)
		known[v.Key] = current
		if !started || current == previous || current == "" {
			return nil
		}
		return e.emit(viewConflict(*v, -1))
	})
}

func versionsOf(all []checkpoints.Version) (s string) {
	for _, v := range all {
		s += v.Dot.String() + " "
	}
	return s
}
