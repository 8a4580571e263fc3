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

// billing is a run of the worker in Python.
func billing(o options) (*exec.Cmd, error) {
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

// The story of the zombie with workers in Python, and with one in each language on one
// file: they share its fence.
func TestZombieInPython(t *testing.T) {
	gatewaytest.Need(t, "python3")
	mixed := func(python string) func(options) (*exec.Cmd, error) {
		return func(o options) (*exec.Cmd, error) {
			if o.name == python {
				return billing(o)
			}
			return workerCommand(o)
		}
	}
	for name, worker := range map[string]func(options) (*exec.Cmd, error){
		"both": billing, "A": mixed("A"), "B": mixed("B"),
	} {
		t.Run("SQLite, "+name, func(t *testing.T) {
			t.Parallel() // it waits, mostly
			s := store{name: "sqlite", fresh: freshSQLite, worker: worker, between: direct}
			o := begin(t, s)
			if err := tell(t, o, s, inHand); err != nil {
				t.Error(err)
			}
		})
	}
	for _, f := range []form{inHand, onTheWay} {
		t.Run("a service, "+string(f), func(t *testing.T) {
			t.Parallel() // it waits, mostly
			o := begin(t, stores[0])
			s := replicas(t, o)
			s.worker = billing
			if err := tell(t, o, s, f); err != nil {
				t.Error(err)
			}
		})
	}
}

// direct is nothing between a worker and its store.
func direct(*testing.T, *options, form) between {
	return between{refusal: func(tokens.Token) error { return nil }}
}

// After a table of locks, whose tokens the database has seen, a worker is refused until the
// import; then it bills.
func TestPythonAfterATableOfLocks(t *testing.T) {
	gatewaytest.Need(t, "python3")
	endpoint := dynamolocal.Endpoint(t)
	t.Parallel() // it waits, mostly
	path, _ := coordd(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	cluster, addr, err := startCluster(ctx, path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cluster.end)
	line, err := cluster.until(ctx, " --admin-socket ")
	if err != nil {
		t.Fatal(err)
	}
	_, socket, _ := strings.Cut(line, " --admin-socket ")

	o, err := parse([]string{"--store", "sqlite", "--at", filepath.Join(t.TempDir(), "billing.db"), "--addr", addr})
	if err != nil {
		t.Fatal(err)
	}
	greatest := oldWorker(t, endpoint, o)
	if code, said := bills(t, o); code != 76 || !strings.Contains(said, greatest+" has been there") {
		t.Errorf("before the import: got the exit code %d and %q, want 76 and that %s has been there", code, said, greatest)
	}
	out, err := exec.CommandContext(ctx, path, "import", "dynamodb-locks", "--table", oldTable, "--endpoint", endpoint, "--region", "local", "--admin-socket", socket).CombinedOutput()
	if err != nil {
		t.Fatalf("coordd import: %v\n%s", err, out)
	}
	if code, said := bills(t, o); code != 0 || !strings.Contains(said, "has billed all customers") {
		t.Errorf("after the import: got the exit code %d and %q, want 0 and that it has billed", code, said)
	}
}

const oldTable = "MulticloudDistributedLocks"

// oldWorker has held a lock of a table whose tokens are far above a new cluster's, and has
// written under its token.
func oldWorker(t *testing.T, endpoint string, o *options) (token string) {
	t.Helper()
	table := locktabletest.New(t, endpoint, oldTable, "")
	table.Put(locktabletest.Item{"LockKey": locktabletest.S("FencingTokenGenerator"), "TokenValue": locktabletest.N("70000000000")})
	then := time.Now().Add(-time.Hour) // as the table's times are
	n, ok := table.Acquire(o.lease, "old", then, then.Add(time.Minute))
	if !ok {
		t.Fatal("the lock is held")
	}
	token = strconv.FormatUint(n, 10)
	create(t, "sqlite", o.at, `CREATE TABLE coordd_fence (scope TEXT NOT NULL PRIMARY KEY, token INTEGER NOT NULL)`)
	create(t, "sqlite", o.at, `INSERT INTO coordd_fence VALUES ('`+o.lease+`', `+token+`)`)
	return token
}

// What is wrong with its store is said without a traceback, by an exit code.
func TestPythonExitCodes(t *testing.T) {
	gatewaytest.Need(t, "python3")
	https := httptest.NewUnstartedServer(http.NotFoundHandler())
	https.Config.ErrorLog = stdlog.New(io.Discard, "", 0) // nobody here knows its certificate
	https.StartTLS()
	t.Cleanup(https.Close)
	text := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "no", http.StatusPreconditionFailed) }))
	t.Cleanup(text.Close)
	for what, tt := range map[string]struct {
		store, at string
		trigger   string // of the table of fences
		code      int
		said      string
	}{
		"a folder that is not there": {"sqlite", "/no/such/folder/billing.db", "", 69, "unable to open database file"},
		"no database":                {"sqlite", "python_test.go", "", 69, "file is not a database"},
		"a fence that is lost":       {"sqlite", "", "UPDATE coordd_fence SET token = 1", 65, "is lost: it is at 1,"},
		"a fence that is gone":       {"sqlite", "", "DELETE FROM coordd_fence", 65, "is lost: it is at nothing,"},
		"another scheme":             {"http", "ftp://127.0.0.1/", "", 64, "want the URL of the service"},
		"a port that is no number":   {"http", "http://a:b", "", 64, "want the URL of the service"},
		"no URL":                     {"http", "billing.db", "", 64, "want the URL of the service"},
		"a certificate of nobody's":  {"http", https.URL, "", 69, "CERTIFICATE_VERIFY_FAILED"},
		"a 412 of something else's":  {"http", text.URL, "", 69, "412 no"},
	} {
		o := begin(t, stores[0])
		o.store = tt.store
		if tt.at != "" {
			o.at = tt.at
		}
		if tt.trigger != "" {
			o.at = filepath.Join(t.TempDir(), "billing.db")
			create(t, "sqlite", o.at, `CREATE TABLE coordd_fence (scope TEXT NOT NULL PRIMARY KEY, token INTEGER NOT NULL)`)
			create(t, "sqlite", o.at, "CREATE TRIGGER loses AFTER INSERT ON coordd_fence BEGIN "+tt.trigger+"; END")
		}
		if code, said := bills(t, o); code != tt.code || !strings.Contains(said, tt.said) || strings.Contains(said, "Traceback") {
			t.Errorf("%s: got the exit code %d and %q, want %d and %q", what, code, said, tt.code, tt.said)
		}
	}
}

// bills runs a worker to its end.
func bills(t *testing.T, o *options) (code int, said string) {
	t.Helper()
	cmd, err := billing(*o)
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		t.Fatal(err)
	}
	return cmd.ProcessState.ExitCode(), string(out)
}
