package admission

import (
	"errors"
	"runtime"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

func TestClientLimit(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		g, connect := ticketGate(1024)
		elsewhere, limit, shared := 0, 64, 0
		g.Total = 1024
		spread := RuleClients{ruleKey(&quotas.Quota{ID: "spread"}): 8}
		g.Clients.Capacity = func(int) Capacity {
			return Capacity{limit, limit < 100, elsewhere, shared, []RuleClients{spread, spread}}
		}
		client := func(rule string, percent int) *gatedConn {
			c := connect(0)
			Authenticated(c.LocalAddr(), &quotas.Quota{ID: rule, Percent: percent})
			return c
		}
		var admitted []*gatedConn
		fill := func(what, rule string, percent, want int) {
			t.Helper()
			for n := 0; ; n++ {
				c := client(rule, percent)
				if err := CountClient(c.LocalAddr(), true); err != nil || n == want {
					if n != want || !errors.Is(err, leases.ErrExhausted) {
						t.Fatalf("%s: got %v after %d clients, want a refusal after %d", what, err, n, want)
					}
					return
				}
				admitted = append(admitted, c)
			}
		}
		fill("a rule's quota", "tenant", 25, 16)
		fill("the reserve of a rule whose quota is used on other members", "spread", 25, 2)
		shared = 80
		fill("that rule on a small member", "spread", 25, 2)
		elsewhere, shared = 36, 0
		fill("the cluster's limit", "all", 100, 8)
		fill("another rule's reserve", "billing", 25, 2)

		if err := CountClient(admitted[0].LocalAddr(), true); err != nil {
			t.Errorf("a client's second acquire: %v", err)
		}
		session, err := BeginSession(client("tenant", 25).LocalAddr(), false)
		if err != nil || g.Clients.Here() != 31 {
			t.Fatalf("a holder that reconnects: got %v and %d clients, want 31", err, g.Clients.Here())
		}
		session.End()
		session.Touch(true) // a late call

		time.Sleep(fullPeriod)
		g.Clients.Here() // only another member's probe precedes the failover
		elsewhere = 0
		fill("while a lost member's clients reconnect", "all", 100, 0)
		time.Sleep(fullPeriod)
		for _, c := range admitted {
			c.Close()
		}
		fill("after all have left", "all", 100, 64)

		limit = 100 // the refusals have ended a shortage of CPU
		if use := g.Clients.Use(nil)[0]; use.Used != 64 || use.Limit != 64 || use.Flag != raiseCPU {
			t.Errorf("just after the limit rose: got %+v, want 64 of 64", use)
		}
		time.Sleep(fullPeriod)
		fill("a higher limit", "all", 100, 36)
	})
}

func TestNewHandshakesSlowDownOnlyWhileTheCPUsAreBusy(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		g, _ := ticketGate(1024)
		var load, cpus float64
		var used time.Duration
		last := time.Now()
		g.LimitCPU(func() float64 { return cpus }, func() time.Duration {
			used, last = used+time.Duration(float64(time.Since(last))*load), time.Now()
			return used
		})
		for _, c := range []struct {
			load, cpus float64
			queue      *fairQueue
			want       int // turns of 1 ms per second
		}{
			{0.25, 0.5, g.handshakes.hello, 1000},
			{0.5, 0.5, g.handshakes.hello, 16},
			{0.5, 0.5, g.reconnects.hello, 1000},
			{0.1, 0.5, g.handshakes.hello, 1000},
			{0.1, 0.1, g.handshakes.hello, 4},
		} {
			load, cpus = c.load, c.cpus
			time.Sleep(5 * time.Second)
			turns := 0
			for start := time.Now(); time.Since(start) < time.Second; turns++ {
				leave, _ := c.queue.enter(t.Context(), place{})
				time.Sleep(time.Millisecond)
				leave()
			}
			if turns < c.want || turns > c.want+1 {
				t.Errorf("with %v of %v CPUs in use: got %d turns, want %d", c.load, c.cpus, turns, c.want)
			}
		}
	})
}
