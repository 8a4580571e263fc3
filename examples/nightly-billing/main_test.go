package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/testing/azuritelocal"
	"github.com/coordd/coordd/internal/testing/cosmoslocal"
	"github.com/coordd/coordd/internal/testing/dynamolocal"
	"github.com/coordd/coordd/internal/testing/sqllocal"
)

// asProgram lets the test's own binary be the program.
const asProgram = "TEST_RUNS_AS_NIGHTLY_BILLING"

func TestMain(m *testing.M) {
	if os.Getenv(asProgram) != "" {
		openDB = openRecorded
		os.Exit(run(os.Args[1:]))
	}
	for _, v := range os.Environ() { // the tests' own, and none of the caller's
		for _, prefix := range []string{"COORDD_", "AWS_", "AZURE_"} {
			if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, prefix) {
				os.Unsetenv(name)
			}
		}
	}
	for name, value := range map[string]string{
		asProgram: "1", cosmosKey: cosmoslocal.Key, blobAccount: azuritelocal.Account, blobKey: azuritelocal.Key,
		"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "dummy", "AWS_REGION": "local", "AWS_EC2_METADATA_DISABLED": "true",
	} {
		os.Setenv(name, value)
	}
	goleak.VerifyTestMain(sqllocal.Main(cosmoslocal.Main(azuritelocal.Main(cluster(dynamolocal.Main(m))))))
}

// cluster is what runs the tests, and ends the cluster that they share.
func cluster(m interface{ Run() int }) interface{ Run() int } { return withCluster{m} }

type withCluster struct{ m interface{ Run() int } }

func (w withCluster) Run() int {
	defer func() {
		if shared.cluster != nil {
			shared.cluster.end()
		}
		os.RemoveAll(shared.folder)
	}()
	return w.m.Run()
}

// shared is coordd, built from this source, and a cluster of it. once guards the rest.
var shared struct {
	once    sync.Once
	folder  string
	cluster *child
	addr    string
	err     error
}

// coordd returns the path of the program, and the addresses of a cluster that runs.
func coordd(t *testing.T) (path, addr string) {
	t.Helper()
	shared.once.Do(func() {
		if shared.folder, shared.err = os.MkdirTemp("", "nightly-billing-test-"); shared.err != nil {
			return
		}
		build := exec.Command("go", "build", "-C", "../..", "-o", shared.folder, "./cmd/coordd")
		if out, err := build.CombinedOutput(); err != nil {
			shared.err = fmt.Errorf("build coordd: %w\n%s", err, out)
			return
		}
		shared.cluster, shared.addr, shared.err = startCluster(t.Context(), filepath.Join(shared.folder, "coordd"))
	})
	if shared.err != nil {
		t.Fatal(shared.err)
	}
	return filepath.Join(shared.folder, "coordd"), shared.addr
}

// log is what processes have said.
type log struct {
	mu sync.Mutex // guards b
	b  strings.Builder
}

func (l *log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// newLog shows what was said if the test has failed.
func newLog(t *testing.T) *log {
	l := new(log)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("the processes have said:\n%s", l)
		}
	})
	return l
}
