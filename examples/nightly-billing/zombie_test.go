package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/tokens"
)

// writeState is the state of worker A's write when A is suspended.
type writeState string

const (
	unsent   writeState = "unsent"    // A has checked its lease and sends the write after resuming
	inFlight writeState = "in flight" // A has sent the write, and the network delays it
)

const testTimeout = 90 * time.Second

func TestZombieWriteIsRejected(t *testing.T) {
	t.Parallel()
	for _, s := range stores {
		for _, f := range []writeState{unsent, inFlight} {
			t.Run(s.name+", "+string(f), func(t *testing.T) {
				t.Parallel()
				o := newOptions(t, s)
				if err := runScenario(t, o, s, f); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// This shows that the scenario detects a missing fence.
func TestZombieBillsTwiceWithoutFence(t *testing.T) {
	t.Parallel()
	s := stores[0]
	o := newOptions(t, s)
	err := runScenario(t, o, s, unsent, mutantVariable+"=1")
	t.Logf("detected: %v", err)
	if err == nil || !strings.Contains(err.Error(), "7 invoices for 6 customers") {
		t.Errorf("got %v, want a double billing", err)
	}
}

// newOptions returns options with a unique lease and an empty store.
func newOptions(t *testing.T, s store) *options {
	t.Helper()
	o, err := parse([]string{"--store", s.name, "--lease", uniqueName("nightly-billing"), "--ttl", "4s"})
	if err != nil {
		t.Fatal(err)
	}
	s.fresh(t, o)
	_, o.addr = coordd(t)
	return o
}

// scenario is one run of the zombie scenario.
type scenario struct {
	t      *testing.T
	ctx    context.Context
	output *log
	a, b   *child
}

// runScenario runs the zombie scenario and checks the result. env is added to worker A's
// environment.
func runScenario(t *testing.T, o *options, s store, f writeState, env ...string) error {
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	st := &scenario{t: t, ctx: ctx, output: newLog(t)}
	first, second := *o, *o
	first.name, first.pause, second.name = "A", pausedAt, "B"
	link := s.intercept(t, &first, f)

	st.a = st.start(first, append(env, link.env...)...)
	st.expectLine(st.a, "acquired the lease")
	st.b = st.start(second)
	st.expectLine(st.a, "is about to bill")
	if f == inFlight {
		link.hold()
		st.must(st.a.enter())
		st.must(link.held(ctx, st.a))
		st.must(st.a.suspend())
	} else {
		st.must(st.a.suspend())
		st.must(st.a.enter())
	}

	line := st.expectLine(st.b, "acquired the lease with token ")
	newer, err := tokens.Parse(line[strings.LastIndex(line, " ")+1:])
	st.must(err)
	st.expectExit(st.b, true)
	if f == inFlight {
		st.must(link.release(st.a))
	}
	st.must(st.a.resume())
	st.expectExit(st.a, false)
	return errors.Join(link.checkRejected(newer), st.verify(o, newer))
}

func (s *scenario) start(o options, env ...string) *child {
	s.t.Helper()
	cmd, err := workerCommand(o)
	s.must(err)
	cmd.Env = append(cmd.Environ(), env...)
	cmd.Stderr = s.output
	c, err := start(s.output, cmd)
	s.must(err)
	s.t.Cleanup(c.kill)
	return c
}

func (s *scenario) expectLine(c *child, text string) (line string) {
	s.t.Helper()
	line, err := c.waitForLine(s.ctx, text)
	s.must(err)
	return line
}

func (s *scenario) expectExit(c *child, success bool) {
	s.t.Helper()
	code, err := c.wait(s.ctx)
	s.must(err)
	if (code == 0) != success {
		s.t.Errorf("%v: got exit code %d, want success = %v", c.cmd, code, success)
	}
}

func (s *scenario) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// verify checks the stored invoices and that worker A reported the rejection.
func (s *scenario) verify(o *options, newer tokens.Token) error {
	l, err := open(o)
	s.must(err)
	defer l.close()
	all, err := l.invoices(s.ctx)
	s.must(err)
	err = check(all)
	if want := fmt.Sprintf("(fence is at %v)", newer); !strings.Contains(s.output.String(),
		"worker A was REJECTED by ") || !strings.Contains(s.output.String(), want) {
		err = errors.Join(err, fmt.Errorf("worker A did not report a rejection with %s", want))
	}
	return err
}
