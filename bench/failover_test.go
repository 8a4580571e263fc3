package main

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
)

// Responses still arrive after the fault, and requests during it never return.
func TestProbeMeasuresTheOutage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const outage = 3 * settleTime

		var down atomic.Bool
		var p probe
		go p.run(t.Context(), func(ctx context.Context, _ string) (func(), error) {
			var response <-chan time.Time
			if !down.Load() {
				response = time.After(3 * probeInterval)
			}

			select {
			case <-response:
				return func() {}, nil
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		})

		got, err := p.measure(t.Context(), func() error {
			down.Store(true)
			time.AfterFunc(outage, func() { down.Store(false) })
			return nil
		})
		if err != nil || got < outage || got > outage+2*probeInterval {
			t.Errorf("got %v, %v, want about %v", got, err, outage)
		}

		got, err = p.measure(t.Context(), func() error { return nil })
		if err != nil || got != probeInterval {
			t.Errorf("without a fault: got %v, %v, want %v", got, err, probeInterval)
		}
	})
}

func TestCutBlocksOnlyLinksToOtherSites(t *testing.T) {
	const outage = time.Minute
	for _, tt := range []struct {
		from, to int
		want     time.Duration
	}{{0, 0, 0}, {0, 1, outage}, {2, 0, outage}, {1, 2, failoverDelay}} {
		bubble.Test(t, func(t *testing.T) {
			var sites topology
			deliver := sites.link(tt.from, tt.to)

			ctx, cancel := context.WithTimeout(t.Context(), outage)
			defer cancel()
			sites.cut(ctx, 0)

			sent := time.Now()
			deliver(sent)
			if got := time.Since(sent); got != tt.want {
				t.Errorf("from site %d to %d: took %v, want %v", tt.from, tt.to, got, tt.want)
			}
		})
	}
}

func TestFailoverTableShowsMediansAndFailures(t *testing.T) {
	coordd, etcd := failoverRows[0], failoverRows[1]
	table := failoverTable([]*trial{
		{row: coordd, pauses: map[string]time.Duration{leaderCrash: 9 * time.Second}},
		{row: coordd, pauses: map[string]time.Duration{leaderCrash: time.Second}},
		{row: coordd, pauses: map[string]time.Duration{leaderCrash: 2 * time.Second}},
		{row: etcd, round: 2, err: errors.New("no grant")},
	})

	for _, want := range []string{
		"| The leader crashes | 2.00 s (1.00 to 9.00 in 3 trials) | no result |",
		"`failover/crash/etcd` failed in round 2: no grant",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("no %q in:\n%s", want, table)
		}
	}
}
