package mux

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

func TestBusyConnectionsDoNotDelayTheReadsOfTheirRule(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		g, connect := ticketGate(1024)
		g.Total = 1024
		rule, buf := &leases.Quota{ID: "all", Percent: 100}, make([]byte, freeBytes)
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
					c.Read(buf)
					time.Sleep(time.Millisecond)
				}
			})
		}
		time.Sleep(100 * time.Millisecond)
		for host, size := range []int{smallRead, freeBytes} {
			start := time.Now()
			if client(host).Read(buf[:size]); time.Since(start) > 50*time.Millisecond {
				t.Errorf("%d bytes from host %d waited %v", size, host, time.Since(start))
			}
		}
	})
}
