package admission_test

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// drainFixture is a Gate that counts its closed connections.
type drainFixture struct {
	t      *testing.T
	gate   *admission.Gate
	pipe   func() (client, server net.Conn)
	rule   *quotas.Quota
	closed atomic.Int64
}

func newDrainFixture(t *testing.T) *drainFixture {
	gate, pipe := pipeGate(t, 1024)
	gate.Total = 1024

	return &drainFixture{t: t, gate: gate, pipe: pipe, rule: admission.NewQuota(100)}
}

// connect adds an authenticated connection. A member has no rule.
func (f *drainFixture) connect(rule *quotas.Quota) net.Addr {
	client, server := f.pipe()
	go func() {
		io.Copy(io.Discard, client)
		f.closed.Add(1)
	}()

	admission.Authenticated(server.LocalAddr(), rule)

	return server.LocalAddr()
}

func (f *drainFixture) addHolder() net.Addr {
	local := f.connect(f.rule)
	admission.CountClient(local, false)

	return local
}

func (f *drainFixture) wantClosedAfter(d time.Duration, want int64) {
	f.t.Helper()

	time.Sleep(d)
	if got := f.closed.Load(); got != want {
		f.t.Errorf("got %d closed connections, want %d", got, want)
	}
}

func TestDrainClosesClientsEvenly(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newDrainFixture(t)
		for range 100 {
			f.addHolder()
		}

		go f.gate.Clients.Current().Drain(t.Context(), 10*time.Second)

		for second := range int64(10) {
			f.wantClosedAfter(time.Second, 10*(second+1))
		}
	})
}

func TestDrainKeepsMembersStandbysAndReturningClients(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newDrainFixture(t)
		admission.CountClient(f.connect(nil), false) // a member that forwards a renewal
		f.connect(f.rule)
		f.addHolder()

		go f.gate.Clients.Current().Drain(t.Context(), 10*time.Second)
		f.wantClosedAfter(time.Second, 1)

		f.addHolder()
		f.wantClosedAfter(time.Minute, 1)
	})
}

func TestDrainWaitsBrieflyForCalls(t *testing.T) {
	for name, tc := range map[string]struct {
		kind         quotas.CallKind
		lasts, delay time.Duration
	}{
		"session": {quotas.HolderCall, time.Hour, 0},
		"request": {quotas.OtherCall, 499 * time.Millisecond, 510 * time.Millisecond},
		"watch":   {quotas.OtherCall, time.Hour, 990 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				f := newDrainFixture(t)
				end, _ := admission.BeginCall(f.addHolder(), tc.kind)
				defer time.AfterFunc(tc.lasts, end).Stop()

				go f.gate.Clients.Current().Drain(t.Context(), 10*time.Second)

				f.wantClosedAfter(tc.delay, 0)
				f.wantClosedAfter(50*time.Millisecond, 1)
			})
		})
	}
}

func TestDrainEndsWithItsContext(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newDrainFixture(t)
		f.addHolder()
		f.addHolder()

		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		f.gate.Clients.Current().Drain(ctx, 10*time.Second)
		if took := time.Since(start); took != time.Second {
			t.Errorf("Drain took %v, want 1s", took)
		}

		f.wantClosedAfter(time.Minute, 1)
	})
}
