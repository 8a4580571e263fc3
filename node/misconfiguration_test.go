package node_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/scheduler/clienthook"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/runs"
	"github.com/coordd/coordd/node"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// allowOnly returns rules that let the subject acquire a name.
func allowOnly(subject, name string) string {
	return "\n  - {subjects: [" + subject + "], names: [" + name + "], verbs: [acquire]}"
}

func withArbiter(table arbiter.Store) func(*node.Config) {
	return func(cfg *node.Config) { cfg.Arbiter, cfg.Join, cfg.Bootstrap = table, nil, false }
}

// awaitCandidates waits until the root register lists every member as a takeover candidate.
func (s *secured) awaitCandidates() {
	api := coorddv1.NewCoorddClient(s.grpc(s.member("admin"), s.nodes[0]))
	eventually(s.t, "all members may take over", func() bool {
		r, _ := api.Status(timeout(s.t), &coorddv1.StatusRequest{})
		return len(r.GetCluster().GetAuthority().GetTakeoverCandidates()) == len(s.nodes)
	})
}

// expire gives members certificates that expire, and waits for that.
func (s *secured) expire(nodes ...*node.Node) {
	for _, n := range nodes {
		must(pki.Member(s.dir, n.Status().Node, 3*time.Second))
		s.certs[slices.Index(s.nodes, n)].Status() // it loads the files
	}
	for _, n := range nodes {
		cert := s.certs[slices.Index(s.nodes, n)]
		eventually(s.t, "the certificate has expired", func() bool { return cert.Status().Err != nil })
	}
}

func TestRunOutlastsAWrongPolicy(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, allowCerts, withArbiter(setup.Memory(setup.Settings{})))
	follower, ctx := s.follower(), timeout(t)
	c := s.dial(s.cert("job"), follower)
	l := must(c.Acquire(ctx, "a"))
	records := must(c.Runs())
	must(records.Jobs(ctx, "")) // later calls start at the follower
	s.reload(follower, "", allowOnly("cert:other", "a"))
	run, _, err := clienthook.Of(c).StartRun(ctx, l, "key", runs.StartOptions{})
	if err != nil {
		t.Fatalf("with one wrong policy: %v", err)
	}
	fresh := must(
		client.Dial([]string{follower.Address(), serving(t, s.nodes).Address()}, client.WithTLS(s.cert("job"))),
	)
	defer fresh.Close(ctx)
	must(fresh.Acquire(ctx, "b"))

	for _, n := range s.nodes {
		s.reload(n, "", allowOnly("cert:job", "b"))
	}
	if _, _, err := clienthook.Of(c).StartRun(ctx, l, "other", runs.StartOptions{}); !errors.Is(err, leases.ErrDenied) {
		t.Errorf("with three wrong policies: got %v, want a denial", err)
	}
	short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	if _, err := clienthook.Of(c).FinishRun(short, l, run, runs.Result{}); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v, want retries until the deadline", err)
	}
	s.reload(follower, "", allowCerts)
	must(clienthook.Of(c).FinishRun(ctx, l, run, runs.Result{}))
}

func TestOneMemberWithWrongIssuersHarmsNoJob(t *testing.T) {
	t.Parallel()
	rules := allowOnly("k8s:job", `a*, "@d/*"`)
	s := startSecured(t, 3, rules)
	leader, follower, ctx := serving(t, s.nodes), s.follower(), timeout(t)
	s.reload(follower, "", allowCerts)
	c := must(client.Dial([]string{follower.Address(), leader.Address()}, client.WithTLS(s.token("job", time.Hour))))
	defer c.Close(ctx)
	l := must(c.Acquire(ctx, "a", client.WithTTL(4*time.Second)))

	s.reload(follower, s.issuer.Config("k8s"), rules)
	s.reload(leader, strings.Replace(s.issuer.Config("k8s"), "{", "{audience: typo, ", 1), rules)
	if s.policies[leader].Rules() == s.policies[follower].Rules() {
		t.Error("status cannot tell that the issuers differ")
	}
	s.token("job", 2*time.Hour) // the leader verifies each token once
	later := l.Deadline().Add(4 * time.Second)
	eventually(t, "the lease is renewed or lost", func() bool { return later.Before(l.Deadline()) || l.Err() != nil })
	if err := l.Err(); err != nil {
		t.Error(err)
	}
	for _, name := range []string{"a2", "@d/a"} {
		fresh := must(
			client.Dial([]string{leader.Address(), follower.Address()}, client.WithTLS(s.token("job", time.Hour))),
		)
		defer fresh.Close(ctx)
		must(fresh.Acquire(ctx, name))
	}
}

func TestClientsPresentARenamedCertificate(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, allowCerts)
	used, renamed := must(pki.Client(s.dir, "old", time.Hour)), must(pki.Client(s.dir, "new", time.Hour))
	holder, reader, ctx := s.dial(loadFiles(used), s.nodes[0]), s.dial(loadFiles(used), s.nodes[0]), timeout(t)
	l := must(holder.Acquire(ctx, "a", client.WithTTL(8*time.Second)))
	must(reader.Get(ctx, "a"))
	if err := errors.Join(os.Rename(renamed.Cert, used.Cert), os.Rename(renamed.Key, used.Key)); err != nil {
		t.Fatal(err)
	}
	s.reload(s.nodes[0], "", allowOnly("cert:new", "a")+allowOnly("cert:old", "b"))
	if _, err := reader.Get(ctx, "a"); err != nil {
		t.Error(err)
	}
	later := l.Deadline().Add(2 * time.Second)
	eventually(t, "the lease is renewed or lost", func() bool { return later.Before(l.Deadline()) || l.Err() != nil })
	if err := l.Err(); err != nil {
		t.Error(err)
	}
}

func TestLeaderWithAnExpiredCertificateStepsDown(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, allowCerts)
	leader, follower := serving(t, s.nodes), s.follower()
	c := s.dial(s.cert("job"), follower)
	s.expire(leader)
	if _, err := c.Acquire(timeout(t), "a"); err != nil {
		t.Fatal(err)
	}
	api := coorddv1.NewCoorddClient(s.grpc(s.member("admin"), follower))
	eventually(t, "status counts the member as down", func() bool {
		r, _ := api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true})
		return r.GetVerdict().GetHealth() == "DEGRADED" && strings.Contains(r.Verdict.String(), "expired on")
	})
}

func TestDelegateHandsOverRightAfterItsCertificateExpires(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, allowCerts)
	leader, delegate := serving(t, s.nodes), s.follower()
	l := must(s.dial(s.cert("job"), delegate).Acquire(timeout(t), "@d/a"))
	s.expire(delegate)
	stop(t, delegate)
	if state, err := s.dial(s.cert("job"), leader).Get(timeout(t), "@d/a"); err != nil || state.Token != l.Token() {
		t.Errorf("got %+v and %v, want the lease at another member", state, err)
	}
}

func TestSiteTakesOverFromOneWithExpiredCertificates(t *testing.T) {
	tier.Require(t, tier.Integration)
	t.Parallel()
	s := startSecured(t, 4, allowCerts, withArbiter(setup.Memory(setup.Settings{})))
	leader := slices.Index(s.nodes, serving(t, s.nodes))
	s.awaitCandidates()
	valid := s.nodes[leader^2]
	l := must(s.dial(s.cert("job"), valid).Acquire(timeout(t), "a"))
	delegated := must(s.dial(s.cert("job"), s.nodes[leader]).Acquire(timeout(t), "@d/a"))
	s.expire(s.nodes[leader], s.nodes[leader^1])
	eventually(t, "the others serve", func() bool { return valid.Status().Serving })
	must(s.dial(s.cert("job"), valid).Acquire(timeout(t), "@d/b"))
	before := l.Deadline()
	eventually(t, "the lease is renewed or lost", func() bool { return before.Before(l.Deadline()) || l.Err() != nil })
	if err := errors.Join(l.Err(), delegated.Err()); err != nil {
		t.Error(err)
	}
}

func TestMemberWithoutArbiterFlagsHarmsNoJob(t *testing.T) {
	t.Parallel()
	table, ctx := setup.Memory(setup.Settings{}), timeout(t)
	s := startSecured(t, 3, allowCerts, withArbiter(table))
	leader, follower := serving(t, s.nodes), s.follower()
	name := follower.Status().Node
	cfg := node.Config{Name: name, InMemory: true, Listen: follower.Address(), TLS: s.member(name)}
	s.awaitCandidates()
	stop(t, follower)

	cfg.Join = []string{leader.Address()}
	bare := start(t, cfg)
	eventually(
		t,
		"the member has the log",
		func() bool { return bare.Status().Epoch > 0 && bare.Status().Leader != "" },
	)
	c := s.dial(s.cert("job"), bare)
	if _, _, err := c.RunOnce(ctx, "a", "key", func(context.Context, runs.Run) error { return nil }); err != nil {
		t.Error(err)
	}
}

func TestStatusWarnsOfDifferentFlagsAndARefusedCertificate(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 3, allowCerts, func(cfg *node.Config) {
		if cfg.Name == "n2" {
			cfg.MaxTTL = time.Minute
		}
	})
	must(pki.Member(s.dir, "n3", time.Hour, "wrong.example"))
	api := coorddv1.NewCoorddClient(s.grpc(s.member("admin"), s.nodes[0]))
	eventually(t, "status has both warnings", func() bool {
		r, _ := api.Status(timeout(t), &coorddv1.StatusRequest{Verdict: true})
		p := r.GetVerdict().GetProblems()
		return len(p) == 2 && strings.HasPrefix(p[0].Cause, "n3 cannot use the new certificate") &&
			strings.HasPrefix(p[1].Cause, "--max-ttl of n2 differs")
	})
}

func TestMemberWithDataAndAnotherClustersArbiterReportsNoArbiter(t *testing.T) {
	t.Parallel()
	table, configs := setup.Memory(setup.Settings{}), map[string]node.Config{}
	s := startSecured(t, 3, allowCerts, withArbiter(table), func(cfg *node.Config) {
		cfg.InMemory, cfg.DataDir, cfg.Metrics = false, t.TempDir(), nil
		configs[cfg.Name] = *cfg
	})
	leader, follower := serving(t, s.nodes), s.follower()
	staging := setup.Memory(setup.Settings{})
	serving(t, []*node.Node{start(t, node.Config{Name: "x", Listen: "127.0.0.1:0", InMemory: true, Arbiter: staging})})
	cfg := configs[follower.Status().Node]
	stop(t, follower)
	cfg.Arbiter = staging
	stray := start(t, cfg)
	eventually(t, "the member has read the arbiter", func() bool { return stray.Status().Authority.Err != nil })
	eventually(t, "the leader reports the member", func() bool {
		return slices.ContainsFunc(leader.Status().Members, func(m node.Member) bool {
			return m.Name == cfg.Name && m.Reachable && m.NoArbiter
		})
	})
}

func TestGoClientStaysInTheClusterOfItsJob(t *testing.T) {
	n := start(t, node.Config{Name: "n1", Listen: "127.0.0.1:0", InMemory: true, Bootstrap: true})
	addr := serving(t, []*node.Node{n}).Address()
	t.Setenv("COORDD_JOB_CLUSTER", leases.NewID().String()+"@127.0.0.1:1,"+addr)
	connect := func(timeout time.Duration, addrs ...string) error {
		c := must(client.Dial(addrs, client.WithLogger(nil)))
		defer c.Close(t.Context())
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := c.Info(ctx)
		return err
	}
	if err := connect(time.Minute, addr, "127.0.0.1:2"); err != nil {
		t.Errorf("with other addresses: %v", err)
	}
	if connect(time.Second, addr, "127.0.0.1:1") == nil {
		t.Error("with the job's addresses, the client uses another cluster")
	}
}
