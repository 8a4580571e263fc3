package node_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/pki"
	"github.com/coordd/coordd/internal/protocol/quotas"
	adminv1 "github.com/coordd/coordd/internal/rpc/api/coordd/admin/v1"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/internal/testing/oidctest"
	"github.com/coordd/coordd/internal/testing/ports"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

// secured is a cluster with TLS and a policy for each member.
type secured struct {
	t        *testing.T
	dir      string
	issuer   *oidctest.Issuer
	nodes    []*node.Node
	policies map[*node.Node]*node.Policy
	logs     map[*node.Node]*testWriter
	certs    []*transport.TLS // of nodes
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func startSecured(t *testing.T, size int, rules string, changes ...func(*node.Config)) *secured {
	s := &secured{
		t: t, dir: t.TempDir(), issuer: oidctest.Start(t), policies: map[*node.Node]*node.Policy{},
		logs: map[*node.Node]*testWriter{},
	}
	must(pki.CreateCA(s.dir, time.Hour))
	var addresses []string
	for range size {
		addresses = append(addresses, ports.Address(t))
	}
	for i, a := range addresses {
		name, log := fmt.Sprintf("n%d", i+1), &testWriter{out: new(strings.Builder)}
		policy := must(node.LoadPolicy(s.write(name+".yaml", "issuers: ["+s.issuer.Config("k8s")+"]\nrules:"+rules)))
		cfg := node.Config{
			Name: name, InMemory: true, Listen: a, HTTP: "127.0.0.1:0", Join: addresses, Bootstrap: true,
			Reflection: true,
			TLS:        s.member(name), Policy: policy, Metrics: prometheus.NewRegistry(),
			Log: slog.New(slog.NewTextHandler(log, nil)),
		}
		for _, change := range changes {
			change(&cfg)
		}
		n := start(t, cfg)
		s.certs = append(s.certs, cfg.TLS)
		s.nodes, s.policies[n], s.logs[n] = append(s.nodes, n), policy, log
	}
	leader := serving(t, s.nodes)
	for _, n := range s.nodes {
		s.awaitLog(n, "fetched the issuer's keys")
		eventually(t, "the member is ready", func() bool {
			st := n.Status()
			return st.Leader == leader.Status().Node && st.JobState.Synced
		})
		eventually(t, "the member serves watches", func() bool {
			return n.Watch(t.Context(), "", leases.Position{}, func(leases.Batch) error { return io.EOF }) == io.EOF
		})
	}
	return s
}

func (s *secured) write(name, text string) string {
	file := filepath.Join(s.dir, name)
	if err := errors.Join(os.WriteFile(file+".new", []byte(text), 0o600), os.Rename(file+".new", file)); err != nil {
		s.t.Fatal(err)
	}
	return file
}

func (s *secured) reload(n *node.Node, issuer, rules string) {
	s.write(n.Status().Node+".yaml", "issuers: ["+issuer+"]\nrules:"+rules)
	if err := s.policies[n].Reload(); err != nil {
		s.t.Fatal(err)
	}
}

func (s *secured) log(n *node.Node) string {
	s.logs[n].mu.Lock()
	defer s.logs[n].mu.Unlock()
	return fmt.Sprint(s.logs[n].out)
}

func (s *secured) awaitLog(n *node.Node, parts ...string) {
	s.t.Helper()
	eventually(s.t, fmt.Sprintf("a log line with %q", parts), func() bool {
		return slices.ContainsFunc(strings.Split(s.log(n), "\n"), func(line string) bool {
			return !slices.ContainsFunc(parts, func(p string) bool { return !strings.Contains(line, p) })
		})
	})
}

func loadFiles(f pki.Files) *transport.TLS { return must(transport.LoadTLS(f.Cert, f.Key, f.CA)) }

func (s *secured) member(name string) *transport.TLS {
	return loadFiles(must(pki.Member(s.dir, name, time.Hour, "127.0.0.1")))
}

func (s *secured) cert(name string) *transport.TLS {
	return loadFiles(must(pki.Client(s.dir, name, time.Hour)))
}

// token writes the subject's token file, and returns credentials that follow it.
func (s *secured) token(subject string, lifetime time.Duration) *transport.TLS {
	return must(transport.LoadTokenTLS(s.write(subject+".jwt", s.issuer.Token(subject, lifetime)),
		filepath.Join(s.dir, "ca.pem")))
}

func (s *secured) follower() *node.Node {
	return s.nodes[(slices.Index(s.nodes, serving(s.t, s.nodes))+1)%len(s.nodes)]
}

func (s *secured) dial(creds *transport.TLS, n *node.Node, opts ...client.Option) *client.Client {
	c := must(client.Dial([]string{n.Address()}, append(opts, client.WithTLS(creds))...))
	s.t.Cleanup(func() { c.Close(s.t.Context()) }) // the context has ended, so it does not wait
	return c
}

func (s *secured) grpc(creds *transport.TLS, n *node.Node) *grpc.ClientConn {
	conn := must(transport.NewClientConn(n.Address(), creds, transport.TCP()))
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

func (s *secured) http(
	creds *transport.TLS, n *node.Node, method, path, body string, headers ...string,
) *http.Response {
	req := must(http.NewRequestWithContext(timeout(s.t), method, "https://"+n.HTTPAddress()+path,
		strings.NewReader(body)))
	req.Header.Set("Content-Type", "application/json")
	if creds.Token != nil {
		req.Header.Set("Authorization", "Bearer "+must(creds.Token()))
	}
	for pair := range slices.Chunk(headers, 2) {
		req.Header.Set(pair[0], pair[1])
	}
	resp := must((&http.Transport{TLSClientConfig: creds.Client, DisableKeepAlives: true}).RoundTrip(req))
	s.t.Cleanup(func() { resp.Body.Close() })
	return resp
}

func timeout(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// requirements lists what each RPC needs. An RPC that is missing here fails the test.
var requirements = map[string]string{
	"known": "Coordd.Session Health.Check Health.List Health.Watch ServerReflection.ServerReflectionInfo",
	"read": "Coordd.Status Coordd.Get Coordd.List Coordd.Queue Coordd.Check Coordd.Watch " +
		"Checkpoints.GetCheckpoint Checkpoints.ListCheckpoints Checkpoints.WatchCheckpoints Topics.Subscribe " +
		"Topics.ListTopics Runs.ListRuns Runs.ListJobs Runs.GetJob",
	"acquire": "Coordd.Acquire Coordd.Withdraw Coordd.Renew Coordd.Reclaim Coordd.Release Coordd.Transfer " +
		"Checkpoints.PutCheckpoint Checkpoints.ResolveCheckpoint Runs.StartRun Runs.FinishRun Runs.ScheduleJob " +
		"Runs.ClaimFailure",
	"schedule": "Runs.Heartbeat", // acquire on any name, so that a denied job is reported
	"publish":  "Topics.Publish",
	"break":    "Admin.Break Runs.ClearRun Runs.RemoveJob Runs.ResumeJob Runs.PauseJob Runs.TriggerJob Runs.CancelJob",
	"admin": "Admin.Remove Admin.TransferLeadership Admin.Handover Admin.Takeover Admin.Adopt Admin.RaiseEpoch " +
		"Admin.GossipKeys Drill.Describe Drill.Inject Drill.Restart Drill.Handover",
}

func requirementOf(t *testing.T, service, method string) string {
	for need, methods := range requirements {
		if slices.Contains(strings.Fields(methods), service+"."+method) {
			return need
		}
	}
	if service != "Peer" {
		t.Fatalf("%s.%s has no rule: add one to internal/rpc/server/rules.go and to this test", service, method)
	}
	return "member"
}

func TestEveryRouteChecksEveryCaller(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["k8s:reader"], names: [billing/*], verbs: [read]}
  - {subjects: ["k8s:job", "cert:job"], names: [billing/*], verbs: [acquire]}
  - {subjects: ["k8s:publisher"], names: [billing/*], verbs: [publish]}
  - {subjects: ["k8s:owner"], names: [billing/*], verbs: [admin]}
  - {subjects: ["k8s:neighbor"], names: [reports/*], verbs: [read, acquire, publish, admin]}
  - {subjects: ["k8s:ops", "cert:ops"], names: ["*"], verbs: [admin]}`)
	n, anonymous := s.nodes[0], &transport.TLS{Client: s.token("x", 0).Client}
	mixed := s.member("n8")
	mixed.Token = s.token("y", -time.Minute).Token
	callers := map[string]struct {
		creds *transport.TLS
		may   string // the requirements that it meets; empty if it fails authentication
	}{
		"anonymous":                 {anonymous, ""},
		"expired token":             {s.token("job", -time.Minute), ""},
		"token without a rule":      {s.token("stranger", time.Hour), "public"},
		"certificate without rule":  {s.cert("reader"), "public"},
		"token for another prefix":  {s.token("neighbor", time.Hour), "known schedule"},
		"reader":                    {s.token("reader", time.Hour), "known read"},
		"job with a certificate":    {s.cert("job"), "known read acquire schedule"},
		"publisher":                 {s.token("publisher", time.Hour), "known publish"},
		"admin of the prefix":       {s.token("owner", time.Hour), "known read break"},
		"admin with a token":        {s.token("ops", time.Hour), "known read schedule break admin"},
		"admin with a certificate":  {s.cert("ops"), "known read schedule break admin"},
		"member":                    {s.member("n9"), "known read acquire schedule publish break admin member"},
		"member with expired token": {mixed, "member"},
	}
	want := func(may, need string) error {
		switch {
		case need == "public" || slices.Contains(strings.Fields(may), need):
			return nil
		case need != "member" && (may == "" || may == "member"):
			return leases.ErrUnauthenticated
		}
		return leases.ErrDenied
	}

	var rpcs []protoreflect.MethodDescriptor
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			service := f.Services().Get(i)
			for j := range service.Methods().Len() {
				if strings.HasPrefix(string(f.Package()), "coordd.") || service.Name() == "Health" ||
					service.Name() == "ServerReflection" {
					rpcs = append(rpcs, service.Methods().Get(j))
				}
			}
		}
		return true
	})
	var api struct {
		Paths map[string]map[string]struct {
			OperationID string
			Parameters  []struct{ Name string }
		}
	}
	if err := json.NewDecoder(s.http(anonymous, n, "GET", "/v1/openapi.json", "").Body).Decode(&api); err != nil ||
		len(api.Paths) < 20 || len(rpcs) < 50 {
		t.Fatalf("found %d routes and %d RPCs: %v", len(api.Paths), len(rpcs), err)
	}
	nameFields := []string{"name", "lease", "topic", "prefix"}

	for who, c := range callers {
		conn := s.grpc(c.creds, n)
		// A client must not be able to pose as a member's proxy.
		ctx := metadata.AppendToOutgoingContext(timeout(t), "coordd-caller-bin", "member:n1", "coordd-caller-bin", "x")
		for _, rpc := range rpcs {
			req := must(protoregistry.GlobalTypes.FindMessageByName(rpc.Input().FullName())).New()
			for _, name := range nameFields {
				if f := rpc.Input().Fields().ByName(protoreflect.Name(name)); f != nil &&
					f.Kind() == protoreflect.StringKind {
					req.Set(f, protoreflect.ValueOfString("billing/x"))
				}
			}
			if heartbeat, ok := req.Interface().(*coorddv1.HeartbeatRequest); ok {
				heartbeat.Leases = []string{"billing/x"}
			}
			if publish, ok := req.Interface().(*coorddv1.PublishRequest); ok {
				publish.Confirm = coorddv1.Confirmation_CONFIRMATION_LOCAL
			}
			ctx, cancel := context.WithCancel(ctx)
			stream := must(conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
				fmt.Sprintf("/%s/%s", rpc.Parent().FullName(), rpc.Name())))
			stream.SendMsg(req.Interface())
			stream.CloseSend()
			err := wire.FromGRPC(stream.RecvMsg(new(emptypb.Empty)))
			cancel()
			var got error
			for _, rejection := range []error{leases.ErrDenied, leases.ErrUnauthenticated} {
				if errors.Is(err, rejection) {
					got = rejection
				}
			}
			if want := want(c.may, requirementOf(t, string(rpc.Parent().Name()), string(rpc.Name()))); got != want ||
				strings.Contains(fmt.Sprint(err), "does not support") {
				t.Errorf("%s, %s: got %v, want %v", who, rpc.FullName(), err, want)
			}
		}

		check := func(need, method, path, body string, headers ...string) {
			resp := s.http(c.creds, n, method, path, body,
				append(headers, "Grpc-Metadata-Coordd-Caller-Bin", "bWVtYmVyOm4x")...)
			defer resp.Body.Close()
			got := map[int]error{
				http.StatusUnauthorized: leases.ErrUnauthenticated, http.StatusForbidden: leases.ErrDenied,
			}[resp.StatusCode]
			if want := want(c.may, need); got != want ||
				(got == leases.ErrUnauthenticated) != (resp.Header.Get("WWW-Authenticate") != "") {
				t.Errorf("%s, %s %s: got %s, want %v", who, method, path, resp.Status, want)
			}
		}
		for path, ops := range api.Paths {
			for method, op := range ops {
				i := slices.IndexFunc(rpcs, func(m protoreflect.MethodDescriptor) bool {
					return m.ParentFile().Package() == "coordd.v1" && string(m.Name()) == op.OperationID
				})
				field := nameFields[slices.IndexFunc(nameFields, func(f string) bool {
					return rpcs[i].Input().Fields().ByName(protoreflect.Name(f)) != nil
				})]
				if need := requirementOf(t, string(rpcs[i].Parent().Name()), op.OperationID); method == "post" {
					check(need, "POST", path, fmt.Sprintf(`{%q: "billing/x"%s}`,
						field, map[string]string{"topic": `, "confirm": "CONFIRMATION_LOCAL"`}[field]))
				} else {
					check(need, "GET", path+"?"+url.Values{field: {"billing/x"}}.Encode(), "")
					check(need, "GET", path+"?"+url.Values{field: {"billing/x"}}.Encode(),
						"", "Accept", "text/event-stream")
				}
			}
		}
		check("known", "GET", "/metrics", "")
		check("known", "GET", "/v1/status", "")
		check("public", "GET", "/readyz", "")
	}
	if strings.Contains(s.log(n), "eyJ") {
		t.Error("the log contains a token")
	}
}

func TestSessionChecksEachCall(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["k8s:job"], names: [billing/*, "@billing/a"], verbs: [acquire]}
  - {subjects: ["k8s:job"], names: ["*"], verbs: [read]}`)
	ctx, conn := timeout(t),
		must(transport.Dial(transport.DialConfig{Addrs: addressesOf(s.nodes), TLS: s.token("job", time.Hour)}))
	defer conn.Close()
	if _, err := conn.Open(ctx, leases.NewID(), "@reports", nil); !errors.Is(err, leases.ErrDenied) ||
		len(s.nodes[0].Status().Domains) > 0 {
		t.Errorf("opening another domain: got %v, want a denial that takes no domain", err)
	}
	for domain, names := range map[string][2]string{
		"": {"billing/a", "reports/a"}, "@billing": {"@billing/a", "@billing/a2"},
	} {
		session := must(conn.Open(ctx, leases.NewID(), domain, nil))
		request := leases.AcquireRequest{Name: names[0], Attempt: leases.NewID(), TTL: leases.DefaultTTL}
		own := leases.Ref{Name: names[0], Token: must(session.Acquire(ctx, request)).Token}
		other := leases.Ref{Name: names[1], Token: own.Token}
		request.Name = other.Name
		_, acquire := session.Acquire(ctx, request)
		_, transfer := session.Transfer(ctx, other, leases.NewID())
		renewed := must(session.Renew(ctx, []leases.Ref{other, own}))
		reclaimed := must(session.Reclaim(ctx, 2,
			[]leases.ReclaimRequest{{Ref: other, TTL: leases.DefaultTTL, Proof: leases.Proof{1}}}))
		for i, err := range []error{
			acquire, transfer, renewed[0], reclaimed[0], session.Release(ctx, other),
			session.Withdraw(ctx, other.Name, request.Attempt),
		} {
			if !errors.Is(err, leases.ErrDenied) {
				t.Errorf("%s, call %d: got %v, want a denial", other.Name, i, err)
			}
		}
		if err := cmp.Or(renewed[1], session.Release(ctx, own)); err != nil {
			t.Errorf("%s in the same session: %v", own.Name, err)
		}
	}
	s.awaitLog(s.nodes[0], "permission denied", "subject=k8s:job", "reports/a")
}

func TestListsAndWatchesOmitOtherNames(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["k8s:reader"], names: [b/*, c, d/1, d/2, e/0, "@b/1"], verbs: [read]}`)
	n, ctx := s.nodes[0], timeout(t)
	conn := must(transport.Dial(transport.DialConfig{Addrs: addressesOf(s.nodes), TLS: s.token("reader", time.Hour)}))
	defer conn.Close()
	from, writer := must(conn.List(ctx, "", "", 1)).At, s.dial(s.member("n9"), n)
	for _, name := range []string{
		"@b/1", "@b/10", "@b/2", "@c/1", "a/1", "b/1", "b/2", "c/1", "c/2", "d/1", "d/10", "d/20", "e/01", "e/1", "d/2",
	} {
		if l := must(writer.Acquire(ctx, name)); name[0] != '@' {
			must(0, must(writer.Checkpoint(ctx, l, client.WithConfirmation(peers.Local))).Put(ctx, []byte("x")))
			must(writer.Publish(ctx, name, []byte("x"), client.ConfirmedBy(peers.Local)))
		}
	}
	want := []string{"b/1", "b/2", "d/1", "d/2"}
	got := map[string][]string{}
	for limit := 1; limit <= 5; limit++ {
		what := fmt.Sprint(" in pages of ", limit)
		for page, first := (leases.Page{}), true; first || page.Next != ""; first = false {
			page = must(conn.List(ctx, "", page.Next, limit))
			for _, l := range page.Leases {
				got["leases"+what] = append(got["leases"+what], l.Name)
			}
			if page.Next != "" && !slices.Contains(want, page.Next) {
				t.Errorf("the cursor reveals %q", page.Next)
			}
		}
		for page, first := (checkpoints.Page{}), true; first || page.Next.Lease != ""; first = false {
			page = must(conn.Checkpoints().List(ctx, checkpoints.ListRequest{After: page.Next, Limit: limit}))
			for _, e := range page.Entries {
				got["checkpoints"+what] = append(got["checkpoints"+what], e.Key.Lease)
			}
			if page.Next.Lease != "" && !slices.Contains(want, page.Next.Lease) {
				t.Errorf("the cursor reveals %q", page.Next.Lease)
			}
		}
	}
	for _, topic := range must(conn.Topics().Topics(ctx, "")) {
		got["topics"] = append(got["topics"], topic.Name)
	}
	conn.Watch(ctx, "", from, func(b leases.Batch) error {
		for _, c := range b.Changes {
			if got["changes"] = append(got["changes"], c.Name); c.Name == "d/2" {
				return io.EOF
			}
		}
		return nil
	})
	conn.Checkpoints().Watch(ctx, "", func(v *checkpoints.View) error {
		if v == nil {
			return io.EOF
		}
		got["watched checkpoints"] = append(got["watched checkpoints"], v.Key.Lease)
		return nil
	})
	for what, names := range got {
		if slices.Sort(names); !slices.Equal(names, want) {
			t.Errorf("%s: got %q, want %q", what, names, want)
		}
	}
	if len(got) != 13 {
		t.Errorf("got only the results %v", got)
	}
	if page := must(conn.List(ctx, "@b/", "", 10)); len(page.Leases) != 1 || page.Leases[0].Name != "@b/1" {
		t.Errorf("delegated names: got %v, want only @b/1", page.Leases)
	}
	if domains := must(conn.Status(ctx, "@b")).Cluster.Domains; len(domains) != 1 || domains[0].Name != "@b" {
		t.Errorf("domains: got %v, want only @b", domains)
	}
	if _, err := conn.Status(ctx, "a/1"); !errors.Is(err, leases.ErrDenied) {
		t.Errorf("status of another name: got %v, want a denial", err)
	}
	if resp := s.http(s.token("reader", time.Hour), n,
		"GET", "/v1/subscribe?topic=coordd/journal", ""); resp.StatusCode != http.StatusForbidden {
		t.Errorf("journal: got %s, want a denial", resp.Status)
	}
}

func TestMetricsOmitOtherJobs(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, `
  - {subjects: ["cert:reader"], names: [own], verbs: [read]}`, func(c *node.Config) {
		jobs := prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: "job"}, []string{"lease"})
		jobs.WithLabelValues("own")
		jobs.WithLabelValues("secret")
		c.Metrics.MustRegister(jobs)
	})
	text := string(must(io.ReadAll(s.http(s.cert("reader"), s.nodes[0], "GET", "/metrics", "").Body)))
	if !strings.Contains(text, `job{lease="own"}`) || strings.Contains(text, "secret") {
		t.Errorf("got %s, want only the reader's job", text)
	}
}

func TestQuotasLeaveRoomForOtherRules(t *testing.T) {
	t.Parallel()
	store := setup.Memory(setup.Settings{Shards: leases.Shards{Count: 1, Bytes: 16 << 10}})
	s := startSecured(t, 1, `
  - {subjects: ["k8s:tenant"], names: [tenant/*, "@team*"], verbs: [acquire]}
  - {subjects: ["k8s:other"], names: [billing, "@jobs/*"], verbs: [acquire]}
  - {subjects: ["k8s:ops"], names: ["*"], verbs: [acquire]}`, func(c *node.Config) {
		c.Arbiter, c.MaxDomains = store, 8
		c.Bootstrap, c.Join = false, nil // the arbiter bootstraps it
	})
	n, ctx := s.nodes[0], timeout(t)
	creds := s.token("tenant", time.Hour)
	tenant, other := s.dial(creds, n), s.dial(s.token("other", time.Hour), n)
	verdict := func(creds *transport.TLS) string {
		api := coorddv1.NewCoorddClient(s.grpc(creds, n))
		return must(api.Status(ctx, &coorddv1.StatusRequest{Verdict: true})).Verdict.String()
	}
	for _, c := range []struct{ format, resource, otherName string }{
		{"tenant/%d", quotas.ShardBytes, "billing"},
		{"@team%d/x", quotas.Domains, "@jobs/1"},
	} {
		var held []*client.Lease
		var err error
		for err == nil && len(held) < 100 {
			var l *client.Lease
			if l, err = tenant.TryAcquire(ctx, fmt.Sprintf(c.format, len(held))); err == nil {
				held = append(held, l)
			}
		}
		if !errors.Is(err, leases.ErrExhausted) || !strings.Contains(err.Error(), c.resource) ||
			!strings.HasSuffix(err.Error(), "raise the rule's max-percent") {
			t.Fatalf("after %d leases: got %v, want the quota of %s", len(held), err, c.resource)
		}
		body := `{"name": "` + fmt.Sprintf(c.format, 100) + `", "owner": {"label": "` + strings.Repeat("x", 128) + `"}}`
		if resp := s.http(creds, n, "POST", "/v1/acquire", body); resp.StatusCode != http.StatusTooManyRequests {
			t.Errorf("%s over HTTP: got %s, want the quota", c.resource, resp.Status)
		}
		must(other.TryAcquire(ctx, c.otherName))
		if got := verdict(s.token("ops", time.Hour)); !strings.Contains(got, "tenant/*") ||
			!strings.Contains(got, c.resource) {
			t.Errorf("got the verdict %s, want the rule and %s", got, c.resource)
		}
		if got := verdict(s.token("other", time.Hour)); strings.Contains(got, "tenant/") {
			t.Errorf("the verdict reveals another client's names: %s", got)
		}
		for _, l := range held {
			must(0, l.Release(ctx))
		}
	}
	long := client.WithTTL(time.Minute)
	if _, err := tenant.Acquire(ctx, "tenant/long", long); !errors.Is(err, leases.ErrInvalid) ||
		!strings.Contains(err.Error(), "at most 30s (the max-ttl") {
		t.Errorf("a long TTL: got %v, want the rule's limit", err)
	}
	must(s.dial(s.token("ops", time.Hour), n).Acquire(ctx, "tenant/long", long))
}

// onlyAddress is a network in which a client reaches one member.
type onlyAddress struct {
	transport.Network
	addr string
}

func (o onlyAddress) Dial(ctx context.Context, addr string) (net.Conn, error) {
	if addr != o.addr {
		return nil, errors.New("no route")
	}
	return o.Network.Dial(ctx, addr)
}

func TestIdentitySurvivesForwarding(t *testing.T) {
	t.Parallel()
	const rules = `
  - {subjects: ["k8s:job"], names: [%s], verbs: [acquire]}
  - {subjects: ["cert:ops"], names: ["*"], verbs: [admin]}`
	s := startSecured(t, 3, fmt.Sprintf(rules, "both/*, follower/*"))
	leader, follower, ctx, job := serving(t, s.nodes), s.follower(), timeout(t), s.token("job", time.Hour)
	s.reload(leader, s.issuer.Config("k8s"), fmt.Sprintf(rules, "both/*, leader/*"))
	c := s.dial(job, follower, client.WithNetwork(onlyAddress{transport.TCP(), follower.Address()}))
	for name, want := range map[string]error{"both/": nil, "leader/": leases.ErrDenied, "follower/": leases.ErrDenied} {
		_, acquire := c.Acquire(ctx, name+"grpc")
		_, get := c.Get(ctx, name+"grpc")
		if !errors.Is(acquire, want) || !errors.Is(get, want) {
			t.Errorf("%s over gRPC: got %v and %v, want %v", name, acquire, get, want)
		}
		for _, resp := range []*http.Response{
			s.http(job, follower, "POST", "/v1/acquire", `{"name": "`+name+`http"}`),
			s.http(job, follower, "GET", "/v1/lease?name="+name+"http", ""),
		} {
			if resp.StatusCode != map[error]int{nil: http.StatusOK, leases.ErrDenied: http.StatusForbidden}[want] {
				t.Errorf("%s over HTTP: got %s, want %v", name, resp.Status, want)
			}
		}
	}
	s.awaitLog(leader, "permission denied", "subject=k8s:job", "follower/http")

	held := must(c.Acquire(ctx, "both/broken"))
	must(adminv1.NewAdminClient(s.grpc(s.cert("ops"), follower)).Break(ctx,
		&adminv1.BreakRequest{Name: held.Name(), Token: uint64(held.Token())}))
	<-held.Done()
	s.awaitLog(follower, "admin action", "subject=cert:ops", "method=Break", "both/broken", "result=ok")
	adminv1.NewAdminClient(s.grpc(s.cert("ops"), follower)).GossipKeys(ctx,
		&adminv1.GossipKeysRequest{Change: &adminv1.GossipKeysRequest_Add{Add: []byte("secret")}})
	s.awaitLog(follower, "method=GossipKeys request=add ")
}

func TestLeaderWithoutKeysIsReachedThroughAnotherMember(t *testing.T) {
	t.Parallel()
	const rules = "\n  - {subjects: [\"k8s:job\"], names: [\"*\"], verbs: [acquire]}"
	s := startSecured(t, 3, rules)
	leader := serving(t, s.nodes)
	s.issuer.Down.Store(true)
	s.reload(leader, "{name: k8s, url: 'https://127.0.0.1:1'}", rules) // drops the keys, as a restart does
	s.reload(leader, s.issuer.Config("k8s"), rules)
	if _, err := s.dial(s.token("job", time.Hour), s.follower()).Acquire(timeout(t), "a"); err != nil {
		t.Fatal(err)
	}
}

func TestTokensExpireOnOpenStreamsUnlessRotated(t *testing.T) {
	t.Parallel()
	const rules = "\n  - {subjects: [\"k8s:*\"], names: [%s], verbs: [acquire]}"
	s := startSecured(t, 1, fmt.Sprintf(rules, "a*, b"))

	// Tokens expire in real time. Their lifetime must cover the handshakes and calls that follow, and the
	// TTL a reconnection, even on a starved machine. The second token must outlast the first.
	const lifetime = 12 * time.Second
	n, ctx, ttl := s.nodes[0], timeout(t), client.WithTTL(8*time.Second)
	rotating := s.dial(s.token("rotating", lifetime), n)
	kept, revoked := must(rotating.Acquire(ctx, "a", ttl)), must(rotating.Acquire(ctx, "b", ttl))
	changes := make(chan error, 100)
	go func() {
		for _, err := range rotating.Watch(ctx, "a") {
			changes <- err
		}
	}()
	<-changes
	for i, c := range []*client.Client{rotating, s.dial(s.token("later", time.Hour), n)} {
		go c.Acquire(ctx, "a")
		eventually(t, "the waiter is queued", func() bool { return len(must(n.Queue(ctx, "a"))) == i+1 })
	}
	queue := must(n.Queue(ctx, "a"))
	s.token("rotating", time.Hour)

	expiring := s.token("expiring", lifetime+time.Second)
	lost := must(s.dial(expiring, n).Acquire(ctx, "a2", ttl))
	late := make(chan error, 1)
	go func() {
		_, err := s.dial(expiring, n).Acquire(ctx, "a2")
		late <- err
	}()
	grpcWatch := must(coorddv1.NewCoorddClient(s.grpc(expiring, n)).Watch(ctx, &coorddv1.WatchRequest{Prefix: "ax"}))
	httpWatch := s.http(expiring, n, "GET", "/v1/watch?prefix=ax", "")
	if waited := s.http(expiring, n,
		"POST", "/v1/acquire", `{"name": "a", "wait_ms": 600000}`); waited.StatusCode != http.StatusGatewayTimeout {
		t.Errorf("waiting HTTP acquire: got %s, want an unknown outcome", waited.Status)
	}
	var err error
	for err == nil {
		_, err = grpcWatch.Recv()
	}
	if err = wire.FromGRPC(err); !errors.Is(err, leases.ErrUnauthenticated) {
		t.Errorf("gRPC watch: got %v, want %v", err, leases.ErrUnauthenticated)
	}
	if body := must(io.ReadAll(httpWatch.Body)); !strings.Contains(string(body), `"UNAUTHENTICATED"`) {
		t.Errorf("HTTP watch: got %s, want it to end as unauthenticated", body)
	}
	<-lost.Done()
	if !strings.Contains(lost.Err().Error(), "the token of k8s:expiring expired") {
		t.Errorf("got %v, want the expired token as the cause", lost.Err())
	}
	if now := must(n.Queue(ctx, "a")); len(now) != 2 || now[0].ID != queue[0].ID {
		t.Errorf("queue after the rotation: got %v, want %v", now, queue)
	}
	s.token("expiring", time.Hour)
	if err := <-late; err != nil {
		t.Errorf("a waiter whose token was replaced late: %v", err)
	}
	if err := <-changes; err != nil { // the grant of a2
		t.Errorf("watch after the rotation: %v", err)
	}

	s.reload(n, s.issuer.Config("k8s"), fmt.Sprintf(rules, "a*"))
	<-revoked.Done()
	<-kept.Renewed()
	if kept.Err() != nil || !strings.Contains(revoked.Err().Error(), "permission denied") {
		t.Errorf("after the reload: got %v and %v, want only the second lease denied", kept.Err(), revoked.Err())
	}
	for len(changes) > 0 {
		if err := <-changes; err != nil {
			t.Errorf("watch after the reload: %v", err)
		}
	}
}

// Otherwise anonymous callers could fill a member's memory with unfinished requests.
func TestCallersAreRejectedBeforeTheirRequestIsRead(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, "\n  - {subjects: [\"k8s:job\"], names: [a], verbs: [read]}")
	conn := s.grpc(&transport.TLS{Client: s.token("x", 0).Client}, s.nodes[0])
	for _, method := range []string{
		"/coordd.v1.Checkpoints/PutCheckpoint", "/coordd.peer.v1.Peer/Hello", "/grpc.health.v1.Health/Check",
	} {
		stream := must(conn.NewStream(timeout(t), &grpc.StreamDesc{ClientStreams: true}, method))
		if err := wire.FromGRPC(stream.RecvMsg(new(emptypb.Empty))); !errors.Is(err, leases.ErrUnauthenticated) &&
			!errors.Is(err, leases.ErrDenied) {
			t.Errorf("%s: got %v, want a rejection", method, err)
		}
	}
}

func TestLargeTokenWorksOrTheErrorNamesTheLimit(t *testing.T) {
	t.Parallel()
	s := startSecured(t, 1, ` [{subjects: ["k8s:job"], names: ["*"], verbs: [acquire]}]`)
	for size, want := range map[int]string{11_000: "<nil>", 13_000: "limit of 16 KiB", 100_000: "limit of 16 KiB"} {
		token := s.issuer.Token("job", time.Hour, map[string]any{"groups": strings.Repeat("g", size)})
		creds := must(transport.LoadTokenTLS(s.write(fmt.Sprint(size), token), filepath.Join(s.dir, "ca.pem")))
		if _, err := s.dial(creds, s.nodes[0]).TryAcquire(timeout(t), "a"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%d bytes: got %v, want %q", len(token), err, want)
		}
	}
}
