package e2e

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/oidctest"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/transport"
)

// policyLoad issues tokens to the clients of a cluster that has default settings, TLS and a policy
// of 100 rules.
type policyLoad struct {
	*cluster
	dir     string // has the policy and the tokens
	issuer  *oidctest.Issuer
	member  certFiles
	https   *http.Client // presents the member certificate
	leading int          // the leader's index
}

const policyTeams = 100 // each has a rule

// startPolicyLoad does not call t.Parallel, because other tests would distort the measurements.
func startPolicyLoad(t *testing.T) *policyLoad {
	tier.Require(t, tier.Soak)
	if race.Enabled {
		t.Skip("the race detector distorts the measurements")
	}
	s := &policyLoad{dir: memoryDir(t), issuer: oidctest.Start(t), member: newCertAuthority(t).issue("node")}
	s.https = httpsClient(t, s.member.load(t))

	s.cluster = newCluster(t, clusterConfig{
		size: 3, memberCert: s.member.forAll, client: s.member, waitTimeout: time.Minute,
	})
	s.policy = s.writePolicy("acquire")
	s.start(0, 1, 2)
	s.leading, _ = s.waitHealthy("bootstrap")
	return s
}

func (s *policyLoad) writePolicy(verbs string) (file string) {
	text := fmt.Sprintf("issuers: [%s]\nrules:\n", s.issuer.Config("k8s"))
	for team := range policyTeams {
		text += fmt.Sprintf(`- {subjects: ["k8s:system:serviceaccount:team%d:*"], verbs: [%s], `+
			`names: ["team%[1]d/*", "@team%[1]d/*", "shared/*", "reports/*"]}`+"\n", team, verbs)
	}
	return s.writeFile("policy.yaml", text)
}

// writeToken writes or replaces the token of client i, which belongs to team i%policyTeams.
func (s *policyLoad) writeToken(i int, lifetime time.Duration) (file string) {
	subject := fmt.Sprintf("system:serviceaccount:team%d:job%d", i%policyTeams, i)
	padding := map[string]any{"kubernetes.io": strings.Repeat("x", 300)} // about 1 KB, as in a pod
	return s.writeFile(fmt.Sprint("token", i), s.issuer.Token(subject, lifetime, padding))
}

func (s *policyLoad) writeFile(name, text string) string {
	file := filepath.Join(s.dir, name)
	noError(s.t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

func (s *policyLoad) tokenTLS(i int, lifetime time.Duration) *transport.TLS {
	tls, err := transport.LoadTokenTLS(s.writeToken(i, lifetime), s.member.ca)
	noError(s.t, err)
	return tls
}

func (s *policyLoad) dial(addrs []string, tls *transport.TLS) *client.Client {
	c, err := client.Dial(addrs, client.WithTLS(tls))
	noError(s.t, err)
	s.t.Cleanup(func() { _ = c.Close(s.t.Context()) }) // the context has ended, so it does not wait
	return c
}

func (s *policyLoad) get(c *http.Client, member int, path string, header http.Header) (string, error) {
	req, _ := http.NewRequest(http.MethodGet, s.url(member)+path, nil)
	req.Header = header
	resp, err := c.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s %s", path, resp.Status, body)
	}
	return string(body), err
}

// metrics returns the sums over the given members.
func (s *policyLoad) metrics(members ...int) sums {
	all := sums{}
	for _, i := range members {
		body, err := s.get(s.https, i, "/metrics", http.Header{})
		noError(s.t, err)
		all.add(s.t, body)
	}
	return all
}

func TestAuthenticatedClientsKeepLeases(t *testing.T) {
	const (
		clients, leasesEach = 2000, 10
		seconds, rotation   = 180, 30 // each client gets a new token every 30 s
		lifetime            = 75 * time.Second
	)
	s := startPolicyLoad(t)
	var held []*client.Lease
	for i := range clients {
		c := s.dial(s.addrs, s.tokenTLS(i, 2*lifetime)) // it must also outlast this loop
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		for n := range leasesEach {
			l, err := c.TryAcquire(ctx, fmt.Sprintf("team%d/%d/%d", i%policyTeams, i, n))
			noError(s.t, err)
			held = append(held, l)
		}
		cancel()
	}

	var heap, goroutines [3][]float64 // for each member and second
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for second := range seconds {
		<-tick.C
		for i := second % rotation; i < clients; i += rotation {
			s.writeToken(i, lifetime)
		}
		switch second {
		case 40: // new permissions end every session, so all clients authenticate during the outage
			s.issuer.Down.Store(true)
			s.writePolicy("acquire, publish")
			for _, m := range s.members {
				m.signal(syscall.SIGHUP)
				m.waitOutput("cannot fetch the issuer's keys", 10*time.Second)
			}
		case 100:
			s.issuer.Down.Store(false)
		}
		for i := range s.members {
			// The GC's target is twice the live heap and stacks. It does not count garbage.
			m := s.metrics(i)
			heap[i] = append(heap[i], m["go_memstats_next_gc_bytes"]/2e6)
			goroutines[i] = append(goroutines[i], m["go_goroutines"])
			if second%rotation == rotation-1 {
				t.Logf("%d s, %s: heap %.1f MB, RSS %.0f MB, %.0f goroutines, %.0f files, %.0f s of CPU",
					second+1, s.name(i),
					m["go_memstats_next_gc_bytes"]/2e6, m["process_resident_memory_bytes"]/1e6, m["go_goroutines"],
					m["process_open_fds"], m["process_cpu_seconds_total"])
			}
		}
	}

	if lost := slices.DeleteFunc(held, func(l *client.Lease) bool { return l.Err() == nil }); len(lost) > 0 {
		t.Errorf("%d leases were lost, the first with: %v", len(lost), lost[0].Err())
	}
	if m := s.metrics(s.leading); m["coordd_leases"] != clients*leasesEach || m["process_open_fds"] < clients {
		t.Errorf("the leader has %v leases and %v files, want every lease and connection",
			m["coordd_leases"], m["process_open_fds"])
	}
	if m := s.metrics(0, 1, 2); m["coordd_auth_rejected_total"] != 0 || m["coordd_policy_healthy"] != 3 {
		t.Errorf("got %v rejections and %v healthy policies, want 0 and 3",
			m["coordd_auth_rejected_total"], m["coordd_policy_healthy"])
	}
	for i := range s.members {
		for what, samples := range map[string][]float64{"heap in MB": heap[i], "goroutines": goroutines[i]} {
			// The first minute is the warm-up. Medians ignore the brief peak after the reload.
			before, after := median(samples[60:120]), median(samples[120:])
			t.Logf("%s: %s went from %.1f to %.1f", s.name(i), what, before, after)
			if before == 0 || after > 1.05*before+5 {
				t.Errorf("%s: got growth in %s, want at most 5%% plus 5", s.name(i), what)
			}
		}
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// TestAuthorizationCost compares a token with a member certificate, to which no rules apply.
func TestAuthorizationCost(t *testing.T) {
	s := startPolicyLoad(t)
	addrs := s.addrs[s.leading : s.leading+1]
	type operation func(name string) error
	var pair, get, https [2]operation // with the certificate, and with the token
	for side, tls := range []*transport.TLS{s.member.load(t), s.tokenTLS(policyTeams-1, time.Hour)} {
		c, web, header := s.dial(addrs, tls), httpsClient(t, tls), http.Header{}
		if tls.Token != nil {
			token, err := tls.Token()
			noError(s.t, err)
			header.Set("Authorization", "Bearer "+token)
		}
		pair[side] = func(name string) error {
			l, err := c.TryAcquire(t.Context(), name)
			if err != nil {
				return err
			}
			return l.Release(t.Context())
		}
		get[side] = func(name string) error { _, err := c.Get(t.Context(), name); return err }
		https[side] = func(name string) error {
			_, err := s.get(web, s.leading, "/v1/lease?name="+name, header)
			return err
		}
	}
	for _, w := range []struct {
		name, prefix string
		sides        [2]operation
	}{
		{"replicated pairs", "team99/", pair},
		{"delegated pairs", "@team99/", pair},
		{"gRPC Get", "team99/", get},
		{"HTTPS Get", "team99/", https},
	} {
		var rates, costs []float64 // token ÷ certificate
		var rate, cost [2]float64
		for round := range 32 {
			for _, side := range []int{round % 2, 1 - round%2} {
				rate[side], cost[side] = s.measure(w.prefix, w.sides[side])
			}
			if round > 0 { // the first one connects
				rates, costs = append(rates, rate[1]/rate[0]), append(costs, cost[1]/cost[0])
			}
		}
		slices.Sort(rates)
		slices.Sort(costs)
		n := len(rates)
		t.Logf("%s: throughput ×%.3f (quartiles %.2f, %.2f), CPU ×%.3f (%.2f, %.2f); last certificate round: "+
			"%.0f/s, %.0f µs of CPU each",
			w.name, rates[n/2], rates[n/4], rates[n*3/4], costs[n/2], costs[n/4], costs[n*3/4], rate[0], cost[0]*1e6)
		// CPU time limits the throughput, and depends less on other processes than the rate does. Two
		// thirds of the rounds must miss the goal, so that noise cannot fail the test.
		if 1/costs[n/3] < 0.9 {
			t.Errorf("%s: authorization costs more than 10%% of the operations per CPU second", w.name)
		}
	}
}

// measure runs op in 64 workers. It returns the operations per second, and the CPU seconds that each
// took in the members and this process together.
func (s *policyLoad) measure(prefix string, op func(name string) error) (rate, cost float64) {
	var count atomic.Int64
	var workers sync.WaitGroup
	errs := make([]error, 64)
	before, start := s.cpuTime(), time.Now()
	for i := range errs {
		workers.Go(func() {
			for name := fmt.Sprint(prefix, i); errs[i] == nil &&
				time.Since(start) < 200*time.Millisecond; count.Add(1) {
				errs[i] = op(name)
			}
		})
	}
	workers.Wait()
	noError(s.t, cmp.Or(errs...))
	n := float64(count.Load())
	return n / time.Since(start).Seconds(), (s.cpuTime() - before).Seconds() / n
}

// cpuTime reads the processes' CPU clocks, because their metrics have a resolution of only 10 ms.
func (s *policyLoad) cpuTime() (sum time.Duration) {
	pids := []int{os.Getpid()}
	for _, m := range s.members {
		pids = append(pids, m.cmd.Process.Pid)
	}
	for _, pid := range pids {
		var now unix.Timespec
		noError(s.t, unix.ClockGettime(int32(^pid<<3|2), &now)) // the ID from clock_getcpuclockid(3)
		sum += time.Duration(now.Nano())
	}
	return sum
}
