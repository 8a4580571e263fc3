package leasecmd

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
)

// scripted is a Backend and its only Session. Each method returns its scripted results in order,
// and then a default.
type scripted struct {
	leases.Backend // nil; the other methods are not called
	leases.Session

	mu       sync.Mutex // guards the fields below
	calls    []string
	opens    []error
	acquires []func(context.Context, leases.AcquireRequest) (leases.Grant, error)
	renewals []error
	reclaims []error
	pages    []leases.Page
	watches  []func(leases.Position, func(leases.Batch) error) error
}

func (s *scripted) note(call string, args ...any) {
	s.calls = append(s.calls, strings.TrimSpace(call+" "+fmt.Sprintln(args...)))
}

// next pops the first element of a list.
func next[T any](list *[]T) (first T, ok bool) {
	if len(*list) > 0 {
		first, *list, ok = (*list)[0], (*list)[1:], true
	}
	return first, ok
}

func (s *scripted) Open(context.Context, leases.ID, string, func(leases.Event)) (leases.Session, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err, ok := next(&s.opens); ok && err != nil {
		return nil, err
	}
	return s, nil
}

func (s *scripted) Info() leases.Info { return leases.Info{} }

func (s *scripted) Close() error { return nil }

func (s *scripted) Acquire(ctx context.Context, c leases.AcquireRequest) (leases.Grant, error) {
	s.mu.Lock()
	s.note("acquire", c.Attempt)
	resp, ok := next(&s.acquires)
	s.mu.Unlock()
	if !ok {
		return leases.Grant{Token: 7}, nil
	}
	return resp(ctx, c)
}

func (s *scripted) Renew(_ context.Context, held []leases.Ref) ([]error, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("renew", held[0].Token)
	err, _ := next(&s.renewals)
	if err != nil && !errors.Is(err, leases.ErrNotHeld) && !errors.Is(err, leases.ErrGrace) {
		return nil, err
	}
	return []error{err}, nil
}

func (s *scripted) Reclaim(_ context.Context, epoch uint32, held []leases.ReclaimRequest) ([]error, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("reclaim", epoch, held[0].Token, held[0].TTL)
	err, _ := next(&s.reclaims)
	return []error{err}, nil
}

func (s *scripted) Withdraw(_ context.Context, _ string, attempt leases.ID) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("withdraw", attempt)
	return nil
}

func (s *scripted) List(_ context.Context, prefix, after string, limit int) (leases.Page, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("list", prefix, after, limit)
	page, ok := next(&s.pages)
	if !ok {
		return page, leases.ErrNoQuorum
	}
	return page, nil
}

func (s *scripted) Watch(_ context.Context, _ string, from leases.Position, on func(leases.Batch) error) error {
	s.mu.Lock()
	s.note("watch", from)
	watch, ok := next(&s.watches)
	s.mu.Unlock()
	if ok {
		return watch(from, on)
	}
	return &leases.MissedError{From: from, Newest: leases.Position{Epoch: from.Epoch + 1}}
}

// kinds returns the recorded calls without their arguments.
func (s *scripted) kinds() string {
	var kinds []string
	for _, c := range s.calls {
		kind, _, _ := strings.Cut(c, " ")
		kinds = append(kinds, kind)
	}
	return strings.Join(kinds, " ")
}

func returning(g leases.Grant, err error) func(context.Context, leases.AcquireRequest) (leases.Grant, error) {
	return func(context.Context, leases.AcquireRequest) (leases.Grant, error) { return g, err }
}

func TestAcquireRetriesConfirmsAndWithdraws(t *testing.T) {
	var (
		unknown  = fmt.Errorf("%w: the connection broke", leases.ErrUnknownOutcome)
		held     = &leases.HeldError{Name: "job", Holder: leases.Owner{Label: "other"}}
		notHeld  = &leases.NotHeldError{Name: "job", Token: 7, Reason: leases.ReasonExpired}
		granted  = leases.Grant{Token: 7, AcquiredAt: time.UnixMilli(1767323045000)}
		waited   = leases.Grant{Token: 7, Waited: true}
		failedIO = errors.New("no space left")
	)
	type results = []func(context.Context, leases.AcquireRequest) (leases.Grant, error)
	for _, c := range []struct {
		name     string
		cluster  *scripted
		change   func(*acquirer)
		print    error
		code     int
		wantText string
		calls    string // defaults to one acquire
	}{
		{name: "granted"},
		{name: "after elections", cluster: &scripted{opens: []error{leases.ErrNoQuorum, &leases.NotLeaderError{}}}},
		{name: "waited", cluster: &scripted{acquires: results{returning(waited, nil)}}, calls: "acquire renew"},
		{
			name: "late", change: func(c *acquirer) { c.sent = clock.System().Now().Add(-c.request.TTL * 3 / 4) },
			calls: "acquire renew",
		},
		{
			name: "confirmation response lost", calls: "acquire renew acquire renew",
			cluster: &scripted{
				acquires: results{returning(waited, nil), returning(waited, nil)}, renewals: []error{unknown},
			},
		},
		{
			name: "expired before the confirmation", calls: "acquire renew withdraw acquire",
			cluster: &scripted{acquires: results{returning(waited, nil)}, renewals: []error{notHeld}},
		},
		{
			name: "expired before the confirmation with --attempt", calls: "acquire renew", code: cli.ExitLost,
			wantText: "expired",
			cluster:  &scripted{acquires: results{returning(waited, nil)}, renewals: []error{notHeld}},
			change:   func(c *acquirer) { c.attempt = leases.ID{1} },
		},
		{
			name: "--attempt is always confirmed", calls: "acquire renew",
			change: func(c *acquirer) { c.attempt = leases.ID{1} },
		},
		{
			name: "response lost", cluster: &scripted{acquires: results{returning(granted, unknown)}},
			calls: "acquire acquire",
		},
		{
			name: "held", cluster: &scripted{acquires: results{returning(granted, held)}}, code: cli.ExitHeld,
			wantText: "other",
		},
		{
			name: "held after a lost response", calls: "acquire acquire withdraw", code: cli.ExitHeld,
			cluster: &scripted{acquires: results{returning(granted, unknown), returning(granted, held)}},
		},
		{
			name: "limit reached", cluster: &scripted{
				acquires: results{returning(granted, &leases.ExhaustedError{Resource: "waiters"})},
			}, code: cli.ExitUnavailable, wantText: "waiters",
		},
		{
			name: "--wait waits for capacity", calls: "acquire acquire", cluster: &scripted{
				acquires: results{returning(granted, &leases.ExhaustedError{Resource: "waiters"})},
			}, change: func(c *acquirer) { c.wait = time.Minute },
		},
		{
			name: "--wait waits for a domain", change: func(c *acquirer) { c.wait = time.Minute },
			cluster: &scripted{opens: []error{&leases.ExhaustedError{Resource: "domains"}}},
		},
		{
			name:    "--wait outlasts the timeout in an outage",
			change:  func(c *acquirer) { c.timeout, c.wait = time.Millisecond, time.Minute },
			cluster: &scripted{opens: []error{leases.ErrUnavailable, leases.ErrNoQuorum}},
		},
		{
			name: "grace period ends", calls: "acquire acquire",
			cluster: &scripted{
				acquires: results{returning(granted, &leases.GraceError{Epoch: 2, Remaining: time.Second})},
			},
		},
		{
			name: "grace period outlasts the timeout", calls: "acquire", code: cli.ExitUnavailable,
			wantText: "epoch 2: new grants resume within 1m0s",
			cluster: &scripted{
				acquires: results{returning(granted, &leases.GraceError{Epoch: 2, Remaining: time.Minute})},
			},
			change: func(c *acquirer) { c.timeout = 10 * time.Millisecond },
		},
		{
			name: "not printed", cluster: &scripted{acquires: results{returning(granted, nil)}}, print: failedIO,
			calls: "acquire withdraw", code: cli.ExitInternal, wantText: "no space left",
		},
		{
			name: "not printed with --attempt", print: failedIO, code: cli.ExitInternal,
			wantText: "repeat it with the same --session",
			calls:    "acquire renew", change: func(c *acquirer) { c.attempt = leases.ID{1} },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			cluster := cmp.Or(c.cluster, &scripted{})
			a := &acquirer{
				ttlSet:  true,
				backend: cluster, session: leases.ID{9}, timeout: 20 * time.Second, stderr: new(bytes.Buffer),
				request: leases.AcquireRequest{Name: "job", TTL: time.Minute},
			}
			if err := a.validate(); err != nil {
				t.Fatal(err)
			}
			if c.change != nil {
				c.change(a)
			}
			var view AcquiredView
			err := a.run(t.Context(), func(v AcquiredView) error { view = v; return c.print })
			if got := cli.ExitCode(err); got != c.code || err != nil && !strings.Contains(err.Error(), c.wantText) {
				t.Errorf("got code %d (%v), want %d and %q", got, err, c.code, c.wantText)
			}
			if c.calls == "" {
				c.calls = "acquire"
			}
			if got := cluster.kinds(); got != c.calls {
				t.Errorf("got calls %q, want %q", got, c.calls)
			}
			valid := time.Duration(view.ValidMS) * time.Millisecond
			if err == nil && (view.Token != 7 || view.Session != leases.ID{9} || view.Attempt.IsZero() ||
				valid < 29*time.Second || valid >= time.Minute) {
				t.Errorf("got %+v, want a lease that is valid for most of its TTL", view)
			}
		})
	}
}

func TestWaitingAcquireLeavesSilentNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cluster := &scripted{}
		a := &acquirer{
			ttlSet:  true,
			backend: cluster, timeout: time.Minute, wait: time.Hour, stderr: new(bytes.Buffer),
			request: leases.AcquireRequest{Name: "job", TTL: time.Minute},
		}
		silent := func(ctx context.Context, _ leases.AcquireRequest) (leases.Grant, error) {
			<-ctx.Done()
			return leases.Grant{}, leases.ErrUnknownOutcome
		}
		queued := func(ctx context.Context, r leases.AcquireRequest) (leases.Grant, error) {
			a.onEvent(leases.Queued{Name: r.Name, Position: 1})
			return silent(ctx, r)
		}
		cluster.acquires = append(cluster.acquires, queued, queued, silent)
		start := time.Now()
		_, err := a.send(t.Context(), cluster, clock.System().Now().Add(a.wait))
		if took := time.Since(start); !cli.Retryable(err) || len(cluster.calls) != 3 || took != 6*time.Second {
			t.Errorf("got %v after %v and calls %q, want the third request to time out after 6s",
				err, took, cluster.kinds())
		}
	})
}

func TestRenewReclaimsOnlyWhenAllowed(t *testing.T) {
	grace := func(epoch uint32) error { return &leases.GraceError{Epoch: epoch, Remaining: time.Minute} }
	held := leases.Ref{Name: "job", Token: 7}
	claimed := &leases.ReclaimRequest{Ref: held, TTL: time.Minute}
	for _, c := range []struct {
		name    string
		cluster *scripted
		claimed *leases.ReclaimRequest
		want    error // nil: renewed
		grace   bool
		calls   string
	}{
		{name: "renewed", claimed: claimed, calls: "renew 7"},
		{
			name: "lost", claimed: claimed, cluster: &scripted{renewals: []error{&leases.NotHeldError{}}},
			want: leases.ErrNotHeld, calls: "renew 7",
		},
		{name: "without --reclaim", cluster: &scripted{renewals: []error{grace(2)}}, grace: true, calls: "renew 7"},
		{
			name: "reclaimed", claimed: claimed, cluster: &scripted{renewals: []error{grace(2)}},
			calls: "renew 7, reclaim 2 7 1m0s",
		},
		{
			name: "lost in the takeover", claimed: claimed, want: leases.ErrNotHeld, calls: "renew 7, reclaim 2 7 1m0s",
			cluster: &scripted{renewals: []error{grace(2)}, reclaims: []error{&leases.NotHeldError{}}},
		},
		{
			name: "another takeover", claimed: claimed, want: leases.ErrGrace, calls: "renew 7, reclaim 2 7 1m0s",
			cluster: &scripted{renewals: []error{grace(2)}, reclaims: []error{grace(4)}},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			cluster := cmp.Or(c.cluster, &scripted{})
			r := renewal{held: held, reclaim: c.claimed}
			err := r.call(t.Context(), cluster)
			if !errors.Is(err, c.want) || (r.grace != nil) != c.grace {
				t.Errorf("got %v and %v, want %v", err, r.grace, c.want)
			}
			got := strings.Join(cluster.calls, ", ")
			if got != c.calls || r.reclaimed != (err == nil && strings.Contains(got, "reclaim")) {
				t.Errorf("got %q and reclaimed %v, want %q", got, r.reclaimed, c.calls)
			}
		})
	}
}

// Retries share an attempt. An acquire that starts over uses a new one.
func TestAcquireAttempts(t *testing.T) {
	cluster := &scripted{acquires: []func(context.Context, leases.AcquireRequest) (leases.Grant, error){
		returning(leases.Grant{}, leases.ErrUnknownOutcome), returning(leases.Grant{Token: 7, Waited: true}, nil),
	}, renewals: []error{&leases.NotHeldError{}}}
	c := &acquirer{
		ttlSet:  true,
		backend: cluster, timeout: 20 * time.Second, request: leases.AcquireRequest{Name: "job", TTL: time.Minute},
	}
	if err := c.validate(); err != nil {
		t.Fatal(err)
	}
	if err := c.run(t.Context(), func(AcquiredView) error { return nil }); err != nil {
		t.Fatal(err)
	}
	attempt := func(i int) string { _, id, _ := strings.Cut(cluster.calls[i], " "); return id }
	if got, want := cluster.kinds(), "acquire acquire renew withdraw acquire"; got != want {
		t.Fatalf("got %q, want %q", got, want)
	}
	if attempt(0) != attempt(1) || attempt(1) != attempt(3) || attempt(3) == attempt(4) {
		t.Errorf("got %q, want the ended attempt withdrawn and replaced", cluster.calls)
	}
}

func TestCanceledAcquireIsWithdrawn(t *testing.T) {
	hang := func(ctx context.Context, _ leases.AcquireRequest) (leases.Grant, error) {
		<-ctx.Done()
		return leases.Grant{}, fmt.Errorf("%w: no response: %w", leases.ErrUnknownOutcome, context.Cause(ctx))
	}
	for _, c := range []struct {
		name     string
		sig      syscall.Signal // 0 for a timeout
		wait     time.Duration
		code     int
		wantText string
	}{
		{name: "too long", code: cli.ExitUnavailable, wantText: "gave up after 200ms (--timeout)"},
		{name: "waited for too long", wait: 10 * time.Millisecond, code: cli.ExitUnavailable, wantText: "--wait"},
		{
			name: "TERM", sig: syscall.SIGTERM, wait: leases.Forever, code: 143,
			wantText: "SIGTERM before lease \"job\" was acquired",
		},
		{name: "INT", sig: syscall.SIGINT, wait: leases.Forever, code: 130, wantText: "SIGINT"},
	} {
		t.Run(c.name, func(t *testing.T) {
			ctx, cancel := context.WithCancelCause(t.Context())
			defer cancel(nil)
			cluster := &scripted{}
			cluster.acquires = append(cluster.acquires,
				func(ctx context.Context, req leases.AcquireRequest) (leases.Grant, error) {
					if req.Wait > c.wait || (req.Wait == leases.Forever) != (c.wait == leases.Forever) {
						t.Errorf("got a request that waits for %v, want at most %v", req.Wait, c.wait)
					}
					if c.sig != 0 {
						cancel(&cli.SignalError{Signal: c.sig})
					}
					return hang(ctx, req)
				}, hang, hang)
			a := &acquirer{
				ttlSet:  true,
				backend: cluster, timeout: 200 * time.Millisecond, wait: c.wait,
				request: leases.AcquireRequest{Name: "job", TTL: time.Minute},
			}
			if err := a.validate(); err != nil {
				t.Fatal(err)
			}
			err := a.run(ctx, func(AcquiredView) error { t.Error("it was printed"); return nil })
			if got := cli.ExitCode(err); got != c.code || !strings.Contains(fmt.Sprint(err), c.wantText) {
				t.Errorf("got code %d (%v), want %d and %q", got, err, c.code, c.wantText)
			}
			if _, ok := errors.AsType[*cli.InterruptedError](err); ok != (c.sig == syscall.SIGINT) {
				t.Errorf("got %T, want an interrupted error only after SIGINT", err)
			}
			if got := cluster.kinds(); !strings.HasSuffix(got, " withdraw") {
				t.Errorf("got %q, want a withdrawal at the end", got)
			}
		})
	}
}

func TestShellOutputIsQuoted(t *testing.T) {
	var b bytes.Buffer
	AcquiredView{
		Ref: leases.Ref{Name: "it's $HOME", Token: 4294967297}, Session: leases.ID{1}, Proof: "03",
		Attempt: leases.ID{2},
	}.WriteShell(&b)
	const want = `export COORDD_LEASE='it'\''s $HOME'
export COORDD_SESSION=01000000000000000000000000000000
export COORDD_FENCING_TOKEN=4294967297
export COORDD_PROOF=03
`
	if b.String() != want {
		t.Errorf("got %s, want %s", b.String(), want)
	}
}

func TestListPaginates(t *testing.T) {
	state := func(name string) leases.State { return leases.State{Name: name, Held: true, Token: 7} }
	pages := func() *scripted {
		return &scripted{pages: []leases.Page{
			{At: leases.Position{Epoch: 1, Revision: 5}, Leases: []leases.State{state("a"), state("b")}, Next: "b"},
			{At: leases.Position{Epoch: 1, Revision: 9}, Leases: []leases.State{state("c")}},
		}}
	}
	read := func(cluster *scripted, timeout time.Duration, after string, limit int) (leases.Page, error) {
		l := lister{client: newTestClient(t, cluster), after: after, limit: limit}
		err := l.list(t.Context(), "p", timeout)
		return l.page, err
	}
	all, err := read(pages(), time.Minute, "", 0)
	if err != nil || len(all.Leases) != 3 || all.At.Revision != 5 || all.Next != "" {
		t.Errorf("got %+v, %v, want three leases as of the first page", all, err)
	}
	cluster := pages()
	two, err := read(cluster, time.Minute, "", 2)
	if err != nil || len(two.Leases) != 2 || two.Next != "b" || cluster.calls[0] != "list p  1000" {
		t.Errorf("got %+v, %v from %q, want two leases and a next page", two, err, cluster.calls)
	}
	last, err := read(pages(), time.Minute, "a", 2)
	if err != nil || len(last.Leases) != 2 || last.Leases[0].Name != "b" || last.Next != "" {
		t.Errorf("got %+v, %v, want the two leases after a and no next page", last, err)
	}
	cut := pages()
	cut.pages = cut.pages[:1]
	if _, err = read(cut, 100*time.Millisecond, "", 0); cli.ExitCode(err) != cli.ExitUnavailable ||
		!strings.Contains(err.Error(), "no quorum: gave up after 100ms (--timeout)") {
		t.Errorf("got %v, want no quorum", err)
	}
}

// domainCluster lists sorted names. Member n2 holds the domains that start with @down, and is down.
type domainCluster struct {
	leases.Backend
	names []string
}

func (c domainCluster) List(_ context.Context, prefix, _ string, _ int) (page leases.Page, _ error) {
	if strings.HasPrefix(prefix, "@down") {
		return page, leases.ErrUnavailable
	}
	page.At = leases.Position{Epoch: 1, Revision: uint64(1 + len(prefix))}
	for _, name := range c.names {
		if strings.HasPrefix(name, prefix) && leases.DomainOf(name) == leases.DomainOf(prefix) {
			s := leases.State{Name: name}
			if strings.HasPrefix(name, "@down") {
				s.Owner.Label = "n2"
			}
			page.Leases = append(page.Leases, s)
		}
	}
	return page, nil
}

func TestListExpandsDomains(t *testing.T) {
	cluster := domainCluster{names: strings.Fields("1 @a @a-b @a-b/1 @a/1 @a/2 @down1 @down1/1 @down2 @z @z/1 z")}
	const want = "1 @a @a/1 @a/2 @a-b @a-b/1 @down1 @down2 @z @z/1 z"
	for limit := range 5 {
		bubble.Test(t, func(t *testing.T) {
			var names, skipped []string
			c, start := newTestClient(t, cluster), time.Now()
			for after := ""; names == nil || after != ""; {
				l := lister{client: c, after: after, limit: limit, failed: map[string]error{}}
				l.warn = func(domain string, err error) {
					if skipped = append(skipped, domain); !strings.Contains(err.Error(), "n2 is unavailable") {
						t.Errorf("got warning %q, want it to name the delegate", err)
					}
				}
				if err := l.list(t.Context(), "", time.Minute); err != nil || l.page.At.Revision != 1 ||
					limit > 0 && len(l.page.Leases) > limit {
					t.Fatalf("limit %d after %q: got %+v, %v", limit, after, l.page, err)
				}
				for _, s := range l.page.Leases {
					names = append(names, s.Name)
				}
				after = l.page.Next
			}
			if got := strings.Join(names, " "); got != want ||
				fmt.Sprint(slices.Compact(skipped)) != "[@down1 @down2]" {
				t.Errorf("limit %d: got %s without %v, want %s", limit, got, skipped, want)
			}
			if took := time.Since(start); limit == 0 && took != delegateTimeout {
				t.Errorf("took %v, want one timeout for both domains of n2", took)
			}
		})
	}
}

func TestListHintFitsDomains(t *testing.T) {
	for prefix, want := range map[string]string{
		"@jobs": "Follow changes with coordd lease watch " + cli.ShellQuote("@jobs/") + " --from 1/42\n",
		"":      "watch --from 1/42\nEach domain needs its own watch, such as coordd lease watch @jobs --list\n",
	} {
		view := viewPage(leases.Page{
			At: leases.Position{Epoch: 1, Revision: 42}, Leases: []leases.State{{Name: "@jobs/1", Held: true}},
		})
		view.prefix = leasePrefix([]string{prefix})
		var got strings.Builder
		if view.WriteText(&got); !strings.HasSuffix(got.String(), want) {
			t.Errorf("prefix %q: got %q, want it to end with %q", prefix, got.String(), want)
		}
	}
}

func newTestClient(t *testing.T, b leases.Backend) *client.Client {
	c := client.New(b)
	t.Cleanup(func() { _ = c.Close(context.Background()) }) // it holds nothing
	return c
}

func TestWatchResumesAfterDisconnect(t *testing.T) {
	at := func(revision uint64) leases.Position { return leases.Position{Epoch: 1, Revision: revision} }
	granted := func(revision uint64) leases.Change {
		return leases.Change{Revision: revision, Kind: leases.ChangeGranted, Name: "job", Token: tokens.Token(revision)}
	}
	broken := func(batches ...leases.Batch) func(leases.Position, func(leases.Batch) error) error {
		return func(_ leases.Position, on func(leases.Batch) error) error {
			for _, b := range batches {
				if err := on(b); err != nil {
					return err
				}
			}
			return leases.ErrUnavailable
		}
	}
	cluster := &scripted{
		pages: []leases.Page{
			{At: at(3), Leases: []leases.State{{Name: "job", Held: true, Token: 3, TTL: time.Second}}},
		},
		watches: []func(leases.Position, func(leases.Batch) error) error{
			broken(), // no node yet
			broken(leases.Batch{At: at(3)}, leases.Batch{At: at(5), Changes: []leases.Change{granted(4), granted(5)}}),
			broken(leases.Batch{At: at(5)}, leases.Batch{At: at(8)}),
		},
	}
	var lines []ChangeView
	f := &watcher{timeout: time.Minute, print: func(v ChangeView) error { lines = append(lines, v); return nil }}
	err := f.run(t.Context(), newTestClient(t, cluster), true)
	if cli.ExitCode(err) != cli.ExitMissed || !strings.Contains(fmt.Sprint(err), "coordd lease watch --list") {
		t.Errorf("got %v, want missed changes and the next step", err)
	}
	want := []string{"held 3 ", "watching 0 1/3", "granted 4 1/3", "granted 5 1/5"}
	var got []string
	for _, l := range lines {
		got = append(got, fmt.Sprintf("%s %d %s", l.Kind, uint64(l.Token), l.At))
	}
	if strings.Join(got, ", ") != strings.Join(want, ", ") {
		t.Errorf("got %q, want %q", got, want)
	}
	if got, want := strings.Join(cluster.calls[1:], ", "), "watch 1/3, watch 1/3, watch 1/5, watch 1/8"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestWatchStopsOnTimeoutOrWriteError(t *testing.T) {
	nowhere := &scripted{}
	for range 100 {
		nowhere.watches = append(nowhere.watches,
			func(leases.Position, func(leases.Batch) error) error { return leases.ErrNoQuorum })
	}
	f := &watcher{timeout: 100 * time.Millisecond, print: func(ChangeView) error { return nil }}
	err := f.run(t.Context(), newTestClient(t, nowhere), false)
	if cli.ExitCode(err) != cli.ExitUnavailable ||
		!strings.Contains(fmt.Sprint(err), "no quorum: gave up after 100ms (--timeout)") {
		t.Errorf("got %v, want no quorum", err)
	}
	f = &watcher{timeout: time.Minute, print: cli.PrintLines[ChangeView](fullDisk{}, true)}
	err = f.run(t.Context(),
		newTestClient(t, &scripted{watches: []func(leases.Position, func(leases.Batch) error) error{
			func(_ leases.Position, on func(leases.Batch) error) error { return on(leases.Batch{}) },
		}}), false)
	if cli.ExitCode(err) != cli.ExitInternal || !strings.Contains(fmt.Sprint(err), "no space left") {
		t.Errorf("got %v, want the write error", err)
	}
}

func TestWatchWarnsOncePerOutage(t *testing.T) {
	var (
		stderr  bytes.Buffer
		cluster scripted
	)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	w := &warningBackend{Backend: &cluster, stderr: &stderr}
	for _, c := range []struct {
		name string
		err  error // nil: a batch
		late bool  // the outage started long ago
		want string
	}{
		{"before the first batch", leases.ErrNoQuorum, false, ""},
		{"long outage before the first batch", leases.ErrNoQuorum, true, ""},
		{"begun", nil, false, ""},
		{"broken", leases.ErrNoQuorum, false, ""},
		{"long outage", leases.ErrNoQuorum, true, "coordd: no quorum; retrying\n"},
		{"already warned", leases.ErrNoQuorum, true, ""},
		{"reconnected", nil, false, ""},
		{"canceled", context.Canceled, false, ""},
		{"canceled after a long outage", context.Canceled, true, "coordd: the watch timed out; retrying\n"},
	} {
		if c.late {
			w.outage.Since = clock.System().Now().Add(-time.Minute)
		}
		ctx := t.Context()
		if errors.Is(c.err, context.Canceled) {
			ctx = canceled
		}
		cluster.watches = append(cluster.watches, func(_ leases.Position, on func(leases.Batch) error) error {
			if c.err != nil {
				return c.err
			}
			return on(leases.Batch{})
		})
		_ = w.Watch(ctx, "", leases.Position{}, func(leases.Batch) error { return nil }) // only stderr matters
		if got := stderr.String(); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
		stderr.Reset()
	}
}

func TestLeaseOutput(t *testing.T) {
	held := leases.State{
		Name: "nightly", Held: true, Token: 4294967298, Owner: leases.Owner{
			Label: "backup", Site: "aws", Host: "host7", PID: 12,
		},
		TTL: 15 * time.Second, MaxRemaining: 12345 * time.Millisecond, AcquiredAt: time.UnixMilli(1767323045000),
		Attributes: []byte("v=1"), Waiters: 2,
		Last: leases.EndRecord{Name: "nightly", Token: 4294967297, Reason: leases.ReasonTransferred, Next: 4294967298},
	}
	broken := held
	broken.Broken, broken.Attributes = true, []byte("v=1\n")
	listed := held
	listed.Waiters, listed.Last = 0, leases.EndRecord{}
	change := leases.Change{
		Revision: 7, Kind: leases.ChangeTransferred, Name: "nightly", Token: 4294967297, Next: 4294967298,
		Owner: held.Owner, TTL: held.TTL, AcquiredAt: held.AcquiredAt, Attributes: held.Attributes,
	}
	released := leases.Change{
		Revision: 8, Kind: leases.ChangeReleased, Name: "nightly", Token: 4294967298, Free: true, Owner: held.Owner,
	}
	for _, c := range []struct {
		name string
		view cli.Document
	}{
		{"get-held", viewState(held)},
		{"get-broken", viewState(broken)},
		{
			"get-free",
			viewState(leases.State{
				Name: "nightly", Last: leases.EndRecord{
					Name: "nightly", Token: 4294967298, Reason: leases.ReasonBroken,
				},
			}),
		},
		{"get-never-held", viewState(leases.State{Name: "nightly"})},
		{
			"list", viewPage(leases.Page{
				At: leases.Position{Epoch: 1, Revision: 42}, Leases: []leases.State{listed}, Next: "nightly",
			}),
		},
		{"list-empty", viewPage(leases.Page{At: leases.Position{Epoch: 1, Revision: 42}})},
		{
			"queue", viewQueue("nightly",
				[]leases.Waiter{{Position: 1, ID: leases.ID{1}, Owner: held.Owner, Waiting: 1234 * time.Millisecond}}),
		},
		{"queue-empty", viewQueue("nightly", nil)},
		{"acquired", AcquiredView{
			Proof: leases.Proof{3}.String(),
			Ref:   leases.Ref{Name: "nightly", Token: 4294967298}, Session: leases.ID{1}, Attempt: leases.ID{2},
			TTLMS: 15000, ValidMS: 14850, AcquiredAt: new(held.AcquiredAt.UTC()),
		}},
		{"broken", BrokenView{Ref: leases.Ref{Name: "nightly", Token: 4294967298}, MaxRemainingMS: 12345}},
		{"broken-ended", BrokenView{Ref: leases.Ref{Name: "nightly", Token: 4294967298}, Ended: true}},
		{"watch-begins", ChangeView{Kind: "watching", At: "1/6"}},
		{"watch-transferred", ViewChange(change, leases.Position{Epoch: 1, Revision: 7})},
		{"watch-released", ViewChange(released, leases.Position{Epoch: 1, Revision: 8})},
	} {
		for _, format := range []string{"text", "json"} {
			t.Run(c.name+"/"+format, func(t *testing.T) {
				var b bytes.Buffer
				out := cli.Output{Format: flagset.Choice{Value: format}}
				if err := out.Print(&b, c.view); err != nil {
					t.Fatal(err)
				}
				golden.Check(t, filepath.Join("testdata", "lease", c.name+"."+format), b.Bytes())
			})
		}
	}
}

// fullDisk is a writer that fails with ENOSPC.
type fullDisk struct{}

func (fullDisk) Write([]byte) (int, error) { return 0, syscall.ENOSPC }
