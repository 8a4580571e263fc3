package main

import (
	"context"
	"io"
	stdlog "log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/testing/dynamolocal"
	"github.com/coordd/coordd/internal/testing/gatewaytest"
	"github.com/coordd/coordd/internal/testing/locktabletest"
	"github.com/coordd/coordd/tokens"
)

// pythonCommand returns the command for a Python worker.
func pythonCommand(o options) (*exec.Cmd, error) {
	cmd := exec.Command("python3", "../python-worker/billing.py", "--lease", o.lease, "--ttl", strconv.FormatFloat(o.ttl.Seconds(), 'f', -1, 64),
		"--store", o.store, "--at", o.at, "--night", o.night, "--name", o.name, "--pause", strconv.Itoa(o.pause))
	var urls []string
	for addr := range strings.SplitSeq(o.addr, ",") {
		host, port, err := net.SplitHostPort(addr)
		if err != nil {
			return nil, err
		}
		n, err := strconv.Atoi(port)
		if err != nil {
			return nil, err
		}
		urls = append(urls, "http://"+net.JoinHostPort(host, strconv.Itoa(n+1)))
	}
	cmd.Env = append(os.Environ(), "COORDD_URL="+strings.Join(urls, ","), "PYTHONDONTWRITEBYTECODE=1")
	return cmd, nil
}

// The mixed cases show that Go and Python workers share a fence in one SQLite file.
func TestPythonZombieWriteIsRejected(t *testing.T) {
	t.Parallel()
	gatewaytest.RequireTools(t, "python3")
	mixed := func(python string) func(options) (*exec.Cmd, error) {
		return func(o options) (*exec.Cmd, error) {
			if o.name == python {
				return pythonCommand(o)
			}
			return workerCommand(o)
		}
	}
	for name, worker := range map[string]func(options) (*exec.Cmd, error){
		"both": pythonCommand, "A": mixed("A"), "B": mixed("B"),
	} {
		t.Run("SQLite, "+name, func(t *testing.T) {
			t.Parallel()
			s := store{name: "sqlite", fresh: freshSQLite, worker: worker, intercept: direct}
			o := newOptions(t, s)
			if err := runScenario(t, o, s, unsent); err != nil {
				t.Error(err)
			}
		})
	}
	for _, f := range []writeState{unsent, inFlight} {
		t.Run("a service, "+string(f), func(t *testing.T) {
			t.Parallel()
			o := newOptions(t, stores[0])
			s := replicas(t, o)
			s.worker = pythonCommand
			if err := runScenario(t, o, s, f); err != nil {
				t.Error(err)
			}
		})
	}
}

// direct connects a worker to its store without interception.
func direct(*testing.T, *options, writeState) interceptor {
	return interceptor{checkRejected: func(tokens.Token) error { return nil }}
}

// The database has seen the old lock table's tokens, which are higher than a new cluster's.
func TestPythonWorkerIsRejectedUntilImport(t *testing.T) {
	gatewaytest.RequireTools(t, "python3")
	endpoint := dynamolocal.Endpoint(t)
	t.Parallel()
	path, _ := coordd(t)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	cluster, addr, err := startCluster(ctx, path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cluster.terminate)
	line, err := cluster.waitForLine(ctx, " --admin-socket ")
	if err != nil {
		t.Fatal(err)
	}
	_, socket, _ := strings.Cut(line, " --admin-socket ")

	o, err := parse([]string{"--store", "sqlite", "--at", filepath.Join(t.TempDir(), "billing.db"), "--addr", addr})
	if err != nil {
		t.Fatal(err)
	}
	highest := oldWorker(t, endpoint, o)
	if code, output := runPython(t, o); code != 76 || !strings.Contains(output, "(fence is at "+highest+")") {
		t.Errorf("before the import: got exit code %d and %q, want 76 and a fence at %s", code, output, highest)
	}
	out, err := exec.CommandContext(ctx, path, "import", "dynamodb-locks", "--table", oldTable, "--endpoint", endpoint, "--region", "local", "--admin-socket", socket).CombinedOutput()
	if err != nil {
		t.Fatalf("coordd import: %v\n%s", err, out)
	}
	if code, output := runPython(t, o); code != 0 || !strings.Contains(output, "billed all customers") {
		t.Errorf("after the import: got exit code %d and %q, want 0 and a completed run", code, output)
	}
}

const oldTable = "MulticloudDistributedLocks"

// oldWorker simulates a past write by a lock table worker and returns its very high token.
func oldWorker(t *testing.T, endpoint string, o *options) (token string) {
	t.Helper()
	table := locktabletest.New(t, endpoint, oldTable, "")
	table.Put(locktabletest.Item{"LockKey": locktabletest.S("FencingTokenGenerator"), "TokenValue": locktabletest.N("70000000000")})
	then := time.Now().Add(-time.Hour)
	n, ok := table.Acquire(o.lease, "old", then, then.Add(time.Minute))
	if !ok {
		t.Fatal("the lock is held")
	}
	token = strconv.FormatUint(n, 10)
	create(t, "sqlite", o.at, `CREATE TABLE coordd_fence (scope TEXT NOT NULL PRIMARY KEY, token INTEGER NOT NULL)`)
	create(t, "sqlite", o.at, `INSERT INTO coordd_fence VALUES ('`+o.lease+`', `+token+`)`)
	return token
}

func TestPythonReportsStoreErrorsByExitCode(t *testing.T) {
	t.Parallel()
	gatewaytest.RequireTools(t, "python3")
	https := httptest.NewUnstartedServer(http.NotFoundHandler())
	https.Config.ErrorLog = stdlog.New(io.Discard, "", 0) // the worker rejects the certificate
	https.StartTLS()
	t.Cleanup(https.Close)
	text := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "no", http.StatusPreconditionFailed) }))
	t.Cleanup(text.Close)
	for what, tt := range map[string]struct {
		store, at string
		trigger   string // SQL to run after an insert into the fence table
		code      int
		output    string
	}{
		"missing directory":     {"sqlite", "/no/such/dir/billing.db", "", 69, "unable to open database file"},
		"not a database":        {"sqlite", "python_test.go", "", 69, "file is not a database"},
		"fence rolled back":     {"sqlite", "", "UPDATE coordd_fence SET token = 1", 65, "is lost: found 1,"},
		"fence deleted":         {"sqlite", "", "DELETE FROM coordd_fence", 65, "is lost: found no token,"},
		"unsupported scheme":    {"http", "ftp://127.0.0.1/", "", 64, "want the URL of the service"},
		"invalid port":          {"http", "http://a:b", "", 64, "want the URL of the service"},
		"not a URL":             {"http", "billing.db", "", 64, "want the URL of the service"},
		"untrusted certificate": {"http", https.URL, "", 69, "CERTIFICATE_VERIFY_FAILED"},
		"unrelated 412":         {"http", text.URL, "", 69, "412 no"},
	} {
		o := newOptions(t, stores[0])
		o.store = tt.store
		if tt.at != "" {
			o.at = tt.at
		}
		if tt.trigger != "" {
			o.at = filepath.Join(t.TempDir(), "billing.db")
			create(t, "sqlite", o.at, `CREATE TABLE coordd_fence (scope TEXT NOT NULL PRIMARY KEY, token INTEGER NOT NULL)`)
			create(t, "sqlite", o.at, "CREATE TRIGGER loses AFTER INSERT ON coordd_fence BEGIN "+tt.trigger+"; END")
		}
		if code, output := runPython(t, o); code != tt.code || !strings.Contains(output, tt.output) || strings.Contains(output, "Traceback") {
			t.Errorf("%s: got exit code %d and %q, want %d and %q", what, code, output, tt.code, tt.output)
		}
	}
}

// runPython runs a Python worker to completion.
func runPython(t *testing.T, o *options) (code int, output string) {
	t.Helper()
	cmd, err := pythonCommand(*o)
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		t.Fatal(err)
	}
	return cmd.ProcessState.ExitCode(), string(out)
}
