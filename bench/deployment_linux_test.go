package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	storeset "github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/bench/internal/harness"
	"github.com/coordd/coordd/internal/testing/emulator/fakedynamo"
)

var (
	replicaCounts = flag.String("replicas", "3,12,30", "sizes of the idle clusters")
	samplePeriod  = flag.Duration("sample", 12*time.Second, "how long to measure each idle cluster")
)

// BenchmarkPartitionedReplicas measures the share of fast acquires around a deploy. README.md explains the results.
func BenchmarkPartitionedReplicas(b *testing.B) {
	d := newDeployment(b, false)

	var replicas []replicaConfig
	for i := range 3 {
		replicas = append(replicas, d.start(fmt.Sprint("@accounts-", 2*i), fmt.Sprint("@accounts-", 2*i+1)))
	}
	d.awaitReady(replicas...)

	d.reportFastShare("before-%", replicas, 0)
	d.reportFastShare("before-paced-%", replicas, time.Millisecond)

	for i, old := range replicas {
		replicas[i] = d.start(old.Domains...)
		d.awaitReady(replicas[i])
		d.stop(old)
	}

	d.reportFastShare("after-%", replicas, 0)
	d.reportFastShare("after-paced-%", replicas, time.Millisecond)
}

// BenchmarkIdleReplicas measures what members cost without requests.
func BenchmarkIdleReplicas(b *testing.B) {
	for field := range strings.SplitSeq(*replicaCounts, ",") {
		count, err := strconv.Atoi(field)
		if err != nil || count < 1 {
			b.Fatalf("invalid -replicas %q: want positive numbers, such as 3,12", *replicaCounts)
		}

		for _, gossip := range []bool{false, true} {
			b.Run(fmt.Sprintf("replicas=%d/gossip=%t", count, gossip), func(b *testing.B) {
				newDeployment(b, gossip).reportIdleCost(count)
			})
		}
	}
}

// deployment runs replicas as child processes, and their store in this one.
type deployment struct {
	*testing.B
	bed                 *testbed
	gossip              bool
	endpoint, arbiterID string
	started             int
	storeRequests       atomic.Int64
}

func newDeployment(b *testing.B, gossip bool) *deployment {
	b.Setenv("AWS_ACCESS_KEY_ID", "local")
	b.Setenv("AWS_SECRET_ACCESS_KEY", "local")
	b.ReportMetric(0, "ns/op")

	bed := &testbed{dir: b.ArtifactDir(), processes: map[string]*harness.Process{}}
	b.Cleanup(bed.close)
	d := &deployment{B: b, bed: bed, gossip: gossip}

	table := fakedynamo.New("coordd")
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		d.storeRequests.Add(1)
		table.ServeHTTP(w, r)
	}))
	bed.onClose(server.Close)

	stores, err := openStores(b.Context(), server.URL)
	d.must(err)

	info, err := setup.Init(b.Context(), stores, setup.Settings{}, storeset.Options{})
	d.must(err)

	d.endpoint = server.URL
	d.arbiterID = info.ID
	return d
}

// start launches a replica with a new name and address.
func (d *deployment) start(domains ...string) replicaConfig {
	addrs, err := d.bed.addresses(3)
	d.must(err)

	d.started++
	config := replicaConfig{
		Name: fmt.Sprint("replica-", d.started), Listen: addrs[0], HTTP: addrs[1],
		Endpoint: d.endpoint, ArbiterID: d.arbiterID, Domains: domains,
	}
	if d.gossip {
		config.Gossip = addrs[2]
	}

	encoded, err := json.Marshal(config)
	d.must(err)
	d.must(d.bed.launch(config.Name, os.Args[0], replicaCommand, string(encoded)))
	return config
}

func (d *deployment) awaitReady(replicas ...replicaConfig) {
	ctx, cancel := context.WithTimeout(d.Context(), time.Minute)
	defer cancel()

	for _, r := range replicas {
		d.must(d.bed.await(ctx, func(ctx context.Context) error {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", r.HTTP)
			if err != nil {
				return fmt.Errorf("%s: %w", r.Name, err)
			}
			return conn.Close()
		}))
	}
}

func (d *deployment) stop(r replicaConfig) {
	process := d.bed.processes[r.Name]
	delete(d.bed.processes, r.Name)

	d.must(syscall.Kill(process.PID, syscall.SIGTERM))
	d.must(process.Wait(2 * harness.StopTimeout))
}

func (d *deployment) reportFastShare(unit string, replicas []replicaConfig, pause time.Duration) {
	var total atomic.Int64
	var loads errgroup.Group
	for _, r := range replicas {
		loads.Go(func() error {
			fast, err := requestFastCount(r, pause)
			total.Add(int64(fast))
			return err
		})
	}
	d.must(loads.Wait())

	d.ReportMetric(100*float64(total.Load())/float64(len(replicas)*timedAcquires), unit)
}

func requestFastCount(r replicaConfig, pause time.Duration) (int, error) {
	web := http.Client{Timeout: time.Minute}
	resp, err := web.Get(fmt.Sprintf("http://%s/?pause=%v", r.HTTP, pause))
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	if resp.StatusCode != http.StatusOK {
		return 0, fmt.Errorf("%s: %s", r.Name, body)
	}
	return strconv.Atoi(string(body))
}

func (d *deployment) reportIdleCost(count int) {
	var replicas []replicaConfig
	for range count {
		replicas = append(replicas, d.start())
	}
	d.awaitReady(replicas...)
	time.Sleep(*samplePeriod / 2) // for the work that follows the joins

	cpuBefore, _ := d.usage()
	d.storeRequests.Store(0)
	began := time.Now()

	time.Sleep(*samplePeriod)
	d.must(d.bed.exited())

	cpu, megabytes := d.usage()
	seconds := time.Since(began).Seconds()

	d.ReportMetric(100*(cpu-cpuBefore).Seconds()/seconds/float64(count), "CPU-%/replica")
	d.ReportMetric(megabytes/float64(count), "RSS-MB/replica")
	d.ReportMetric(float64(d.storeRequests.Load())/seconds, "store-requests/s")
}

// usage returns the CPU time and resident memory of all replicas together.
func (d *deployment) usage() (cpu time.Duration, megabytes float64) {
	for _, p := range d.bed.processes {
		var kib float64
		_, err := fmt.Sscan(harness.Field(fmt.Sprintf("/proc/%d/status", p.PID), "VmRSS"), &kib)
		d.must(err)

		cpu += processCPU(p.PID)
		megabytes += kib * 1024 / 1e6
	}
	return cpu, megabytes
}

func (d *deployment) must(err error) {
	d.Helper()
	if err != nil {
		d.Fatal(err)
	}
}
