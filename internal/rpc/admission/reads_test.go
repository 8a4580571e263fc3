package admission

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/testing/bubble"
)

func TestBusyConnectionsDoNotDelayTheReadsOfTheirRule(t *testing.T) {
	for name, tc := range map[string]struct {
		floodSize, size, host int
		admit                 func(*gatedConn)
	}{
		"smaller reads": {floodSize: freeBytes, size: smallRead},
		"another host":  {floodSize: freeBytes, size: freeBytes, host: 1},
		"a session": {floodSize: smallRead, size: smallRead, admit: func(c *gatedConn) {
			BeginSession(c.LocalAddr(), true)
		}},
		"a ticket": {floodSize: smallRead, size: smallRead, admit: func(c *gatedConn) {
			c.acceptTicket([]string{TicketFor(c.LocalAddr())})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
				g, connect := ticketGate(1024)
				g.Total = 1024
				rule, buf := &quotas.Quota{ID: "all", Percent: 100}, make([]byte, freeBytes)
				client := func(host int) *gatedConn {
					c := connect(host)
					c.Conn = endlessConn{c.Conn}
					Authenticated(c.LocalAddr(), rule)
					return c
				}
				ctx, stop := context.WithCancel(t.Context())
				var flood sync.WaitGroup
				defer flood.Wait()
				defer stop()
				for range 200 {
					c := client(0)
					flood.Go(func() {
						for ; ctx.Err() == nil; c.turn.end() {
							c.Read(buf[:tc.floodSize])
							time.Sleep(time.Millisecond)
						}
					})
				}
				time.Sleep(100 * time.Millisecond)
				c, start := client(tc.host), time.Now()
				if tc.admit != nil {
					tc.admit(c)
				}
				if c.Read(buf[:tc.size]); time.Since(start) > 50*time.Millisecond {
					t.Errorf("the read waited %v", time.Since(start))
				}
			})
		})
	}
}
