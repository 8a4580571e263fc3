package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/coordd/coordd/bench/internal/harness"
)

// The events whose pauses are reported.
const (
	leaderCrash = "The leader crashes"
	siteLoss    = "The leader's site is cut off"
	siteReturn  = "That site returns"
)

const (
	// trialTimeout includes the 25 s for which coordd waits for a stable leader before it fails back.
	trialTimeout = 2 * time.Minute
	// A fault comes after one to two times warmUp, so that it has no fixed phase to the servers' timers.
	warmUp = 2 * time.Second
)

// failoverRow is a fault in one system.
type failoverRow struct {
	name, program string
	start         func(context.Context, *testbed) (*siteCluster, error)
	fault         func(*trial, context.Context) error
}

var failoverRows = []failoverRow{
	{"failover/crash/coordd", "coordd", startCoorddSites, (*trial).crashLeader},
	{"failover/crash/etcd", "etcd", startEtcdSites, (*trial).crashLeader},
	{"failover/site/coordd", "coordd", startCoorddSites, (*trial).loseSite},
	{"failover/site/etcd", "etcd", startEtcdSites, (*trial).loseSite},
}

// runFailovers measures the failover rows. It writes the results even if trials fail or the run is interrupted.
func runFailovers(ctx context.Context, s settings) error {
	if len(s.failovers) == 0 {
		return nil
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}

	var trials []*trial
	for round := 1; round <= s.Rounds; round++ {
		for _, row := range s.failovers {
			if ctx.Err() != nil {
				break
			}

			t := &trial{row: row, round: round, pauses: map[string]time.Duration{}}
			t.err = t.run(ctx, s)
			if t.err != nil {
				t.logf("FAILED: %v", t.err)
			}
			trials = append(trials, t)
		}
	}

	details := append(versions(s.etcd), time.Now().Format(time.DateOnly))
	text := fmt.Sprintf("# Failover results\n\nWritten by `make bench` at %v. %s.\n\n%s",
		harness.ThisMachine(), strings.Join(details, ", "), failoverTable(trials))
	fmt.Print(text)

	if err := os.WriteFile(filepath.Join(s.out, "failover.md"), []byte(text), 0o666); err != nil {
		return err
	}

	fmt.Fprintf(os.Stderr, "wrote failover.md to %s\n", s.out)

	if slices.ContainsFunc(trials, func(t *trial) bool { return t.err != nil }) {
		return errors.New("some failover trials failed")
	}
	return context.Cause(ctx)
}

// trial is one measurement of a failoverRow, on fresh servers.
type trial struct {
	row    failoverRow
	round  int
	pauses map[string]time.Duration // by event
	err    error

	cluster *siteCluster
	leader  member
	probe   probe
}

func (t *trial) run(ctx context.Context, s settings) (err error) {
	b := &testbed{settings: s}
	defer b.close()

	var probing sync.WaitGroup
	defer probing.Wait()

	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
	defer cancel()

	if err := b.init(memoryDir); err != nil {
		return err
	}

	t.cluster, err = t.row.start(ctx, b)
	if err != nil {
		return err
	}

	leader, err := b.awaitLeader(ctx, t.cluster.findLeader)
	if err != nil {
		return err
	}

	t.leader = t.cluster.members[leader]

	survivor := slices.IndexFunc(t.cluster.members, func(m member) bool { return m.site != t.leader.site })
	lock, err := t.cluster.connect(ctx, survivor)
	if err != nil {
		return err
	}

	probing.Go(func() { t.probe.run(ctx, lock) })

	if err := harness.Pause(ctx, warmUp+rand.N(warmUp)); err != nil {
		return err
	}
	if err := b.verify(ctx); err != nil {
		return err
	}
	return t.row.fault(t, ctx)
}

func (t *trial) crashLeader(ctx context.Context) error {
	return t.measure(ctx, leaderCrash, func() error {
		t.cluster.bed.kill(t.leader.name)
		return nil
	})
}

func (t *trial) loseSite(ctx context.Context) error {
	outage, restore := context.WithCancel(ctx)
	defer restore()

	err := t.measure(ctx, siteLoss, func() error {
		t.cluster.cut(outage, t.leader.site)
		return nil
	})
	if err != nil {
		return err
	}

	return t.measure(ctx, siteReturn, func() error {
		restore()
		_, err := t.cluster.bed.awaitLeader(ctx, t.cluster.findLeader) // for coordd, this includes the failback
		return err
	})
}

// measure records the pause that follows an event.
func (t *trial) measure(ctx context.Context, event string, cause func() error) error {
	pause, err := t.probe.measure(ctx, cause)
	if err != nil {
		return err
	}

	t.pauses[event] = pause
	t.logf("%s: %.2f s", event, pause.Seconds())
	return nil
}

func (t *trial) logf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "round %d: %-27s %s\n", t.round, t.row.name, fmt.Sprintf(format, args...))
}

// failoverTable returns the pauses of both systems side by side, followed by the failures.
func failoverTable(trials []*trial) string {
	var b strings.Builder
	fmt.Fprintf(&b, "Median pause of grants, with sites %d ms apart and an acquire every %d ms:\n\n",
		2*failoverDelay.Milliseconds(), probeInterval.Milliseconds())

	b.WriteString("| Event | coordd, 2+2 members and three stores | etcd, three sites |\n|---|---|---|\n")
	for _, event := range []string{leaderCrash, siteLoss, siteReturn} {
		fmt.Fprintf(
			&b,
			"| %s | %s | %s |\n",
			event,
			pauseCell(trials, "coordd", event),
			pauseCell(trials, "etcd", event),
		)
	}

	for _, t := range trials {
		if t.err != nil {
			oneLine := strings.Join(strings.Fields(t.err.Error()), " ")
			fmt.Fprintf(&b, "\n- `%s` failed in round %d: %s\n", t.row.name, t.round, oneLine)
		}
	}
	return b.String()
}

func pauseCell(trials []*trial, program, event string) string {
	var seconds []float64
	for _, t := range trials {
		if pause, ok := t.pauses[event]; ok && t.row.program == program {
			seconds = append(seconds, pause.Seconds())
		}
	}

	switch len(seconds) {
	case 0:
		return "no result"
	case 1:
		return fmt.Sprintf("%.2f s (one trial)", seconds[0])
	}
	return fmt.Sprintf("%.2f s (%.2f to %.2f in %d trials)",
		harness.Median(seconds), slices.Min(seconds), slices.Max(seconds), len(seconds))
}
