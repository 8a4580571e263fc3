package admission_test

import (
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/testing/bubble"
)

// In these tests, sleeping stands for computing.

func slots() int { return max(1, runtime.GOMAXPROCS(0)/2) }

// stubGate returns a function that connects to a new Gate from 10.0.0.host.
func stubGate() (connect func(host byte) net.Conn) {
	gate := admission.NewGate(1024, nil, slog.New(slog.DiscardHandler))
	return func(host byte) net.Conn {
		remote := net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, 0, host}), 1))
		conn, _ := gate.Listener(&stubListener{next: &stubConn{remote: remote}}).Accept()
		return conn
	}
}

func TestOnlyAnonymousReadsAreLimited(t *testing.T) {
	const reads = 100
	full := &quotas.Quota{Percent: 25} // of no connections
	full.Add(quotas.CountConnections, 1)
	for name, c := range map[string]struct {
		identify    func(net.Addr)
		least, most time.Duration
	}{
		"anonymous":        {func(net.Addr) {}, 7 * reads * time.Millisecond, 8 * reads * time.Millisecond},
		"authenticated":    {func(a net.Addr) { admission.Authenticated(a, nil) }, 0, reads * time.Millisecond},
		"beyond its quota": {func(a net.Addr) { admission.Authenticated(a, full) }, 0, reads * time.Millisecond},
	} {
		bubble.Test(t, func(t *testing.T) {
			connect, start := stubGate(), time.Now()
			var readers sync.WaitGroup
			for i := range 4 * slots() {
				readers.Go(func() {
					conn := connect(byte(i))
					defer conn.Close()
					c.identify(conn.LocalAddr())
					for range reads {
						conn.Read(nil)
						time.Sleep(time.Millisecond)
					}
				})
			}
			if readers.Wait(); time.Since(start) < c.least || time.Since(start) > c.most {
				t.Errorf("%s: took %v, want %v to %v", name, time.Since(start), c.least, c.most)
			}
		})
	}
}

func TestSourcesShareTimeRatherThanTurns(t *testing.T) {
	const sources = 4
	bubble.Test(t, func(t *testing.T) {
		defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // one slot
		connect, end, used := stubGate(), time.Now().Add(time.Second), make([]time.Duration, sources)
		var callers sync.WaitGroup
		for host := range sources {
			cost := time.Millisecond
			if host == 0 {
				cost *= 9
			}
			callers.Go(func() {
				for conn := connect(byte(host)); time.Now().Before(end); used[host] += cost {
					_, leave, _ := admission.AwaitTurn(t.Context(), conn.LocalAddr())
					time.Sleep(cost)
					leave()
				}
			})
		}
		if callers.Wait(); used[0] > 2*slices.Max(used[1:]) {
			t.Errorf("got the times %v, want them about equal", used)
		}
	})
}

func TestWaitForATurnEnds(t *testing.T) {
	for name, c := range map[string]struct {
		event func(waiting net.Conn)
		after time.Duration
		want  error
	}{
		"the others block":    {func(net.Conn) {}, 20 * time.Millisecond, nil},
		"it is closed":        {func(c net.Conn) { c.Close() }, 0, net.ErrClosed},
		"it is authenticated": {func(c net.Conn) { admission.Authenticated(c.LocalAddr(), nil) }, 0, nil},
	} {
		bubble.Test(t, func(t *testing.T) {
			connect, start := stubGate(), time.Now()
			for range slots() {
				admission.AwaitTurn(t.Context(), connect(1).LocalAddr())
			}
			conn := connect(2)
			go func() { synctest.Wait(); c.event(conn) }()
			_, _, err := admission.AwaitTurn(t.Context(), conn.LocalAddr())
			if !errors.Is(err, c.want) || time.Since(start) != c.after {
				t.Errorf("%s: got %v after %v, want %v after %v", name, err, time.Since(start), c.want, c.after)
			}
		})
	}
}
