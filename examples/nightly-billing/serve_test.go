package main

import (
	"context"
	"errors"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/tokens/guard"
)

// overtaken is a ledger in which a newer holder claims the fence just before each write.
type overtaken struct{ ledger }

func (l overtaken) bill(ctx context.Context, customer int, by string) error {
	newer := guard.Fence{Scope: l.fence().Scope(), Token: tokens.Max}
	if err := l.fence().Claim(guard.With(ctx, newer)); err != nil {
		return err
	}
	return l.ledger.bill(ctx, customer, by)
}

func (l overtaken) fence() guard.Guard { return l.ledger.(*sqlLedger).guard }

// overtaking starts a service on an overtaken ledger.
func overtaking(t *testing.T, o *options) (url string) {
	t.Helper()
	l, err := open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.close() })
	if err := l.prepare(t.Context()); err != nil {
		t.Fatal(err)
	}
	s := httptest.NewServer(service(overtaken{l}, overtaken{l}.fence()))
	t.Cleanup(s.Close)
	return s.URL
}

func TestWriteOvertakenAfterAdmissionIsStale(t *testing.T) {
	o, err := parse(nil)
	if err != nil {
		t.Fatal(err)
	}
	freshSQLite(t, o)
	o.store, o.at = "http", overtaking(t, o)
	l, err := open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	defer l.close()
	ctx := guard.With(t.Context(), guard.Fence{Scope: o.lease, Token: 5})
	if _, err := l.next(ctx); err != nil {
		t.Error(err)
	}
	err = l.bill(ctx, 1, "A")
	if stale, ok := errors.AsType[*guard.StaleError](err); !ok || *stale != (guard.StaleError{Scope: o.lease, Offered: 5, Seen: tokens.Max}) {
		t.Errorf("got %v, want a StaleError", err)
	}
}

// This runs the command from README.md, on a store that earlier workers have written to.
func TestDemoThroughAService(t *testing.T) {
	t.Parallel()
	args := strings.Fields(readmeCommand(t, "go run . demo ", "--store http"))[3:]
	shown, err := parse(args[1:])
	if err != nil {
		t.Fatal(err)
	}
	o := newOptions(t, stores[0])
	for range 2 { // the two workers from the README's previous step
		worker, err := workerCommand(*o)
		if err != nil {
			t.Fatal(err)
		}
		if out, err := worker.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v\n%s", worker, err, out)
		}
	}
	o.night = "tonight"
	path, _ := coordd(t)
	here := map[string]string{shown.addr: o.addr, shown.at: newReplica(t, o).url, shown.coordd: path}
	for i, a := range args {
		if to := here[a]; to != "" {
			args[i] = to
		}
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	demo := exec.CommandContext(t.Context(), self, append(args, "--lease", o.lease, "--ttl", o.ttl.String())...)
	demo.Cancel = func() error { return demo.Process.Signal(os.Interrupt) } // lets the demo stop its children
	demo.WaitDelay = testTimeout
	if out, err := demo.CombinedOutput(); err != nil || !strings.Contains(string(out), "billed exactly once") {
		t.Errorf("%v: %v\n%s", demo, err, out)
	}
}

// readmeCommand returns the first line of README.md with the given prefix and substring.
func readmeCommand(t *testing.T, begin, contains string) string {
	t.Helper()
	readme, err := os.ReadFile("README.md")
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(readme)) {
		if strings.HasPrefix(line, begin) && strings.Contains(line, contains) {
			return line
		}
	}
	t.Fatalf("README.md has no command %q with %q", begin, contains)
	return ""
}
