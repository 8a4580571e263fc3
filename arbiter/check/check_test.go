package check

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/testing/bubble"
)

type slowStore struct {
	*arbiter.Memory
	delay time.Duration
}

func (s slowStore) Settings(context.Context) []Finding { return nil }

func (s slowStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	time.Sleep(s.delay)
	return s.Memory.Load(ctx, key)
}

func TestRunRatesRoundTrips(t *testing.T) {
	for delay, want := range map[time.Duration]Severity{
		time.Second: OK, 2 * time.Second: Warning, 3 * time.Second: Failed,
	} {
		bubble.Test(t, func(t *testing.T) {
			r := Run(t.Context(), slowStore{arbiter.NewMemory(), delay},
				Limits{time.Second, 2 * time.Second, "of a reason"})
			if r.Severity() != want || r.Median != delay ||
				strings.Contains(r.Findings[0].Detail, "because of a reason") == (want == OK) {
				t.Errorf("delay %v: got %+v, want %s", delay, r, want)
			}
		})
	}
}

// throttledStore rejects a write that would conflict.
type throttledStore struct{ slowStore }

func (s throttledStore) CompareAndSwap(ctx context.Context, key string, from arbiter.Version, w arbiter.Write) error {
	if err := s.Memory.CompareAndSwap(ctx, key, from, w); err != nil {
		return arbiter.Unreachable(key, errors.New("throttled"))
	}
	return nil
}

func TestThrottledWriteDoesNotBlameConditions(t *testing.T) {
	f := checkWrites(t.Context(), throttledStore{slowStore{Memory: arbiter.NewMemory()}})
	if f.Severity != Failed || !strings.HasSuffix(f.Detail, "throttled") {
		t.Errorf("got %+v, want only the store's error", f)
	}
}

func TestReportSeverityIsWorstFinding(t *testing.T) {
	for _, tt := range []struct {
		severities []Severity
		want       Severity
	}{
		{nil, OK},
		{[]Severity{OK, Warning, OK}, Warning},
		{[]Severity{Warning, Failed, Warning}, Failed},
	} {
		var r Report
		for _, g := range tt.severities {
			r.Findings = append(r.Findings, Finding{Severity: g})
		}
		if got := r.Severity(); got != tt.want {
			t.Errorf("%v: got %s, want %s", tt.severities, got, tt.want)
		}
	}
}
