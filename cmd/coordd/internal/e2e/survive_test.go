package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/history"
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
	own := ca.issue("client").load(t)
	s := startTLSCluster(t, ca, own)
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
		s.kill()
	}
	progress()
	i := s.signalLeader(syscall.SIGSTOP)
	cli.Sleep(t.Context(), 2*c.ttl) // the workload's leases in the suspended leader's table expire
	s.members[i].signal(syscall.SIGCONT)
	progress()
	s.kill()
	progress()
	// How many responses a kill loses is a matter of chance.
	for extra := 0; extra < 5 && lostResponses(c.history.History()) < minLostResponses; extra++ {
		s.kill()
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
func (k *longLivedHolder) end(s *tlsCluster) {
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

// tlsCluster is a cluster of three processes with TLS, and with the race detector if the test has
// it.
type tlsCluster struct {
	*testCluster
	tls   []string // flags
	conn  *transport.Conn
	terms map[uint64]bool // terms in which a leader was seen serving
	term  uint64          // the last of them
}

func newTLSCluster(t *testing.T, own *transport.TLS) *tlsCluster {
	t.Helper()
	s := &tlsCluster{testCluster: newTestCluster(t), terms: map[uint64]bool{}}
	conn, err := transport.Dial(transport.DialConfig{Addrs: s.addrs, TLS: own})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s.conn = conn
	return s
}

func startTLSCluster(t *testing.T, ca *certAuthority, own *transport.TLS) *tlsCluster {
	t.Helper()
	s := newTLSCluster(t, own)
	s.tls = ca.issue("node").flags()
	for i := range s.members {
		s.start(i)
	}
	s.waitHealthy()
	return s
}

// memoryDir returns a directory on tmpfs if possible. A node exits when a write takes two election
// timeouts, which happens on the disk of a loaded machine.
func memoryDir(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "coordd-test-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

func (s *tlsCluster) start(i int) {
	s.t.Helper()
	s.members[i] = startProcess(s.t,
		selfCommand(s.t, slices.Concat(s.args(i), s.tls, []string{"--election-timeout", tlsElection.String()})...))
}

// waitServing waits for a serving leader, in the last seen term or later, whose status satisfies
// the condition.
func (s *tlsCluster) waitServing(what string, wanted func(*coorddv1.ClusterStatus) bool) (c *coorddv1.ClusterStatus) {
	s.t.Helper()
	eventually(s.t, time.Minute, what, func() bool {
		ctx, cancel := context.WithTimeout(s.t.Context(), 5*time.Second)
		defer cancel()
		r, err := s.conn.Status(ctx, "")
		if c = r.GetCluster(); err != nil || !c.GetServing() || c.GetTerm() < s.term {
			return false
		}
		s.term = c.GetTerm()
		s.terms[s.term] = true
		return wanted(c)
	})
	return c
}

func (s *tlsCluster) waitHealthy() *coorddv1.ClusterStatus {
	s.t.Helper()
	return s.waitServing("a leader serves and reaches all voters", func(c *coorddv1.ClusterStatus) bool {
		there := 0
		for _, m := range c.GetMembers() {
			if m.GetVoter() && m.GetReachable() {
				there++
			}
		}
		return there == len(s.members)
	})
}

// signalLeader signals the leader, waits for a new one and returns the old one's index.
func (s *tlsCluster) signalLeader(sig syscall.Signal) (i int) {
	s.t.Helper()
	before, at := s.waitHealthy(), time.Now()
	if i = slices.Index(s.addrs, before.GetLeaderAddress()); i < 0 {
		s.t.Fatalf("got leader %q, want one of %v", before.GetLeaderAddress(), s.addrs)
	}
	s.members[i].signal(sig)
	after := s.waitServing("another leader serves", func(c *coorddv1.ClusterStatus) bool {
		return c.GetTerm() > before.GetTerm() && c.GetLeader() != before.GetLeader()
	})
	s.t.Logf("%s, leader of term %d: %v; %s serves in term %d, %v later", before.GetLeader(), before.GetTerm(), sig,
		after.GetLeader(), after.GetTerm(), time.Since(at).Round(time.Millisecond))
	return i
}

// kill kills the leader, waits for a new one and restarts the old one.
func (s *tlsCluster) kill() {
	s.t.Helper()
	i := s.signalLeader(syscall.SIGKILL)
	s.members[i].wait(5 * time.Second)
	s.start(i)
}

// checkAlive fails the test if a member has exited.
func (s *tlsCluster) checkAlive() {
	s.t.Helper()
	for _, m := range s.members {
		select {
		case <-m.ended:
			s.t.Errorf("coordd %v exited: %v", m.args, m.cmd.ProcessState)
		default:
		}
	}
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
