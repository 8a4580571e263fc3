package transport_test

import (
	"context"
	"crypto/tls"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/mux"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/transport"
)

func TestOnlyAQuietConnectionIsReplaced(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		var busy atomic.Bool
		defer serveOn(t, f.Host("n1"), &backend{open: func(ctx context.Context) error {
			if busy.Load() {
				<-ctx.Done()
			}
			return ctx.Err()
		}})()
		n := &network{Network: f.Host("client")}
		c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: n, Direct: true})
		defer c.Close()
		try := func(step string, wantDials int) leases.Session {
			t.Helper()
			s, _ := c.Open(timeout(t, 500*time.Millisecond), leases.NewID(), "", nil)
			if got := len(strings.Fields(n.dialed())); got != wantDials {
				t.Errorf("%s: got %d dials, want %d", step, got, wantDials)
			}
			return s
		}
		try("first session", 1).Close()
		s := try("after a closed session", 0)
		f.Partition([]string{"client"}, []string{"n1"})
		s.Close()
		try("during a partition", 0)
		f.HealAll()
		busy.Store(true)
		try("after a closed session and a timeout", 1)
		for range 3 {
			try("after a timeout", 0)
		}
		try("after 2s without data", 1)
	})
}

func TestMemberSlowsDownManyRetries(t *testing.T) {
	for leader, want := range map[string]bool{"": true, "n2:7420": false} {
		bubble.Test(t, func(t *testing.T) {
			f := memnet.New(1)
			defer serveOn(t, f.Host("n1"), follower(leader))()
			c := dial(t, transport.DialConfig{Addrs: []string{"n1:7420"}, Network: f.Host("client"), Direct: true})
			defer c.Close()
			delayed := func(tries int) bool {
				start := time.Now()
				for range tries {
					c.Open(t.Context(), leases.NewID(), "", nil)
				}
				return time.Since(start) > 0
			}
			if delayed(100) || delayed(10) != want {
				t.Errorf("leader %q: want no delay for 100 tries, and then a delay: %v", leader, want)
			}
			time.Sleep(time.Second)
			if delayed(1) {
				t.Errorf("leader %q: the delay did not end", leader)
			}
		})
	}
}

func TestRaftSkipsQueuedHandshakes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f, member := memnet.New(1), newTestCA(t).load("n1")
		member.Client.ServerName = "127.0.0.1"
		var computing atomic.Int32
		finish, certificate := make(chan struct{}), member.Server.GetCertificate
		member.Server.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if hello.SupportedProtos[0] == mux.ProtoGRPC {
				computing.Add(1)
				<-finish
			}
			return certificate(hello)
		}
		defer serveOn(t, f.Host("n1"), &backend{}, withTLS(member))()
		var clients sync.WaitGroup
		limit := max(1, runtime.GOMAXPROCS(0)/2)
		for range limit + 3 {
			clients.Go(func() {
				conn, err := mux.Dial(t.Context(), f.Host("client").Dial, "n1:7420", member.Client, mux.ProtoGRPC)
				if err != nil {
					t.Error(err)
					return
				}
				conn.Close()
			})
		}
		synctest.Wait()
		if got := int(computing.Load()); got != limit {
			t.Errorf("got %d handshakes at once, want %d", got, limit)
		}
		conn, err := mux.DialRaft(t.Context(), f.Host("n2").Dial, "n1:7420", member.Client, mux.Hello{})
		if err != nil {
			t.Errorf("Raft: %v", err)
		} else {
			conn.Close()
		}
		close(finish)
		clients.Wait()
	})
}
