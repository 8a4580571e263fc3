package transport_test

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/rpc/admission"
	"github.com/coordd/coordd/internal/rpc/auth"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/memnet"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

var tenantLease = leases.Ref{Name: "job", Token: tokens.New(1, 7)}

// testQuota calls test with a client whose rule has 1% of each resource, which is 2 sessions, 10 requests
// and 40 releases. The member forwards to itself, like two members that forward to each other.
func testQuota(t *testing.T, b *backend, test func(*testing.T, transport.DialConfig)) {
	testRules(t, `rules: [{subjects: ["cert:tenant"], names: [job], verbs: [acquire], max-percent: 1}]`, b, test)
}

// testRules is testQuota for any policy, or none if rules is empty.
func testRules(t *testing.T, rules string, b *backend, test func(*testing.T, transport.DialConfig)) {
	bubble.Test(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "policy.yaml")
		if err := os.WriteFile(file, []byte(rules), 0o600); err != nil {
			t.Fatal(err)
		}
		policy, err := auth.LoadPolicy(file)
		if err != nil && rules != "" {
			t.Fatal(err)
		}
		f, ca, addrs := memnet.New(1), newTestCA(t), []string{"n1:7420"}
		member, tenant := ca.load("n1"), ca.load("tenant", withUsages(x509.ExtKeyUsageClientAuth))
		member.Client.ServerName, tenant.Client.ServerName = "127.0.0.1", "127.0.0.1"
		forward := dial(t, transport.DialConfig{Addrs: addrs, TLS: member, Network: f.Host("n2"), Direct: true})
		defer forward.Close()
		defer serveOn(t, f.Host("n1"), b, withTLS(member), func(cfg *server.Config) {
			log := slog.New(slog.DiscardHandler)
			gate := admission.NewGate(8192, policy.CheckRevoked, log)
			cfg.Authorizer, cfg.Listener = server.NewAuthorizer(policy, log), gate.Listener(cfg.Listener)
			gate.Total, gate.Certified = 65536, cfg.Authorizer.Certified
			cfg.Cluster, cfg.Limits.Sessions = forward, 200
		})()
		f.Delay("n2", "n1", 10*time.Millisecond, 0)
		test(t, transport.DialConfig{Addrs: addrs, TLS: tenant, Network: f.Host("client")})
	})
}

func TestForwardedReleasesTakeOneSlot(t *testing.T) {
	testQuota(t, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		c := dial(t, cfg)
		defer c.Close()
		ctx := metadata.AppendToOutgoingContext(timeout(t, time.Minute), wire.ForwardHeader, "true")
		s, err := c.Open(ctx, leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		var releases sync.WaitGroup
		defer releases.Wait()
		for range 50 {
			releases.Go(func() { s.Release(ctx, tenantLease) })
		}
		synctest.Wait()
		if _, err := s.Renew(ctx, []leases.Ref{tenantLease}); err != nil {
			t.Errorf("the renewal behind the releases: %v", err)
		}
	})
}

func TestSlowReleasesBlockNoRenewal(t *testing.T) {
	var started atomic.Int32
	slow := &backend{release: func(context.Context, leases.Ref) error {
		started.Add(1)
		time.Sleep(10 * time.Second)
		return nil
	}}
	testQuota(t, slow, func(t *testing.T, cfg transport.DialConfig) {
		c := dial(t, cfg)
		defer c.Close()
		var releases sync.WaitGroup
		defer releases.Wait()
		for range 2 { // the first session takes all slots
			s, err := c.Open(t.Context(), leases.NewID(), "", nil)
			if err != nil {
				t.Fatal(err)
			}
			for range 50 {
				releases.Go(func() {
					if err := s.Release(timeout(t, time.Minute), tenantLease); err != nil {
						t.Error(err)
					}
				})
			}
			time.Sleep(time.Second)
			if _, err := s.Renew(timeout(t, time.Second), []leases.Ref{tenantLease}); err != nil {
				t.Errorf("the renewal behind the releases: %v", err)
			}
		}
		if n := started.Load(); n != 40 {
			t.Errorf("%d releases are in progress, want the rule's 40", n)
		}
	})
}

func TestSessionBeyondItsQuotaOutlastsASlowRenewal(t *testing.T) {
	slow := &backend{renew: func(ctx context.Context, held []leases.Ref) ([]error, error) {
		select {
		case <-time.After(3 * time.Second): // the longest that a client waits
		case <-ctx.Done():
		}
		return make([]error, len(held)), ctx.Err()
	}}
	testQuota(t, slow, func(t *testing.T, cfg transport.DialConfig) {
		c := dial(t, cfg)
		defer c.Close()
		for i := range 3 {
			s, err := c.Open(t.Context(), leases.NewID(), "", nil)
			if err == nil {
				_, err = s.Renew(t.Context(), []leases.Ref{tenantLease})
			}
			if err != nil {
				t.Errorf("session %d: %v", i+1, err)
			}
		}
	})
}

// The rule has 1,024 places. A call gives them up after 250 ms, so a slow arbiter only limits its rate.
func TestRenewalsTakePlacesOfTheirRule(t *testing.T) {
	batch, id := slices.Repeat([]leases.Ref{tenantLease}, 512), leases.NewID()
	claims := slices.Repeat([]leases.ReclaimRequest{{Ref: tenantLease, TTL: time.Minute}}, 256)
	for name, c := range map[string]struct {
		atOnce int32
		call   func(context.Context, leases.Session, coorddv1.CoorddClient)
	}{
		"renew": {2, func(ctx context.Context, s leases.Session, _ coorddv1.CoorddClient) { s.Renew(ctx, batch) }},
		"reclaim": {4, func(ctx context.Context, s leases.Session, _ coorddv1.CoorddClient) {
			s.Reclaim(ctx, 2, claims)
		}},
		"unary": {128, func(ctx context.Context, _ leases.Session, api coorddv1.CoorddClient) {
			api.Renew(ctx, &coorddv1.RenewRequest{Name: "job", Session: id.String(), Token: uint64(tenantLease.Token)})
		}},
	} {
		var started atomic.Int32
		block := func(ctx context.Context) ([]error, error) {
			started.Add(1)
			<-ctx.Done()
			return nil, ctx.Err()
		}
		stuck := &backend{
			renew: func(ctx context.Context, _ []leases.Ref) ([]error, error) { return block(ctx) },
			reclaim: func(ctx context.Context, _ uint32, _ []leases.ReclaimRequest) ([]error, error) {
				return block(ctx)
			},
		}
		testQuota(t, stuck, func(t *testing.T, cfg transport.DialConfig) {
			conn := dial(t, cfg)
			defer conn.Close()
			s, err := conn.Open(t.Context(), id, "", nil)
			cc, dialErr := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
			if err != nil || dialErr != nil {
				t.Fatal(err, dialErr)
			}
			defer cc.Close()
			for range 3 * c.atOnce {
				go c.call(t.Context(), s, coorddv1.NewCoorddClient(cc))
			}
			for round := range int32(2) {
				time.Sleep(200 * time.Millisecond)
				if got, want := started.Load(), (round+1)*c.atOnce; got != want {
					t.Errorf("%s: got %d calls in round %d, want %d", name, got, round, want)
				}
			}
		})
	}
}

func TestClientsWithoutAQuotaShareTheirPlaces(t *testing.T) {
	const places = 16384 / 8
	for _, rules := range []string{"", `rules: [{subjects: ["cert:*"], names: ["*"], verbs: [acquire]}]`} {
		var started atomic.Int32
		stuck := &backend{renew: func(ctx context.Context, _ []leases.Ref) ([]error, error) {
			started.Add(1)
			<-ctx.Done()
			return nil, ctx.Err()
		}}
		testRules(t, rules, stuck, func(t *testing.T, cfg transport.DialConfig) {
			renewal := &coorddv1.RenewRequest{
				Name:    "job",
				Session: leases.NewID().String(),
				Token:   uint64(tenantLease.Token),
			}
			for range 3 {
				cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
				if err != nil {
					t.Fatal(err)
				}
				defer cc.Close()
				for range places / 2 {
					go coorddv1.NewCoorddClient(cc).Renew(t.Context(), renewal)
				}
			}
			if time.Sleep(200 * time.Millisecond); started.Load() > places || started.Load() == 0 {
				t.Errorf("rules %q: got %d calls at once, want up to %d", rules, started.Load(), places)
			}
		})
	}
}

// Clients take a failed health check to mean that the member is frozen.
func TestHealthCheckTakesNoSlot(t *testing.T) {
	stuck := &backend{get: func(ctx context.Context, _ string) (leases.State, error) {
		<-ctx.Done()
		return leases.State{}, ctx.Err()
	}}
	testQuota(t, stuck, func(t *testing.T, cfg transport.DialConfig) {
		cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		for range 10 {
			go coorddv1.NewCoorddClient(cc).Get(t.Context(), &coorddv1.GetRequest{Name: "job"})
		}
		time.Sleep(time.Second)
		_, err = healthv1.NewHealthClient(cc).Check(timeout(t, time.Second), &healthv1.HealthCheckRequest{})
		if err != nil {
			t.Error(err)
		}
	})
}

// lostDelegate is a backend whose domains are unavailable.
type lostDelegate struct{ *backend }

func (b lostDelegate) Open(
	ctx context.Context, id leases.ID, domain string, on func(leases.Event),
) (leases.Session, error) {
	if domain != "" {
		return nil, leases.ErrUnavailable
	}
	return b.backend.Open(ctx, id, domain, on)
}

func TestUnavailableDomainBlocksNoQueuedSession(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := memnet.New(1)
		defer serveOn(t, f.Host("n1"), follower("n2:7420"), func(cfg *server.Config) {
			cfg.Cluster = lostDelegate{&backend{}}
		})()
		cc, err := transport.NewClientConn("n1:7420", nil, f.Host("client"))
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		ctx := metadata.AppendToOutgoingContext(t.Context(), wire.ForwardHeader, wire.ForwardIfBusy)
		open := func(domain string) coorddv1.Coordd_SessionClient {
			stream, err := coorddv1.NewCoorddClient(cc).Session(ctx)
			if err != nil {
				t.Fatal(err)
			}
			id := leases.NewID()
			stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:], Domain: domain}})
			synctest.Wait()
			return stream
		}
		for range 50 { // more than a member turns away
			open("")
		}
		open("@tenant")
		start := time.Now()
		if resp, err := open("").Recv(); resp.GetOpened() == nil || time.Since(start) > 0 {
			t.Errorf("got %v, %v after %v, want a session at once", resp, err, time.Since(start))
		}
	})
}

const floodCalls = 2000

// flood opens a session that sends call floodCalls times. It reads nothing after Opened.
func flood(t *testing.T, cc *grpc.ClientConn, call *coorddv1.Call) coorddv1.Coordd_SessionClient {
	t.Helper()
	stream, err := coorddv1.NewCoorddClient(cc).Session(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	id := leases.NewID()
	stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}})
	if first, err := stream.Recv(); first.GetOpened() == nil {
		t.Fatal(first, err)
	}
	go func() {
		for id := range uint64(floodCalls) {
			stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{{Id: id + 1, Call: call.Call}}})
		}
	}()
	return stream
}

// A rule has 8,192 places for 250 ms. Each case needs more, but not twice as many.
func TestRejectionsAreDelayed(t *testing.T) {
	long := leases.Ref{Name: strings.Repeat("n", leases.MaxName), Token: tenantLease.Token} // takes 3 places
	full := &backend{acquire: func(context.Context, leases.AcquireRequest) (leases.Grant, error) {
		return leases.Grant{}, &leases.ExhaustedError{Resource: long.Name}
	}}
	type clients struct {
		leases.Session
		api coorddv1.CoorddClient
	}
	for name, c := range map[string]struct {
		calls int
		want  error
		call  func(context.Context, clients) error
	}{
		"release": {3000, leases.ErrDenied, func(ctx context.Context, c clients) error {
			return c.Release(ctx, long)
		}},
		"batch": {30, leases.ErrDenied, func(ctx context.Context, c clients) error {
			results, err := c.Renew(ctx, slices.Repeat([]leases.Ref{long}, 100))
			return errors.Join(append(results, err)...)
		}},
		"acquire": {3000, leases.ErrExhausted, func(ctx context.Context, c clients) error {
			_, err := c.Acquire(ctx, acquireRequest("job"))
			return err
		}},
		"unary": {600, leases.ErrInvalid, func(ctx context.Context, c clients) error {
			_, err := c.api.Renew(ctx, &coorddv1.RenewRequest{Name: "job"})
			return wire.FromGRPC(err)
		}},
		"watch": {600, leases.ErrDenied, func(ctx context.Context, c clients) error {
			stream, err := c.api.Watch(ctx, &coorddv1.WatchRequest{Prefix: "other"})
			if err == nil {
				_, err = stream.Recv()
			}
			return wire.FromGRPC(err)
		}},
	} {
		testQuota(t, full, func(t *testing.T, cfg transport.DialConfig) {
			conn := dial(t, cfg)
			defer conn.Close()
			s, err := conn.Open(t.Context(), leases.NewID(), "", nil)
			cc, dialErr := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
			if err != nil || dialErr != nil {
				t.Fatal(err, dialErr)
			}
			defer cc.Close()
			start := time.Now()
			for range c.calls {
				if err := c.call(t.Context(), clients{s, coorddv1.NewCoorddClient(cc)}); !errors.Is(err, c.want) {
					t.Fatalf("%s: got %v, want %v", name, err, c.want)
				}
			}
			if took := time.Since(start); took != 250*time.Millisecond {
				t.Errorf("%s: %d rejections took %v, want 250ms", name, c.calls, took)
			}
		})
	}
}

// The unary calls need the rule's places for 2 s.
func TestRejectionsOfOthersPauseNoSession(t *testing.T) {
	other := leases.Ref{Name: "other", Token: tenantLease.Token}
	testQuota(t, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		conn := dial(t, cfg)
		defer conn.Close()
		s, err := conn.Open(t.Context(), leases.NewID(), "", nil)
		if err != nil {
			t.Fatal(err)
		}
		for range 5 {
			cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
			if err != nil {
				t.Fatal(err)
			}
			defer cc.Close()
			for range 400 {
				go coorddv1.NewCoorddClient(cc).Renew(t.Context(), &coorddv1.RenewRequest{Name: "job"})
			}
		}
		synctest.Wait()
		s.Renew(t.Context(), slices.Repeat([]leases.Ref{other}, 300))
		if _, err := s.Renew(timeout(t, time.Millisecond), []leases.Ref{tenantLease}); err != nil {
			t.Error(err)
		}
	})
}

func TestManySessionsShareTheLimitOnRejections(t *testing.T) {
	race.SkipSlow(t)
	invalid := slices.Repeat([]leases.Ref{{Name: "other", Token: tenantLease.Token}}, 128)
	rule := `rules: [{subjects: ["cert:tenant"], names: [job], verbs: [acquire], max-percent: 100}]`
	testRules(t, rule, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		var rejected atomic.Int64
		c := dial(t, cfg)
		defer c.Close()
		for range 400 {
			s, err := c.Open(t.Context(), leases.NewID(), "", nil)
			if err != nil {
				t.Fatal(err)
			}
			go func() {
				for s.Err() == nil {
					results, _ := s.Renew(t.Context(), invalid)
					rejected.Add(int64(len(results)))
				}
			}()
		}
		time.Sleep(1100 * time.Millisecond)
		rejected.Store(0)
		time.Sleep(time.Second)
		if got := rejected.Load(); got < 30000 || got > 32768 {
			t.Errorf("%d rejections in a second, want about 32,000", got)
		}
	})
}

// No session has enough rejections to pause. They are worth 3,000 calls outside a session.
func TestShortSessionsAreDelayed(t *testing.T) {
	race.SkipSlow(t)
	long := &coorddv1.LeaseRef{Name: strings.Repeat("n", leases.MaxName), Token: uint64(tenantLease.Token)}
	denied := &coorddv1.Call_Renew{Renew: &coorddv1.Renew{Leases: slices.Repeat([]*coorddv1.LeaseRef{long}, 42)}}
	testQuota(t, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		start, id := time.Now(), leases.NewID()
		for range 430 {
			stream, err := coorddv1.NewCoorddClient(cc).Session(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}})
			stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{{Id: 1, Call: denied}}})
			stream.Recv()
			stream.Recv()
			stream.CloseSend()
			for err == nil {
				_, err = stream.Recv()
			}
		}
		if time.Since(start) == 0 {
			t.Error("no session was delayed")
		}
	})
}

func TestCallsInProgressAreLimited(t *testing.T) {
	testQuota(t, &backend{}, func(t *testing.T, cfg transport.DialConfig) {
		connect := func() *grpc.ClientConn {
			cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { cc.Close() })
			return cc
		}
		begin := func(cc *grpc.ClientConn, n int) (cancel func()) { // the requests never arrive
			ctx, cancel := context.WithCancel(t.Context())
			for range n {
				cc.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, coorddv1.Coordd_Get_FullMethodName)
			}
			synctest.Wait()
			return cancel
		}
		call := func(cc *grpc.ClientConn) error {
			_, err := coorddv1.NewCoorddClient(cc).Status(t.Context(), &coorddv1.StatusRequest{})
			return wire.FromGRPC(err)
		}
		cancel, holder := begin(connect(), 1000), connect()
		defer begin(connect(), 100)()
		if err := call(holder); err != nil {
			t.Errorf("a connection's own call: %v", err)
		}
		defer begin(holder, 8)()
		if err := call(holder); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("a further call: got %v, want %v", err, leases.ErrUnavailable)
		}
		flood(t, holder, &coorddv1.Call{}) // it fails unless the session opens
		_, err := coorddv1.NewCoorddClient(holder).Renew(t.Context(), &coorddv1.RenewRequest{
			Name: tenantLease.Name, Token: uint64(tenantLease.Token), Session: leases.NewID().String(),
		})
		if err != nil {
			t.Errorf("a renewal: %v", err)
		}
		cancel()
		synctest.Wait()
		if err := call(holder); err != nil {
			t.Errorf("after other calls have ended: %v", err)
		}
	})
}

// The rule may have one session that waits for its client.
func TestUnreadRepliesAreLimited(t *testing.T) {
	var started atomic.Int32
	b := &backend{release: func(context.Context, leases.Ref) error {
		started.Add(1)
		return errs.Errorf(leases.ErrNotHeld, "%s", strings.Repeat("x", 2000)) // not a rejection
	}}
	release := &coorddv1.Call{Call: &coorddv1.Call_Release{Release: &coorddv1.Release{Lease: wire.ToRef(tenantLease)}}}
	testQuota(t, b, func(t *testing.T, cfg transport.DialConfig) {
		cc, err := transport.NewClientConn(cfg.Addrs[0], cfg.TLS, cfg.Network)
		if err != nil {
			t.Fatal(err)
		}
		defer cc.Close()
		first := flood(t, cc, release)
		time.Sleep(time.Second)
		if got := started.Load(); got > 1500 { // the client's window holds 500 replies
			t.Errorf("the member served %d calls whose replies were not read", got)
		}
		second := flood(t, cc, release)
		time.Sleep(100 * time.Millisecond)

		c := dial(t, cfg)
		defer c.Close()
		s, err := c.Open(t.Context(), leases.NewID(), "", nil)
		if err == nil {
			_, err = s.Renew(t.Context(), []leases.Ref{tenantLease})
		}
		if err != nil {
			t.Errorf("a renewal under the same rule: %v", err)
		}
		if err := readReplies(second); !errors.Is(err, leases.ErrUnavailable) {
			t.Errorf("the second session: got %v, want unavailable", err)
		}
		if err := readReplies(first); err != nil {
			t.Errorf("the first session did not resume: %v", err)
		}
	})
}

// readReplies reads all replies to a flood, or returns the session's final status.
func readReplies(stream coorddv1.Coordd_SessionClient) error {
	for n := 0; n < floodCalls; {
		resp, err := stream.Recv()
		if err = cmp.Or(err, wire.FromStatus(resp.GetStatus())); err != nil {
			return err
		}
		n += len(resp.Replies)
	}
	return nil
}
