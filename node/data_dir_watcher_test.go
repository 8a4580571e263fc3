package node

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases/clock"
)

func TestDataDirWatcherReportsFailuresAndHangs(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		e := &env{ctx: ctx, clock: clock.NewRuntime(), log: slog.New(slog.DiscardHandler)}
		results := make(chan error)
		e.loops.Go(dataDirWatcher{e, func() error { return <-results }}.run)
		want := func(text string) {
			t.Helper()
			synctest.Wait()
			if got := e.dataDirError(); (got == "") != (text == "") || !strings.Contains(got, text) {
				t.Errorf("got %q, want %q", got, text)
			}
		}
		results <- errors.New("\xff is read-only")
		want("? is read-only")
		results <- nil
		want("")
		time.Sleep(10 * dataDirPoll)
		want("has not responded")
		results <- nil
		want("")
		time.Sleep(10 * dataDirPoll)
		cancel()
		e.loops.Wait() // while a check hangs
		results <- nil
	})
}

func TestMembersReportADeletedLog(t *testing.T) {
	t.Parallel()
	p := newDiskCluster(t, false)
	if err := os.Remove(filepath.Join(p.configs[2].DataDir, identity.LogFile)); err != nil {
		t.Fatal(err)
	}
	for _, n := range p.nodes {
		p.await("only n3 is reported", func() bool {
			s := n.Status()
			isWrong := func(m Member) bool { return (m.DataDirError != "") != (m.Name == "n3") }
			return (s.DataDirError != "") == (s.Node == "n3") && !slices.ContainsFunc(s.Members, isWrong)
		})
	}
}
