package leasecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/retry"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

const defaultLabel = "a script"

const (
	// responseMargin extends --wait, to receive the rejection that names the holder.
	responseMargin = time.Second
	// undoTimeout limits a withdrawal. If the withdrawal fails, the lease expires.
	undoTimeout = 5 * time.Second
)

func newLeaseAcquire() *cobra.Command {
	var (
		conn       cli.ClientFlags
		out        cli.Output
		wait       cli.WaitFlag
		ttl        time.Duration
		session    cli.IDFlag
		attempt    cli.IDFlag
		label      string
		attributes string
	)

	cmd := &cobra.Command{
		Use:   "acquire NAME",
		Short: "Acquire a lease",
		Long: `Acquires lease NAME and prints the session and token that renew and release it.
The lease expires after --ttl unless you run coordd lease renew. If another client
holds it, the exit code is 75.`,
		Example: `  vars=$(coordd lease acquire nightly --ttl 1m --wait 10m -o shell) || exit
  eval "$vars"
  coordd lease acquire nightly --label backup -o json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			owner := parentOwner(label, conn.Site())
			if attempt.String() != "" { // a retry from another process must send the same request
				owner.PID = 0
			}
			c := &acquirer{
				session: leases.ID(session), attempt: leases.ID(attempt), ttlSet: cmd.Flags().Changed("ttl"),
				request: leases.AcquireRequest{Name: args[0], TTL: ttl, Owner: owner, Attributes: []byte(attributes)},
				timeout: conn.Timeout, wait: time.Duration(wait), stderr: cmd.ErrOrStderr(),
			}
			if err := c.validate(); err != nil {
				return err
			}
			backend, err := conn.DialToAcquire(c.stderr)
			if err != nil {
				return err
			}
			defer backend.Close()
			c.backend = backend
			return c.run(cmd.Context(), func(v AcquiredView) error { return out.Print(cmd.OutOrStdout(), v) })
		},
		ValidArgsFunction: cli.CompleteLease,
	}

	fs := cmd.Flags()
	fs.DurationVar(&ttl, "ttl", client.DefaultTTL, "lease lifetime without a renewal, from 1s to 5m")
	fs.Var(&wait, "wait", "how long to wait for the holder, or for an outage to end")
	fs.Var(&session, "session", "session to use (default: random)")
	fs.Var(&attempt, "attempt", "attempt to use or resume; it is never withdrawn (default: random)")
	fs.StringVar(&label, "label", defaultLabel, "`text` that describes the holder")
	fs.StringVar(&attributes, "attributes", "", "`text` to store with the lease, up to 512 bytes")
	conn.Register(fs)
	out.RegisterFormats(cmd, "text", "json", "shell")
	return cmd
}

// parentOwner describes the parent process, which is the real holder.
func parentOwner(label, site string) leases.Owner {
	owner := leases.Owner{Label: label, Site: site, PID: uint32(os.Getppid())}
	owner.Host, _ = os.Hostname() // for display only
	if len(owner.Host) > leases.MaxLabel {
		owner.Host = ""
	}
	return owner
}

// acquirer acquires one lease. Only onEvent may be called concurrently.
type acquirer struct {
	backend leases.Backend
	session leases.ID
	attempt leases.ID             // from --attempt; if zero, attempts are generated
	request leases.AcquireRequest // for the current attempt
	timeout time.Duration         // limits the search for a serving node, unless wait is longer
	wait    time.Duration

	ttlSet bool // otherwise a domain may lower the TTL

	stream       leases.Session // nil while disconnected
	maybeGranted bool           // the attempt may have been granted, or may still be
	sent         clock.Instant  // when the attempt was first sent, or 0
	deadline     clock.Instant  // until when the holder may consider the lease valid
	outage       cli.Outage
	checkedTTL   bool

	positions atomic.Uint64 // queue positions received

	mu     sync.Mutex // guards stderr
	stderr io.Writer
}

// validate generates the missing IDs and validates the request.
func (a *acquirer) validate() error {
	if !a.attempt.IsZero() && a.session.IsZero() {
		return cli.Usagef("--session (or %s) is required with --attempt", cli.EnvName("session"))
	}
	a.session = cmp.Or(a.session, leases.NewID())
	a.newAttempt()
	return a.request.Validate()
}

func (a *acquirer) newAttempt() {
	a.request.Attempt = cmp.Or(a.attempt, leases.NewID())
	a.sent = 0
	a.maybeGranted = false
}

// run acquires the lease and prints it. If either step fails, it withdraws the attempt.
func (a *acquirer) run(ctx context.Context, print func(AcquiredView) error) error {
	ctx, stop := cli.CancelOnSignal(ctx)
	defer stop()
	defer a.disconnect()
	grant, err := a.acquire(ctx)
	if ctx.Err() != nil { // possibly after the grant
		err = context.Cause(ctx)
	}
	if err == nil {
		err = print(a.view(grant))
	}
	if err == nil {
		return nil
	}

	sig, signal := errors.AsType[*cli.SignalError](err)
	if signal {
		err = cli.Exit(128+int(sig.Signal), fmt.Errorf("interrupted by %s before lease %q was acquired",
			unix.SignalName(sig.Signal), a.request.Name))
	}
	if left := a.withdraw(ctx); left != nil {
		err = fmt.Errorf("%w; %w", err, left)
	}
	if signal && sig.Signal == unix.SIGINT {
		return cli.Interrupted(err)
	}
	return err
}

// acquire finds a serving node and sends the request until its outcome is known.
func (a *acquirer) acquire(ctx context.Context) (grant leases.Grant, err error) {
	search, cancel := cli.WithTimeout(ctx, a.timeout)
	defer cancel()
	if a.wait < a.timeout { // a longer --wait includes the search
		err = cli.Retry(search, a.timeout, "--timeout", func(ctx context.Context) error {
			_, err := a.connect(ctx)
			return err
		})
		if err != nil && !a.waitsForCapacity(err) {
			return grant, err
		}
	}
	if a.wait == 0 {
		ctx = search
	}

	limit := a.timeout
	flag := "--timeout"
	end := clock.System().Now()
	if a.wait > 0 {
		limit, flag, end = a.wait, "--wait", end.Add(a.wait)
		limit = max(limit, limit+responseMargin) // Forever would overflow
	}

	refusals := 0
	err = cli.Retry(ctx, limit, flag, func(ctx context.Context) error {
		s, err := a.connect(ctx)
		if err == nil {
			grant, err = a.send(ctx, s, end)
		}
		if a.waitsForCapacity(err) {
			if deadline, _ := ctx.Deadline(); leases.IsClientLimit(err) {
				if refusals == 0 {
					a.infof("%v; retrying", err)
				}
				cli.Sleep(ctx, retry.Refused(refusals, time.Until(deadline)))
				refusals++
			}
			err = errs.Recast(err, leases.ErrExhausted, leases.ErrUnavailable)
		} else if cli.Retryable(err) {
			a.disconnect() // the next try may pick another node
		}
		if a.outage.ShouldWarn(err) && refusals == 0 {
			a.infof("%v; retrying", err)
		}
		return err
	})
	return grant, err
}

func (a *acquirer) waitsForCapacity(err error) bool {
	return a.wait > 0 && errors.Is(err, leases.ErrExhausted)
}

// connect returns the open stream, or opens one. It warns of a short TTL the first time.
func (a *acquirer) connect(ctx context.Context) (s leases.Session, err error) {
	if a.stream == nil {
		a.stream, err = a.backend.Open(ctx, a.session, leases.DomainOf(a.request.Name), a.onEvent)
	}
	if err == nil {
		err = cli.CheckAddrs(ctx, a.backend)
	}
	if err == nil && !a.checkedTTL {
		a.checkedTTL = true
		if !a.ttlSet {
			a.request.TTL = a.stream.Info().DefaultTTL(leases.DomainOf(a.request.Name))
		}
		if warning := cli.TTLWarning(a.stream.Info(), a.request.TTL, 0); warning != "" {
			a.infof("%s", warning)
		}
	}
	return a.stream, err
}

func (a *acquirer) disconnect() {
	if a.stream != nil {
		a.stream.Close()
		a.stream = nil
	}
}

// send sends the request, which may wait in the queue until end. It resends a queued request
// periodically, which keeps its position and detects a node that no longer responds.
func (a *acquirer) send(ctx context.Context, s leases.Session, end clock.Instant) (leases.Grant, error) {
	a.sent = cmp.Or(a.sent, clock.System().Now())
	for resent := false; ; resent = true {
		req := a.request
		positions := a.positions.Load()
		if left := end.Sub(clock.System().Now()); a.wait == leases.Forever {
			req.Wait = leases.Forever
		} else if left > 0 {
			req.Wait = max(left.Truncate(time.Millisecond), time.Millisecond)
		}
		one, cancel := cli.WithRequestTimeout(ctx)
		grant, err := s.Acquire(one, req)
		timedOut := errors.Is(err, leases.ErrUnknownOutcome) && one.Err() != nil && ctx.Err() == nil
		cancel()
		if timedOut && a.positions.Load() > positions {
			continue
		}
		unknown := errors.Is(err, leases.ErrUnknownOutcome) || resent && !errors.Is(err, leases.ErrHeld)
		a.maybeGranted = a.maybeGranted || err == nil || unknown
		if err != nil {
			return grant, err
		}
		return grant, a.confirm(ctx, s, grant)
	}
}

// confirm ensures that at least half of the TTL remains, and renews the lease if that is in doubt.
// The TTL counts from the attempt's first request, whose time is unknown with --attempt.
func (a *acquirer) confirm(ctx context.Context, s leases.Session, grant leases.Grant) error {
	valid := leases.SubDrift(a.request.TTL)
	now := clock.System().Now()
	a.deadline = a.sent.Add(valid)
	if !grant.Waited && a.attempt.IsZero() && a.deadline.Sub(now) >= valid/2 {
		return nil
	}

	ctx, cancel := cli.WithRequestTimeout(ctx)
	defer cancel()
	err := renew(ctx, s, leases.Ref{Name: a.request.Name, Token: grant.Token})
	a.deadline = now.Add(valid)
	switch {
	case errors.Is(err, leases.ErrNotHeld) && a.attempt.IsZero():
		_ = s.Withdraw(ctx, a.request.Name, a.request.Attempt) // an earlier request may still be in flight
		a.newAttempt()
		return errs.Errorf(leases.ErrUnavailable, "the lease ended before it was confirmed: %v", err)
	case err == nil && !clock.System().Now().Before(a.deadline):
		return fmt.Errorf("%w: the lease was confirmed too late", leases.ErrUnknownOutcome)
	}
	return err
}

// onEvent prints the queue position once.
func (a *acquirer) onEvent(e leases.Event) {
	if q, ok := e.(leases.Queued); ok && a.positions.Add(1) == 1 {
		a.infof("waiting for lease %q at position %d in the queue", q.Name, q.Position)
	}
}

func (a *acquirer) infof(format string, args ...any) {
	a.mu.Lock()
	defer a.mu.Unlock()
	fmt.Fprintf(a.stderr, "coordd: "+format+"\n", args...)
}

// withdraw cancels a generated attempt that may have been granted. It returns an error if the lease
// may still be held.
func (a *acquirer) withdraw(ctx context.Context) error {
	switch {
	case !a.maybeGranted:
		return nil
	case !a.attempt.IsZero():
		return errors.New(
			"the attempt may have been granted: repeat it with the same --session and --attempt, or let it expire",
		)
	}

	err := cli.Retry(context.WithoutCancel(ctx), undoTimeout, "", func(ctx context.Context) error {
		s, err := a.connect(ctx)
		if err != nil {
			return err
		}
		one, cancel := cli.WithRequestTimeout(ctx)
		defer cancel()
		if err = s.Withdraw(one, a.request.Name, a.request.Attempt); cli.Retryable(err) {
			a.disconnect()
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("cannot withdraw the attempt, so the lease may stay held for up to %v",
			leases.AddDrift(a.request.TTL))
	}
	return nil
}

func (a *acquirer) view(g leases.Grant) AcquiredView {
	return AcquiredView{
		Ref:        leases.Ref{Name: a.request.Name, Token: g.Token},
		Session:    a.session,
		Proof:      g.Proof.String(),
		Attempt:    a.request.Attempt,
		TTLMS:      uint32(a.request.TTL / time.Millisecond),
		ValidMS:    max(a.deadline.Sub(clock.System().Now()), 0).Milliseconds(),
		Waited:     g.Waited,
		AcquiredAt: cli.OptionalTime(g.AcquiredAt),
	}
}

// AcquiredView is the output of lease acquire.
type AcquiredView struct {
	leases.Ref
	Session    leases.ID  `json:"session"`
	Proof      string     `json:"proof"`
	Attempt    leases.ID  `json:"attempt"`
	TTLMS      uint32     `json:"ttl_ms"`
	ValidMS    int64      `json:"valid_ms"`
	Waited     bool       `json:"waited"`
	AcquiredAt *time.Time `json:"acquired_at,omitempty"`
}

func (v AcquiredView) WriteText(w io.Writer) {
	cli.WriteFields(w,
		"lease", v.Name,
		"session", v.Session.String(),
		"token", v.Token.String(),
		"proof", v.Proof,
		"attempt", v.Attempt.String(),
		"valid for", fmt.Sprintf("%v unless renewed (TTL %v)", time.Duration(v.ValidMS)*time.Millisecond,
			cli.Milliseconds(v.TTLMS)))
}

// WriteShell omits the attempt, because the next acquire would reuse it from the environment.
func (v AcquiredView) WriteShell(w io.Writer) {
	fmt.Fprintf(w, "export COORDD_LEASE=%s\n", cli.ShellQuote(v.Name))
	fmt.Fprintf(w, "export %s=%v\n", cli.EnvName("session"), v.Session)
	fmt.Fprintf(w, "export %s=%v\n", cli.EnvName("token"), v.Token)
	fmt.Fprintf(w, "export %s=%v\n", cli.EnvName("proof"), v.Proof)
}
