package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// The leader is killed three times and suspended once under load, and the history must stay
// correct. The tests of internal/history show that incorrect histories are rejected.
//
// The faults are paced by the workload's progress, so a slow machine only makes the test longer.
func TestLeasesSurviveTheirLeader(t *testing.T) {
	tier.Require(t, tier.Integration) // not parallel: it can use all of two cores
	const (
		clients = 64
		names   = 16
	)
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	ca := newCertAuthority(t)
	s := startLeaderFaults(t, ca)
	own := s.client.load(t)
	testUntrustedClients(t, ca, own, s.addrs)

	c := &workload{
		t: t, history: history.NewRecorder(clock.System()), names: names, ttl: 5 * time.Second,
		seed: seed, longHolds: rateLimit{every: 3 * time.Second}, crashes: rateLimit{every: 2 * time.Second},
	}
	c.connect(clients, transport.DialConfig{Addrs: s.addrs, TLS: own})
	k := newLongLivedHolder(&workload{t: t, conns: c.conns, history: c.history, ttl: 16 * tlsElection}, c.name(0))
	progress := func() {
		target := c.grants.Load() + minGrants/5
		eventually(t, time.Minute, "the workload makes progress", func() bool { return c.grants.Load() >= target })
	}
	c.start(clients - 1)
	for range 2 {
		progress()
		s.killLeader()
	}
	progress()
	i := s.replaceLeader("paused", s.pause)
	elapse.For(2*c.ttl, "the workload's leases must expire in the suspended leader's table, which cannot be read")
	s.resume(i)
	progress()
	s.killLeader()
	progress()
	// How many responses a kill loses is a matter of chance.
	for extra := 0; extra < 5 && lostResponses(c.history.History()) < minLostResponses; extra++ {
		s.killLeader()
		progress()
	}
	for extra := 0; extra < 20 && expiries(c.history.History()) < minExpiries; extra++ {
		progress()
	}
	c.end()

	acquireAll(c)
	k.end(s)
	s.checkAlive()
	checkSurvival(t, c.history.History(), len(s.terms)-1)
}

// Minimum counts for a history to be meaningful.
const (
	minTermChanges   = 4 // term changes
	minGrants        = 1000
	minExpiries      = 10
	minLostResponses = 20 // attempts whose first request got no response
)

// checkSurvival checks that the history is correct and meaningful.
func checkSurvival(t *testing.T, h history.History, changes int) {
	t.Helper()
	startTime := time.Now()
	if err := h.Check(2 * time.Minute); err != nil {
		t.Error(err)
	}
	t.Logf("checked in %v: %+v", time.Since(startTime).Round(time.Millisecond), h.Counts())
	for _, c := range []struct {
		what         string
		got, minimum int
	}{
		{"term changes", changes, minTermChanges},
		{"grants", h.Counts().Grants, minGrants},
		{"expiries", expiries(h), minExpiries},
		{"lost responses", lostResponses(h), minLostResponses},
	} {
		t.Logf("%d %s", c.got, c.what)
		if c.got < c.minimum {
			t.Errorf("workload too small: got %d %s, want at least %d", c.got, c.what, c.minimum)
		}
	}
}

// expiries counts the leases that had a successor without being released or withdrawn.
func expiries(h history.History) (n int) {
	withdrawn, ended, granted := map[leases.ID]bool{}, map[tokens.Token]bool{}, map[string][]tokens.Token{}
	for _, e := range h.Events {
		switch {
		case e.Kind == history.Withdraw:
			withdrawn[e.Attempt] = true
		case e.Kind == history.Release:
			ended[e.Token] = true
		}
	}
	for _, e := range h.Events {
		if e.Kind == history.Acquire && e.Outcome == history.Done {
			granted[e.Name] = append(granted[e.Name], e.Token)
			ended[e.Token] = ended[e.Token] || withdrawn[e.Attempt]
		}
	}
	for _, all := range granted {
		slices.Sort(all)
		all = slices.Compact(all)
		for _, t := range all[:len(all)-1] {
			if !ended[t] {
				n++
			}
		}
	}
	return n
}

// lostResponses counts the attempts whose first request had an unknown outcome, unless the client
// canceled it.
func lostResponses(h history.History) (n int) {
	tried := map[leases.ID]bool{}
	for _, e := range h.Events {
		if e.Kind != history.Acquire || tried[e.Attempt] {
			continue
		}
		tried[e.Attempt] = true
		if e.Outcome == history.Unknown && !errors.Is(e.Err, context.Canceled) {
			n++
		}
	}
	return n
}

// longLivedHolder is a client that holds one lease from the start to the end.
type longLivedHolder struct {
	*recordedClient
	lease *client.Lease
	held  *history.ActiveHold
	token tokens.Token
}

func newLongLivedHolder(c *workload, name string) *longLivedHolder {
	c.t.Helper()
	g := c.newClient(0, "long-lived")
	ctx, cancel := context.WithTimeout(c.t.Context(), 10*time.Second)
	defer cancel()
	l, held, err := g.hold(ctx, name, true)
	if err != nil {
		c.t.Fatal(err)
	}
	return &longLivedHolder{g, l, held, l.Token()}
}

// end checks that the lease still has its token, and releases it.
func (k *longLivedHolder) end(s *leaderFaults) {
	t := k.workload.t
	t.Helper()
	if err := k.lease.Err(); err != nil {
		t.Errorf("a continuously renewed lease ended: %v", err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	switch state, err := s.conn.Get(ctx, k.lease.Name()); {
	case err != nil:
		t.Errorf("get %q: %v", k.lease.Name(), err)
	case state.Token != k.token || k.lease.Token() != k.token || state.Owner.Label != k.name:
		t.Errorf("got %v and %+v, want token %v throughout", k.lease.Token(), state, k.token)
	}
	k.held.End()
	if err := k.lease.Release(ctx); err != nil {
		t.Error(err)
	}
	k.shutdown()
}

// acquireAll checks that every name except the long-lived holder's becomes free.
func acquireAll(c *workload) {
	c.t.Helper()
	g := c.newClient(0, "successor")
	ctx, cancel := context.WithTimeout(c.t.Context(), 20*time.Second)
	defer cancel()
	var all sync.WaitGroup
	for i := 1; i < c.names; i++ {
		all.Go(func() {
			l, held, err := g.hold(ctx, c.name(i), true)
			if err != nil {
				c.t.Error(err)
				return
			}
			held.End()
			if err := l.Release(ctx); err != nil {
				c.t.Error(err)
			}
		})
	}
	all.Wait()
	g.shutdown()
}

// tlsElection leaves time for heartbeats while all clients repeat their TLS handshakes under the race
// detector. With a shorter timeout, each election can cause the next.
const tlsElection = 600 * time.Millisecond

// leaderFaults kills and pauses the leaders of a cluster, and counts their terms.
type leaderFaults struct {
	*cluster
	conn  *transport.Conn
	terms map[uint64]bool // terms in which a leader was seen serving
	term  uint64          // the last of them
}

// startLeaderFaults starts three members with TLS, and with the race detector if the test has it.
func startLeaderFaults(t *testing.T, ca *certAuthority) *leaderFaults {
	t.Helper()
	c := newCluster(t, clusterConfig{
		size: 3, memberCert: ca.issue("node").forAll, client: ca.issue("client"), electionTimeout: tlsElection,
		program: selfCommand, waitTimeout: time.Minute,
	})

	// Handshakes are slow under the race detector, so reading the status must not add any.
	own := c.client.load(t)
	c.http = httpsClient(t, own)
	c.http.Timeout = 5 * time.Second

	conn, err := transport.Dial(transport.DialConfig{Addrs: c.addrs, TLS: own})
	noError(t, err)
	t.Cleanup(func() { conn.Close() })

	s := &leaderFaults{cluster: c, conn: conn, terms: map[uint64]bool{}}
	s.start(0, 1, 2)
	s.waitLeaderWith("bootstrap", s.isCurrentAndHealthy)
	return s
}

// recordTerm counts the term of a serving leader. It returns false if a later term was seen before,
// which happens when a paused leader resumes.
func (s *leaderFaults) recordTerm(status *coorddv1.ClusterStatus) bool {
	if status.GetTerm() < s.term {
		return false
	}
	s.term = status.GetTerm()
	s.terms[s.term] = true
	return true
}

func (s *leaderFaults) isCurrentAndHealthy(status *coorddv1.ClusterStatus) bool {
	return s.recordTerm(status) && s.isHealthy(status)
}

// replaceLeader applies a fault to the leader of a healthy cluster, waits for a new leader and
// returns the old one's index.
func (s *leaderFaults) replaceLeader(what string, fault func(members ...int)) int {
	s.t.Helper()
	old, before := s.waitLeaderWith("a leader serves and reaches all voters", s.isCurrentAndHealthy)

	fault(old)
	s.waitLeaderWith(s.name(old)+" was "+what, func(status *coorddv1.ClusterStatus) bool {
		return s.recordTerm(status) && status.GetTerm() > before.GetTerm()
	}, old)
	return old
}

// killLeader kills the leader, waits for a new one and restarts the old one.
func (s *leaderFaults) killLeader() {
	s.t.Helper()
	s.start(s.replaceLeader("killed", s.kill))
}

// testUntrustedClients checks that each kind of TLS mismatch is rejected with a specific error.
func testUntrustedClients(t *testing.T, ca *certAuthority, own *transport.TLS, addrs []string) {
	t.Helper()
	other := newCertAuthority(t)
	foreign := other.issue("outsider").load(t)
	trusting := other.issue("trusting-outsider").load(t)
	trusting.Client.RootCAs = own.Client.RootCAs
	var all sync.WaitGroup
	for _, c := range []struct {
		who      string
		tls      *transport.TLS
		wantText string
	}{
		{"a plain client", nil, "the server requires TLS, but the client uses plaintext"},
		{
			"a client without certificate", &transport.TLS{Client: &tls.Config{RootCAs: own.Client.RootCAs}},
			"the server requires a client certificate issued by its CA",
		},
		{
			"a client with a certificate of another CA", trusting,
			"the server rejected the client certificate because another CA issued it",
		},
		{"a client of another CA", foreign, "was not issued by the configured CA"},
	} {
		all.Go(func() {
			if err := tryAcquire(t.Context(), addrs, c.tls); err == nil || !errors.Is(err, leases.ErrUnavailable) ||
				!strings.Contains(err.Error(), c.wantText) {
				t.Errorf("%s: got %v, want ErrUnavailable with %q", c.who, err, c.wantText)
			}
		})
	}
	all.Wait()
}

func tryAcquire(ctx context.Context, addrs []string, tls *transport.TLS) (err error) {
	c, err := client.Dial(addrs, client.WithTLS(tls))
	if err != nil {
		return fmt.Errorf("dial: %v", err)
	}
	defer func() {
		if closed := c.Close(ctx); err == nil {
			err = closed
		}
	}()
	shortCtx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	_, err = c.TryAcquire(shortCtx, "x")
	return err
}
