package dynamodb

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
	"github.com/coordd/coordd/internal/testing/nodetest"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// speed describes the performance of a slowTable.
type speed struct {
	latency  time.Duration
	rate     int  // requests per second
	throttle bool // reject requests instead of building a long queue
}

var normal = speed{latency: 20 * time.Millisecond, rate: 10_000}

// slowTable serves a FIFO queue. A request that times out still uses its turn.
type slowTable struct {
	table *fakedynamo.Table

	mu    sync.Mutex // guards the fields below
	speed speed
	free  time.Time // when the queue becomes empty
}

func (s *slowTable) setSpeed(to speed) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.speed = to
}

func (s *slowTable) enqueue() (delay time.Duration, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	wait := max(time.Until(s.free), 0) + time.Second/time.Duration(s.speed.rate)
	if s.speed.throttle && wait > 100*time.Millisecond {
		return s.speed.latency, false
	}
	s.free = time.Now().Add(wait)
	return s.speed.latency + wait, true
}

func (s *slowTable) serve(l call) (*http.Response, error) {
	l.connected()
	delay, ok := s.enqueue()
	select {
	case <-time.After(delay):
	case <-l.Context().Done():
		return nil, l.Context().Err()
	}
	if !ok {
		return l.exception(400, "ThrottlingException")
	}
	w := httptest.NewRecorder()
	s.table.ServeHTTP(w, l.Request)
	return l.respond(w.Code, w.Body.String())
}

// Whole members use the real client here, because its timeouts and retries interact with theirs.
func TestSlowTableOnlyDelaysTakeover(t *testing.T) {
	if race.Enabled {
		t.Skip("too slow with the race detector; runs in make test")
	}
	kill, partition := (*nodetest.Cluster).KillSite, (*nodetest.Cluster).PartitionSite
	for _, tt := range []struct {
		name  string
		tier  tier.Tier
		speed speed
		fault func(c *nodetest.Cluster, site string)
	}{
		{"queued, site lost", tier.Fast, speed{normal.latency, 100, false}, kill},
		{"queued, partition", tier.Soak, speed{normal.latency, 100, false}, partition},
		{"throttled, site lost", tier.Soak, speed{normal.latency, 100, true}, kill},
		{"high latency, site lost", tier.Soak, speed{600 * time.Millisecond, normal.rate, false}, kill},
	} {
		t.Run(tt.name, func(t *testing.T) {
			tier.Require(t, tt.tier)
			bubble.Test(t, func(t *testing.T) { testTakeover(t, tt.speed, tt.fault) })
		})
	}
}

func testTakeover(t *testing.T, slow speed, fault func(c *nodetest.Cluster, site string)) {
	table := &slowTable{table: fakedynamo.New("registers"), speed: normal}
	stores := func() []replicated.Replica {
		s := openFake(t, &network{do: table.serve}, Config{Clock: clock.NewRuntime()})
		return []replicated.Replica{{Store: s, Name: "table"}}
	}
	cfg := nodetest.TwoSites()
	info, err := setup.Init(t.Context(), stores(), *cfg.Arbiter, replicated.Options{})
	if err != nil {
		t.Fatal(err)
	}
	cfg.Configure = func(c *node.Config) {
		set := replicated.New(info.ID, stores(), nil)
		t.Cleanup(set.Close)
		c.Arbiter = set
	}
	c := nodetest.New(t, cfg)
	lost, other := c.LeaderSite()
	survivors := nodetest.ClientConfig{Nodes: c.NodesAt(other), Site: other}
	holder, newcomer := c.Client("holder", survivors), c.Client("newcomer", survivors)
	var holds []*nodetest.Hold
	for i := range 25 {
		h, err := holder.Acquire(t.Context(), fmt.Sprint("jobs/", i))
		if err != nil {
			t.Fatal(err)
		}
		holds = append(holds, h)
	}
	time.Sleep(timing.RenewInterval(leases.DefaultTTL))

	table.setSpeed(slow)
	fault(c, lost)
	began := time.Now()
	// The leases must outlast their TTL. At a high latency, the grant comes a few round trips after that.
	ctx, cancel := context.WithTimeout(t.Context(), leases.DefaultTTL+time.Second+10*slow.latency)
	defer cancel()
	if _, err := newcomer.Acquire(ctx, "free"); err != nil {
		t.Fatal(err)
	}
	t.Logf("granted after %v", time.Since(began).Round(100*time.Millisecond))
	<-ctx.Done()
	for _, h := range holds {
		if err := h.Err(); err != nil {
			t.Fatal(err)
		}
	}
}
