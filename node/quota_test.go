package node_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
)

func startTenants(t *testing.T, percent int, store arbiter.Store) (*secured, *node.Node, string) {
	rules := fmt.Sprintf(`
  - {subjects: ["cert:tenant"], names: [tenant/*], verbs: [acquire, publish], max-percent: %d}
  - {subjects: ["cert:other"], names: [other/*], verbs: [acquire, publish]}`, percent)
	s := startSecured(t, 1, rules, func(c *node.Config) {
		c.Arbiter, c.Bootstrap, c.Join = store, false, nil
		c.Checkpoints = checkpoints.Limits{Value: 1 << 10, Lease: 1 << 19, Total: 1 << 20, Siblings: 16}
		c.MaxTopics, c.MaxTopicBytes = 200, 32<<20
	})
	return s, s.nodes[0], rules
}

func TestQuotasOfStreamsAndStoredData(t *testing.T) {
	t.Parallel()
	s, n, rules := startTenants(t, 1, setup.Memory(setup.Settings{}))
	type user struct {
		name   string
		client *client.Client
		lease  *client.Lease
		post   func(path, format string, args ...any) error
		api    coorddv1.CoorddClient
	}
	newUser := func(name string) user {
		creds := s.cert(name)
		c := s.dial(creds, n)
		post := func(path, format string, args ...any) error {
			if resp := s.http(creds, n, "POST", path, fmt.Sprintf(format, args...)); resp.StatusCode != http.StatusOK {
				return errors.New(string(must(io.ReadAll(resp.Body))))
			}
			return nil
		}
		return user{name, c, must(c.Acquire(timeout(t), name+"/job")), post, coorddv1.NewCoorddClient(s.grpc(creds, n))}
	}
	tenant, other := newUser("tenant"), newUser("other")
	ctx, kilobyte := timeout(t), strings.Repeat("x", 1000)
	for _, c := range []struct {
		resource string
		use      func(u user, i int) error
	}{
		{quotas.CheckpointBytes, func(u user, i int) error {
			return u.post("/v1/checkpoint/put", `{"lease": %q, "token": "%d", "proof": %q, "key": "k%d", `+
				`"writer": %q, "n": 1, "data": %q}`,
				u.lease.Name(), uint64(u.lease.Token()), u.lease.Proof().String(), i, leases.NewID().String(), kilobyte)
		}},
		{quotas.Topics, func(u user, i int) error {
			return u.post("/v1/publish", `{"topic": "%s/%d"}`, u.name, i)
		}},
		{quotas.TopicBytes, func(u user, _ int) error {
			return u.post("/v1/publish", `{"topic": "%s/0", "payload": %q}`, u.name, strings.Repeat(kilobyte, 60))
		}},
		{quotas.Jobs, func(u user, i int) error {
			_, err := clienthook.Of(u.client).SetSchedule(ctx, fmt.Sprint(u.name, "/", i), must(runs.ParseSchedule("@daily")), time.Now())
			return err
		}},
		{"watches and subscriptions", func(u user, _ int) error {
			s.reload(n, s.issuer.Config("k8s"), rules) // the counts must survive it
			_, err := must(u.api.Watch(ctx, &coorddv1.WatchRequest{Prefix: u.name + "/"})).Recv()
			return err
		}},
	} {
		var err error
		for i := 0; err == nil && i < 40; i++ {
			err = c.use(tenant, i)
		}
		if want := c.resource + ", under the policy rule for [tenant/*]"; !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want the limit on %s", err, want)
		}
		if err := c.use(other, 0); err != nil {
			t.Errorf("%s of another rule: %v", c.resource, err)
		}
		if u := n.Status().FullestQuota; u.Rule != "[tenant/*]" || u.Ratio() < 0.8 {
			t.Errorf("%s: got the fullest quota %+v", c.resource, u)
		}
	}
}

func TestFullQuotasDoNotHideEachOther(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["cert:tenant"], names: [tenant/*], verbs: [acquire, publish], max-percent: 1}
  - {subjects: ["cert:other"], names: ["*"], verbs: [acquire]}`, func(c *node.Config) {
		c.Checkpoints = checkpoints.Limits{Value: 90_000, Lease: 100_000, Total: 100_000, Siblings: 16}
		c.MaxTopics = 100
	})
	n, ctx := s.nodes[0], timeout(t)
	lease := must(s.dial(s.cert("other"), n).Acquire(ctx, "other"))
	tenant := coorddv1.NewTopicsClient(s.grpc(s.cert("tenant"), n))
	must(tenant.Publish(ctx, &coorddv1.PublishRequest{Topic: "tenant/t"}))
	if u := n.Status().FullestQuota; u.Rule != "[tenant/*]" || u.Ratio() != 1 {
		t.Fatalf("got %+v, want the rule's only topic", u)
	}
	must(coorddv1.NewCheckpointsClient(s.grpc(s.cert("other"), n)).PutCheckpoint(ctx, &coorddv1.PutCheckpointRequest{
		Lease: "other", Token: uint64(lease.Token()), Proof: lease.Proof().String(), Key: "k",
		Writer: leases.NewID().String(), N: 1, Data: make([]byte, 85_000),
	}))
	if u := n.Status().FullestQuota; u.Limit != 100_000 || !strings.Contains(u.Flag, "--checkpoint-total-bytes") {
		t.Errorf("got %+v, want the total of the checkpoints", u)
	}
	for subject, want := range map[string]string{"other": "[tenant/*]", "tenant": "some names"} {
		api := coorddv1.NewCoorddClient(s.grpc(s.cert(subject), n))
		verdict := must(api.Status(ctx, &coorddv1.StatusRequest{Verdict: true})).Verdict.String()
		if !strings.Contains(verdict, "the cluster uses") || !strings.Contains(verdict, "rule for "+want+" uses 1 of") {
			t.Errorf("%s: got %s, want warnings about the total and %s", subject, verdict, want)
		}
	}
}

func TestSessionBeyondItsQuotaOnlyRenews(t *testing.T) {
	t.Parallel()
	s, n, _ := startTenants(t, 1, setup.Memory(setup.Settings{}))
	ctx, id := timeout(t), leases.NewID()
	api := coorddv1.NewCoorddClient(s.grpc(s.cert("tenant"), n))
	held := must(api.Acquire(ctx, &coorddv1.AcquireRequest{Name: "tenant/job", Session: id.String(), TtlMs: 30_000}))
	for range 1000 {
		stream := must(api.Session(ctx))
		stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: id[:]}})
		must(stream.Recv())
		stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{
			{Id: 1, Call: &coorddv1.Call_Acquire{Acquire: &coorddv1.Acquire{Name: "tenant/job"}}},
		}})
		if !strings.Contains(must(stream.Recv()).String(), "sessions, under the policy rule") {
			continue
		}
		stream.Send(&coorddv1.SessionRequest{Calls: []*coorddv1.Call{{Id: 2, Call: &coorddv1.Call_Renew{
			Renew: &coorddv1.Renew{Leases: []*coorddv1.LeaseRef{{Name: held.Name, Token: held.Token}}},
		}}}})
		replies := must(stream.Recv()).Replies
		if len(replies) == 0 {
			continue // the session ended first
		}
		if r := replies[0]; len(r.Renewed) != 1 || r.Renewed[0].String() != "" {
			t.Errorf("got %v, want a renewal", r)
		}
		if last := must(stream.Recv()); last.Status == nil {
			t.Errorf("got %v, want the end of the session", last)
		}
		must(s.dial(s.cert("other"), n).TryAcquire(ctx, "other/job"))
		return
	}
	t.Error("no session exceeded the quota")
}

// busyStore is an arbiter that serves 10,000 reads per second, in order of arrival.
type busyStore struct {
	arbiter.Store
	slots chan struct{}
}

func (s busyStore) Load(ctx context.Context, key string) (arbiter.Register, error) {
	select {
	case s.slots <- struct{}{}:
		<-time.After(5 * time.Millisecond)
		<-s.slots
	case <-ctx.Done():
		return arbiter.Register{}, ctx.Err()
	}
	return s.Store.Load(ctx, key)
}

func TestFloodOfRequestsDoesNotHarmAnotherRule(t *testing.T) {
	tier.Require(t, tier.Soak)
	for name, flood := range map[string]func(context.Context, *grpc.ClientConn, *sync.WaitGroup){
		"releases": func(ctx context.Context, conn *grpc.ClientConn, running *sync.WaitGroup) {
			for range 8 {
				running.Go(func() { floodSession(ctx, coorddv1.NewCoorddClient(conn)) })
			}
		},
		"lists of jobs": func(ctx context.Context, conn *grpc.ClientConn, running *sync.WaitGroup) {
			for range 1000 {
				running.Go(func() {
					for ctx.Err() == nil {
						coorddv1.NewRunsClient(conn).ListJobs(ctx, &coorddv1.ListJobsRequest{Prefix: "tenant/"})
					}
				})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, n, _ := startTenants(t, 25, busyStore{setup.Memory(setup.Settings{}), make(chan struct{}, 50)})
			other, creds := s.dial(s.cert("other"), n), s.cert("tenant")
			held := must(other.Acquire(timeout(t), "other/held", client.WithTTL(5*time.Second)))
			var running sync.WaitGroup
			defer running.Wait()
			ctx, stop := context.WithTimeout(t.Context(), 8*time.Second)
			defer stop()
			for range 4 {
				flood(ctx, s.grpc(creds, n), &running)
			}
			var slowest time.Duration
			for i := 0; ctx.Err() == nil; i++ {
				start, job := time.Now(), fmt.Sprint("other/", i%10)
				must(0, must(other.Acquire(timeout(t), job)).Release(timeout(t)))
				must(clienthook.Of(other).SetSchedule(timeout(t), job, must(runs.ParseSchedule("@daily")), time.Now()))
				slowest = max(slowest, time.Since(start))
			}
			t.Logf("the slowest acquire, release and schedule took %v", slowest)
			if err := held.Err(); err != nil || slowest > 4*time.Second {
				t.Errorf("got %v for the held lease, and a delay of %v", err, slowest)
			}
		})
	}
}

// floodSession sends releases, each of which needs a log entry, as fast as the member reads them.
func floodSession(ctx context.Context, api coorddv1.CoorddClient) {
	stream, err := api.Session(ctx)
	if err != nil {
		return
	}
	session := leases.NewID()
	err = stream.Send(&coorddv1.SessionRequest{Open: &coorddv1.Open{Session: session[:]}})
	go func() {
		for stream.RecvMsg(new(coorddv1.SessionResponse)) == nil {
		}
	}()
	release := &coorddv1.Call_Release{Release: &coorddv1.Release{Lease: &coorddv1.LeaseRef{Name: "tenant/x", Token: 1}}}
	for id := uint64(0); err == nil; {
		msg := &coorddv1.SessionRequest{}
		for range 512 {
			id++
			msg.Calls = append(msg.Calls, &coorddv1.Call{Id: id, Call: release})
		}
		err = stream.Send(msg)
	}
}

func TestEveryMemberReportsAFullPartOfADomain(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, `
  - {subjects: ["cert:tenant"], names: ["@jobs/tenant/*"], verbs: [acquire], max-percent: 25}`, func(c *node.Config) {
		c.MaxLeases, c.MaxDomains = 8, 8 // 4 leases in each domain
	})
	tenant, ctx := s.dial(s.cert("tenant"), s.follower()), timeout(t)
	first := must(tenant.TryAcquire(ctx, "@jobs/tenant/1"))
	waited := make(chan error, 1)
	go func() {
		_, err := tenant.Acquire(ctx, "@jobs/tenant/2")
		waited <- err
	}()
	for _, n := range s.nodes {
		eventually(t, "the member reports the quota", func() bool {
			u := n.Status().FullestQuota
			return u.Resource == quotas.DomainLeases && u.Rule == "[@jobs/tenant/*]" && u.Ratio() == 1
		})
	}
	must(0, first.Release(ctx))
	if err := <-waited; err != nil {
		t.Errorf("a blocking acquire got %v, want it to wait for capacity", err)
	}
}
