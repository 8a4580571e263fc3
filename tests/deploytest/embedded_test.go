package deploytest

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/elapse"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
)

// ledger is the server that examples/payments calls while it holds an account's lease.
type ledger struct {
	t *testing.T

	mu     sync.Mutex // guards the fields below
	held   map[string]bool
	tokens map[string]uint64 // the latest of each account
	holds  int
}

func (l *ledger) ServeHTTP(_ http.ResponseWriter, r *http.Request) {
	account := r.FormValue("account")
	token, _ := strconv.ParseUint(r.FormValue("token"), 10, 64) // 0 fails the check

	l.mu.Lock()
	if l.held[account] || token <= l.tokens[account] {
		l.t.Errorf("account %s: the hold with token %d overlaps or precedes %d", account, token, l.tokens[account])
	}
	l.held[account], l.tokens[account] = true, token
	l.mu.Unlock()

	elapse.For(100*time.Millisecond, "this is the work, which keeps the account held nearly all the time")

	l.mu.Lock()
	defer l.mu.Unlock()
	l.held[account] = false
	l.holds++
}

func (l *ledger) completed() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.holds
}

// payments is an installation of examples/payments.
type payments struct {
	site
	service string // the Service's IP address
	ops     string // the directory of the client ops
}

// testEmbedded restarts and scales examples/payments, while its replicas compete for two accounts.
func testEmbedded(t *testing.T) {
	work := &ledger{t: t, held: map[string]bool{}, tokens: map[string]uint64{}}
	serveAt(t, workAddress, work)
	serveAt(t, tableAddress, fakedynamo.New("coordd"))

	p := installPayments(t)
	p.waitMembers(t, 3)

	// Unlike coordd's clients, curl needs the Service's name in the certificate.
	const https = "payments.payments.svc:7421"
	run(t, nil, "curl", "-fsS", "--noproxy", "*", "--resolve", https+":"+p.service, "--cacert", p.ops+"/ca.pem",
		"--cert", p.ops+"/client.pem", "--key", p.ops+"/client.key", "https://"+https+"/v1/status")

	// These leases outlive every replica.
	long := holdLeases(t, "export", "@reports/export")

	var load sync.WaitGroup
	defer load.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for _, account := range []string{"a", "a", "a", "b", "b", "b"} {
		load.Go(func() {
			for ctx.Err() == nil {
				if err := p.settle(account); err != nil {
					t.Errorf("%s: settling %s: %v", time.Now().Format(time.TimeOnly), account, err)
					return
				}
			}
		})
	}

	for _, step := range []struct {
		command  string
		replicas int
	}{
		{"rollout restart", 3},
		{"scale --replicas 6", 6},
		{"scale --replicas 1", 1},
		{"rollout restart", 1},
		{"scale --replicas 3", 3},
	} {
		before, began := work.completed(), time.Now()
		run(t, nil, p.kubectl(strings.Fields(step.command+" deployment/payments")...)...)
		p.waitMembers(t, step.replicas)

		for _, lease := range long {
			waitRenewal(t, lease)
		}

		holds := work.completed() - before
		t.Logf("%s: %d holds in %v", step.command, holds, time.Since(began).Round(time.Second))
		if holds == 0 {
			t.Fatal("the service did no work")
		}
	}
}

// installPayments follows the example's README.
func installPayments(t *testing.T) payments {
	dir := t.TempDir()
	p := payments{site: site{context: "eks", namespace: "payments"}, ops: dir + "/clients/ops"}
	p.createNamespace(t)
	t.Cleanup(func() {
		if t.Failed() {
			logs := p.kubectl("logs", "-l", "app=payments", "--prefix", "--tail", "60", "--request-timeout", "30s")
			out, _ := command(context.Background(), nil, logs...).CombinedOutput()
			t.Logf("%s", out)
		}

		// Later tests serve other tables at the same address.
		remove := p.kubectl("delete", "deployment", "payments", "--cascade=foreground", "--timeout", "2m")
		must(t, command(context.Background(), nil, remove...).Run())
	})

	env := []string{
		"AWS_ACCESS_KEY_ID=local", "AWS_SECRET_ACCESS_KEY=local", "AWS_ENDPOINT_URL_DYNAMODB=http://" + tableAddress,
		"LEDGER_URL=http://" + workAddress,
	}
	t.Log(run(t, env, coordd, "init", "examples/payments/cluster.yaml", "--output-dir", dir))
	run(t, nil, p.kubectl("create", "secret", "generic", "payments-coordd", "--from-file", dir+"/members/payments")...)

	envFile := writeTemp(t, "env", strings.Join(env, "\n"))
	run(t, nil, p.kubectl("create", "configmap", "payments", "--from-env-file", envFile)...)

	manifest, err := os.ReadFile(filepath.Join(root, "examples/payments/deployment.yaml"))
	must(t, err)
	local := strings.Replace(string(manifest), "registry.example.com/payments:1", "localhost/payments:test", 1)
	run(t, nil, p.kubectl("apply", "-f", writeTemp(t, "deployment.yaml", local))...)

	p.service = run(t, nil, p.kubectl("get", "service", "payments", "-o", "jsonpath={.spec.clusterIP}")...)
	t.Setenv("COORDD_CONFIG", p.ops+"/coordd.yaml")
	t.Setenv("COORDD_ADDR", p.service+":7420") // the test cannot resolve the Service's name
	return p
}

// waitMembers waits until the old pods are gone, and the members are exactly the remaining ones.
func (p payments) waitMembers(t *testing.T, replicas int) {
	t.Helper()
	run(t, nil, p.kubectl("rollout", "status", "deployment/payments", "--timeout", "3m")...)

	eventually(t, func() error {
		pods := strings.Fields(run(t, nil, p.kubectl("get", "pods", "-o", "jsonpath={.items[*].status.podIP}")...))
		slices.Sort(pods)

		resp, err := readStatus(t, coordd, "status", "-o", "json") // a single member is not healthy
		var members []string
		for _, m := range resp.GetCluster().GetMembers() {
			members = append(members, strings.TrimSuffix(m.Address, ":7420"))
		}
		slices.Sort(members)

		if len(pods) != replicas || !slices.Equal(members, pods) {
			return fmt.Errorf(
				"got pods %v and members %v, want the same %d: %v\n%v",
				pods,
				members,
				replicas,
				err,
				resp,
			)
		}
		return nil
	})
}

// holdLeases takes leases with a remote client, and holds them until the test ends.
func holdLeases(t *testing.T, names ...string) (held []*client.Lease) {
	c, err := client.DialConfig("")
	must(t, err)
	t.Cleanup(func() { c.Close(t.Context()) }) // the context has ended, so it does not wait

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, name := range names {
		lease, err := c.Acquire(ctx, name)
		must(t, err)
		held = append(held, lease)
	}
	return held
}

// settle makes one request on a new connection, so that it may reach any replica. It fails if a lease is lost.
func (p payments) settle(account string) error {
	web := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}
	resp, err := web.Post("http://"+p.service+":8080/settle/"+account, "", nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		body, _ := io.ReadAll(resp.Body)
		return fmt.Errorf("%s: %s", resp.Status, body)
	}
	return nil
}

// waitRenewal shows that the current members know the lease.
func waitRenewal(t *testing.T, lease *client.Lease) {
	t.Helper()
	for range 2 { // the first signal may be an old one
		select {
		case <-lease.Renewed():
		case <-lease.Done():
		}
	}
	must(t, lease.Err())
}
