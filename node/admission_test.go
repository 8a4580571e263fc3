package node_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
)

const unlimitedRule = `
  - {subjects: ["cert:job"], names: ["*"], verbs: [acquire], max-percent: 100}`

func TestQuotaCountsTheClientsOfAllMembers(t *testing.T) {
	t.Parallel()
	const rule = `
  - {subjects: ["cert:job"], names: [job], verbs: [acquire], max-percent: 25}`
	s := startSecured(t, 2, rule, func(c *node.Config) { c.MaxClients = 4 })
	must(s.dial(s.cert("job"), serving(t, s.nodes)).TryAcquire(timeout(t), "job"))
	eventually(t, "the follower counts the leader's client against the rule", func() bool {
		u := s.follower().Status().FullestQuota
		return u.Resource == quotas.Clients && u.Used == 1 && u.Limit == 1
	})
}

func TestFullClusterRefusesOnlyNewClients(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, unlimitedRule, func(c *node.Config) { c.MaxClients = 1 })
	creds, follower, ctx := s.cert("job"), s.follower(), timeout(t)
	holder := s.dial(creds, follower)
	stale := fmt.Sprintf(`{"name": "first", "session": "%v", "token": "4294967297"}`, leases.NewID())
	if resp := s.http(creds, serving(t, s.nodes), "POST", "/v1/renew", stale); resp.StatusCode != http.StatusNotFound {
		t.Errorf("a stale renewal, which must take no place, got %s", resp.Status)
	}
	must(holder.TryAcquire(ctx, "first"))
	eventually(t, "the follower counts the leader's client", func() bool {
		u := follower.Status().FullestQuota
		return u.Resource == quotas.Clients && u.Used == 1
	})
	_, err := s.dial(creds, follower).TryAcquire(ctx, "second")
	if !errors.Is(err, leases.ErrExhausted) || !strings.Contains(err.Error(), "--max-clients") {
		t.Errorf("a new client got %v", err)
	}
	leader := serving(t, s.nodes) // the follower still has the rule's reserve
	resp := s.http(creds, leader, "POST", "/v1/acquire", `{"name": "second", "ttl_ms": 20000}`)
	if resp.StatusCode != http.StatusTooManyRequests {
		t.Errorf("a new HTTP client got %s", resp.Status)
	}
	must(s.dial(creds, follower).Get(ctx, "first"))
	s.awaitLog(leader, "refusing new clients")
	const counted = `coordd_acquire_failures_total{reason="exhausted"} 2`
	if !strings.Contains(string(must(io.ReadAll(s.http(creds, leader, "GET", "/metrics", "").Body))), counted) {
		t.Errorf("the metrics lack %s", counted)
	}
	leader.Close(ctx)
	must(holder.TryAcquire(ctx, "after a failover"))
}

type dialCounter struct {
	transport.Network
	dials atomic.Int64
}

func (n *dialCounter) Dial(ctx context.Context, addr string) (net.Conn, error) {
	n.dials.Add(1)
	return n.Network.Dial(ctx, addr)
}

func TestBusyMemberRefusesOnlyNewClients(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, unlimitedRule, func(c *node.Config) { c.CPUs = 1e-6 }) // two handshakes per second and slot
	creds, n, network := s.cert("job"), s.nodes[0], &dialCounter{Network: transport.TCP()}
	clients := 20 * runtime.GOMAXPROCS(0)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	var waiting sync.WaitGroup
	var told atomic.Bool
	for i := range clients {
		c := s.dial(creds, n, client.WithNetwork(network), client.WithLogger(nil))
		waiting.Go(func() {
			if _, err := c.Acquire(ctx, fmt.Sprint(i)); strings.Contains(fmt.Sprint(err), "too busy for new clients") {
				told.Store(true)
			}
		})
	}
	s.awaitLog(n, "too busy for new clients")
	if resp := s.http(creds, n, "GET", "/v1/status", ""); resp.StatusCode != http.StatusOK {
		t.Errorf("a client without a ticket got %s", resp.Status)
	}
	waiting.Wait()
	if dials := int(network.dials.Load()); dials > 3*clients {
		t.Errorf("%d clients dialed %d times, want at most 3 each", clients, dials)
	}
	if !told.Load() {
		t.Error("no client's error named the cause")
	}
}
