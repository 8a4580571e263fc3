package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/admincmd"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/cmd/coordd/internal/locktable"
	"github.com/coordd/coordd/cmd/coordd/internal/locktable/locktabletest"
	"github.com/coordd/coordd/internal/testing/emulator/dynamolocal"
	"github.com/coordd/coordd/tokens"
)

// locks is a lock table and the cluster that replaces it.
type locks struct {
	*locktabletest.Table
	t       *testing.T
	cluster *cluster
}

func newLocks(t *testing.T, s *cluster, name string) *locks {
	t.Helper()
	return &locks{locktabletest.New(t, dynamolocal.Endpoint(t), name, ""), t, s}
}

func (l *locks) runImport(flags ...string) result {
	l.t.Helper()
	line := []string{
		"import", "dynamodb-locks", "--table", l.Name, "--endpoint", dynamolocal.Endpoint(l.t), "--region", "local",
	}
	return command(l.t, append(line, flags...)...)
}

// importJSON imports into the cluster and checks that the table is unchanged.
func (l *locks) importJSON(code int, flags ...string) (view admincmd.ImportedView) {
	l.t.Helper()
	before := l.Content()
	got := l.runImport(append(flags, "--data-dir", l.cluster.data(0), "-o", "json")...)
	if err := json.Unmarshal([]byte(got.stdout), &view); got.code != code || err != nil {
		l.t.Fatalf("got %+v (%v), want code %d", got, err, code)
	}
	if l.Content() != before {
		l.t.Error("the table has changed")
	}
	return view
}

// wantTokensAbove checks the next grant's token, and that a second import does nothing.
func (l *locks) wantTokensAbove(highest uint64) {
	l.t.Helper()
	if again := l.importJSON(0); again.Raised || again.Cluster.Epoch != again.Cluster.Before {
		l.t.Errorf("the second time: got %+v, want nothing done", again)
	}
	if got := l.runImport("--data-dir", l.cluster.data(0)); !strings.Contains(got.stdout, "\nnothing to do: ") {
		l.t.Errorf("second import: got %+v, want nothing to do", got)
	}
	if got := l.cluster.grant("x"); uint64(got) <= highest {
		l.t.Errorf("got token %v, want a higher one than %d", got, highest)
	}
}

func (l *locks) setCounter(to uint64) {
	l.t.Helper()
	l.Put(locktabletest.Item{
		"LockKey": locktabletest.S("FencingTokenGenerator"), "TokenValue": locktabletest.N(strconv.FormatUint(to, 10)),
	})
}

// putExpired adds a lock that expired an hour ago.
func (l *locks) putExpired(key, token string) {
	l.t.Helper()
	expiry := strconv.FormatInt(time.Now().Add(-time.Hour).UnixMilli(), 10)
	l.Put(locktabletest.Item{
		"LockKey": locktabletest.S(key), "FencingToken": locktabletest.N(token),
		"ExpirationTime": locktabletest.N(expiry),
	})
}

func TestImportDynamoDBLocks(t *testing.T) {
	integration(t, light)
	dynamolocal.Endpoint(t)
	s := startSingle(t)
	before := time.Now().Add(-time.Hour)

	t.Run("tokens below the next one", func(t *testing.T) {
		l := newLocks(t, s, "below")
		var last uint64
		for i := range 5 {
			last, _ = l.Acquire(fmt.Sprint("job", i%3), "w", before, before.Add(30*time.Second))
			before = before.Add(time.Minute)
		}
		view := l.importJSON(0)
		if view.Raised || view.Locks != 3 || view.MaxToken != last || view.Counter != last ||
			view.Cluster.Epoch != 1 || view.Units[0] != "seconds" {
			t.Errorf("got %+v, want nothing to do for token %d", view, last)
		}
		l.wantTokensAbove(last)
	})
	t.Run("tokens issued during the scan", func(t *testing.T) {
		l := newLocks(t, s, "drawing")
		l.setCounter(2<<32 + 7)
		for range 3 {
			l.Acquire("job", "w", before, before.Add(30*time.Second))
		}
		last, err := l.NextToken(t.Context())
		stop, stopped := make(chan struct{}), make(chan error)
		go func() {
			for err == nil {
				select {
				case <-stop:
					stopped <- nil
					return
				default:
					last, err = l.NextToken(context.Background())
				}
			}
			stopped <- err
		}()
		got := l.runImport("--data-dir", s.data(0), "-o", "json")
		close(stop)
		if err := <-stopped; err != nil {
			t.Fatal(err)
		}
		var view admincmd.ImportedView
		if err := json.Unmarshal([]byte(got.stdout), &view); got.code != 0 || err != nil || !view.Raised ||
			view.Cluster.Epoch != 3 || view.MaxTokenKey != "FencingTokenGenerator" {
			t.Errorf("got %+v (%v), want epoch 3, for the generator's token", got, err)
		}
		l.wantTokensAbove(last)
	})
	t.Run("within the margin", func(t *testing.T) {
		l := newLocks(t, s, "margin")
		next := uint64(s.grant("x")) + 1
		l.setCounter(next - 10)
		if view := l.importJSON(0, "--dry-run"); view.Raised || view.RequiredEpoch != tokens.Token(next).Epoch()+1 ||
			!view.DryRun {
			t.Errorf("got %+v, want only a report", view)
		}
		if view := l.importJSON(0); !view.Raised || view.Cluster.Epoch != tokens.Token(next).Epoch()+1 {
			t.Errorf("got %+v, want the next epoch, because old workers may pass %d", view, next)
		}
		l.wantTokensAbove(next + locktable.Margin)
	})
	t.Run("a live lock", func(t *testing.T) {
		l := newLocks(t, s, "live")
		now := time.Now()
		l.setCounter(400 << 32)
		if _, ok := l.Acquire("nightly", "worker 7", now, now.Add(10*time.Minute)); !ok {
			t.Fatal("the lock was not free")
		}
		l.Acquire("nightly", "worker 8", now, now.Add(10*time.Minute)) // fails, but consumes a token
		view := l.importJSON(cli.ExitHeld)
		if view.Raised || view.Live != 1 || view.LiveLocks[0].Key != "nightly" ||
			view.LiveLocks[0].Session != "worker 7" || view.Cluster.Epoch >= 400 {
			t.Errorf("got %+v, want the lock that is held", view)
		}
		got := l.runImport("--data-dir", s.data(0))
		if got.code != cli.ExitHeld || !strings.Contains(got.stderr, "stop the old workers first") ||
			!strings.Contains(got.stdout, "worker 7") {
			t.Errorf("got %+v, want the holder and the next step", got)
		}
		if got := s.grant("x"); got.Epoch() >= 400 {
			t.Errorf("got token %v: the epoch was raised", got)
		}
	})
	t.Run("milliseconds as tokens and invalid keys", func(t *testing.T) {
		l := newLocks(t, s, "milliseconds")
		ms := uint64(time.Now().UnixMilli())
		l.putExpired("@job", "17")
		l.putExpired("job", strconv.FormatUint(ms, 10))
		wantFailure(t, l.runImport("--data-dir", s.data(0)), cli.ExitBadData, "--generator", "epoch unchanged")
		view := l.importJSON(0, "--generator", "")
		if !view.Raised || view.Cluster.Epoch != uint32(ms>>32)+1 || view.Invalid != 1 ||
			view.InvalidKeys[0].Key != "@job" || view.Units[0] != "milliseconds" {
			t.Errorf("got %+v, want the epoch above %d", view, ms)
		}
		if got := s.grant("x"); uint64(got) <= ms {
			t.Errorf("got token %v, want a higher one than %d", got, ms)
		}
	})
	t.Run("nanoseconds as tokens", func(t *testing.T) {
		l := newLocks(t, s, "nanoseconds")
		ns := strconv.FormatInt(time.Now().UnixNano(), 10)
		l.putExpired("job", ns)
		l.setCounter(1)
		before := l.Content()
		wantFailure(t, l.runImport("--data-dir", s.data(0)), cli.ExitBadData, ns,
			"must be at most 4503595331354623", "epoch unchanged")
		if l.Content() != before {
			t.Error("the table has changed")
		}
	})
	t.Run("without a cluster", func(t *testing.T) {
		l := newLocks(t, s, "alone")
		l.setCounter(77 << 32)
		got := l.runImport("--dry-run")
		if got.code != 0 || !strings.Contains(got.stdout, "coordd authority raise-epoch --to 78\n") {
			t.Errorf("got %+v, want the epoch", got)
		}
		wantFailure(t, l.runImport(), cli.ExitUsage, "--data-dir")
		wantFailure(t, command(t, "import", "dynamodb-locks", "--data-dir", s.data(0)), cli.ExitUsage,
			"--table (or COORDD_TABLE) is required")
		wantFailure(t,
			command(t, "import", "dynamodb-locks", "--dry-run", "--table", "x", "--region", "local", "--endpoint",
				"nowhere"), cli.ExitUsage, `"nowhere"`)
		wantFailure(t,
			command(t, "import", "dynamodb-locks", "--dry-run", "--table", "none", "--region", "local", "--endpoint",
				dynamolocal.Endpoint(t)), cli.ExitUnavailable, "ResourceNotFoundException")
	})
}

func TestImportIsRejectedInFallbackMode(t *testing.T) {
	integration(t, light)
	s := startCluster(t, clusterConfig{
		size: 1, arbiter: arbiterTable(t, quickSettings...), dataDir: memoryDir(t), electionTimeout: testElection,
		waitTimeout: 30 * time.Second,
	})
	l := newLocks(t, s, "locks")
	l.setCounter(500 << 32)
	failover := func(to string) {
		t.Helper()
		if got := command(t, "authority", "failover", "--to", to, "--data-dir", s.data(0)); got.code != 0 {
			t.Fatalf("got %+v, want authority with %s", got, to)
		}
	}
	failover("fallback")
	wantFailure(t, l.runImport("--data-dir", s.data(0)), cli.ExitUnavailable, "coordd authority failover --to raft")
	failover("raft")
	if view := l.importJSON(0); !view.Raised || view.Cluster.Epoch != 501 {
		t.Errorf("got %+v, want epoch 501", view)
	}
	l.wantTokensAbove(500 << 32)
	var history admincmd.HistoryView
	got := s.command("authority", "history", "-o", "json")
	if err := json.Unmarshal([]byte(got.stdout), &history); err != nil || history.Epoch != 501 ||
		history.Changes[len(history.Changes)-1].Reason != "raised" {
		t.Errorf("got %+v (%v), want a final raise to epoch 501", got, err)
	}
}
