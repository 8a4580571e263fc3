package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

func newEvents() *cobra.Command {
	var (
		conn       connection
		out        output
		follow     bool
		concurrent bool
	)
	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show what has happened in the cluster, on all sides",
		Long: `Prints what nodes have noted in the topic coordd/journal (changes of authority, grants
by the arbiter's registers, checkpoints refused since their token was stale), the changes
of leases that one node remembers, and the checkpoints that are in conflict; one line
each. Each node notes a change of authority as it sees it, so there is a line for each.
With --follow it prints what happens from now on, until it is stopped.

The order is causal where it is known: nothing in the journal comes before what its node
had read there, and the changes of leases are in their own order. What knew nothing of
each other, and the three among each other, are by the clocks of the nodes, which is for
people only: a clock may be wrong. A change of a lease but its grant has no time: it
comes after the one before it. With --follow lines come as they are told.

With --concurrent a line says with which of the lines before it, from other sites, it is
concurrent: neither side had heard of the other. In a --follow for longer than messages
are kept it may name too many. What a node did not pass on before it died is missing; the
changes of leases are missing too, which is said, where no node hears a leader.

With -o json each line is an object with the fields source (journal, lease or checkpoint),
kind, id (in the journal publisher:count, of a lease the revision, of a conflict its
version), at, node, site, and one of noted (as its node has written it), change (as
coordd lease watch), conflict (as coordd checkpoint list) and missed (how many were
forgotten); with --concurrent also concurrent [{node, site, from, to}].`,
		Example: `  coordd events
  coordd events --concurrent
  coordd events --follow -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := conn.dial()
			if err != nil {
				return err
			}
			defer c.Close()
			e := &events{conn: c, timeout: conn.timeout, stderr: cmd.ErrOrStderr(), print: printLines[eventView](cmd.OutOrStdout(), out.json())}
			if concurrent {
				e.seen = seen{}
			}
			if follow {
				return e.follow(cmd.Context())
			}
			return e.history(cmd.Context())
		},
	}
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "print what happens from now on")
	cmd.Flags().BoolVar(&concurrent, "concurrent", false, "say what is concurrent with what, across sites")
	conn.register(cmd.Flags())
	out.register(cmd)
	return cmd
}

// events prints what has happened, or happens.
type events struct {
	conn    *transport.Conn
	timeout time.Duration // of --timeout
	stderr  io.Writer

	mu    sync.Mutex // guards what follows
	print func(eventView) error
	seen  seen // nil: nobody asks what is concurrent
}

// tell prints one event.
func (e *events) tell(v eventView) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.seen != nil {
		v.Concurrent = e.seen.concurrent(v)
	}
	return e.print(v)
}

// history prints what is remembered.
func (e *events) history(ctx context.Context) error {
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
		fmt.Fprintf(e.stderr, "coordd: the changes of leases are not told: %s\n", oneLine(err))
	}
	for _, v := range byTime(causally(journal), changes, conflicts) {
		if err := e.tell(v); err != nil {
			return err
		}
	}
	return nil
}

// journal is what nodes have noted, as one of them has it.
func (e *events) journal(ctx context.Context) (all []eventView, err error) {
	s := subscriber{topic: topics.Journal, timeout: e.timeout, stderr: e.stderr}
	err = s.run(ctx, e.conn, func(m topics.Event) error {
		all = append(all, viewNoted(m))
		return nil
	})
	return all, err
}

// conflicts is the checkpoints that are in conflict, as one node knows them.
func (e *events) conflicts(ctx context.Context) (all []eventView, err error) {
	for l := (checkpoints.ListRequest{Limit: checkpoints.MaxPage}); ; {
		var page checkpoints.Page
		err := untilAnswered(ctx, e.timeout, "--timeout", func(ctx context.Context) (err error) {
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
		if l.After = page.Next; l.After == (checkpoints.Key{}) {
			return all, nil
		}
	}
}

// errEnough ends a watch that has told all that was asked for.
var errEnough = errors.New("enough")

// changes is the changes of leases that a node remembers. Where none hears a leader there
// is nothing to wait for: the registers keep no history.
func (e *events) changes(ctx context.Context) (all []eventView, err error) {
	ctx, cancel := patiently(ctx)
	defer cancel()
	var newest leases.Position
	err = e.conn.Watch(ctx, "", leases.Position{}, func(b leases.Batch) error {
		newest = b.At
		return errEnough
	})
	if !errors.Is(err, errEnough) {
		return nil, err
	}
	first := leases.Position{Epoch: 1, Revision: 1} // by which nothing was granted yet
	all, err = e.changesBetween(ctx, first, newest)
	if missed, ok := errors.AsType[*leases.MissedError](err); ok {
		if first = missed.Oldest; first.Epoch == 0 { // all is remembered, from a later epoch on
			first = leases.Position{Epoch: newest.Epoch, Revision: 1}
		}
		all, err = e.changesBetween(ctx, first, newest)
	}
	return all, err
}

func (e *events) changesBetween(ctx context.Context, first, last leases.Position) (all []eventView, err error) {
	err = e.conn.Watch(ctx, "", first, func(b leases.Batch) error {
		for _, c := range b.Changes {
			all = append(all, viewLease(c))
		}
		if before(b.At, last) {
			return nil
		}
		return errEnough
	})
	if errors.Is(err, errEnough) {
		err = nil
	}
	return all, err
}

func before(p, q leases.Position) bool {
	return p.Epoch < q.Epoch || p.Epoch == q.Epoch && p.Revision < q.Revision
}

// follow prints what happens, as it is told. It never returns nil.
func (e *events) follow(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var running sync.WaitGroup
	for _, part := range []func(context.Context) error{e.followJournal, e.followChanges, e.followConflicts} {
		running.Go(func() { cancel(part(ctx)) })
	}
	running.Wait()
	return context.Cause(ctx)
}

func (e *events) followJournal(ctx context.Context) error {
	s := subscriber{topic: topics.Journal, follow: true, timeout: e.timeout, stderr: e.stderr}
	err := untilAnswered(ctx, e.timeout, "--timeout", func(ctx context.Context) error {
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
	return s.run(ctx, e.conn, func(m topics.Event) error { return e.tell(viewNoted(m)) })
}

func (e *events) followChanges(ctx context.Context) error {
	c := client.New(e.conn)
	defer c.Close(ctx)
	for {
		var err error
		for b, failed := range c.Watch(ctx, "") {
			for _, change := range b.Changes {
				failed = errors.Join(failed, e.tell(viewLease(change)))
			}
			if err = failed; err != nil {
				break
			}
		}
		if !errors.Is(err, leases.ErrMissed) {
			return err
		}
		fmt.Fprintln(e.stderr, "coordd: changes of leases were missed; going on from now")
	}
}

func (e *events) followConflicts(ctx context.Context) error {
	known := map[checkpoints.Key]string{} // the versions that are in conflict
	told := false                         // what there was at the beginning
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		err := e.conn.Checkpoints().Watch(ctx, "", func(v *checkpoints.View) error {
			pause = minPause
			if v == nil {
				told = true
				return nil
			}
			is := versionsOf(v.Others)
			if was := known[v.Key]; !told || is == was || is == "" {
				known[v.Key] = is
				return nil
			}
			known[v.Key] = is
			return e.tell(viewConflict(*v, -1))
		})
		if !again(err) || !sleep(ctx, pause) {
			return err
		}
	}
}

func versionsOf(all []checkpoints.Version) (s string) {
	for _, v := range all {
		s += v.Dot.String() + " "
	}
	return s
}
