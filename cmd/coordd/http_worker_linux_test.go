package main

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// All nodes lose their state. The example worker reclaims its lease and keeps its token through the
// grace period and the rebootstrap.
func testHTTPWorkerSurvivesTakeover(t *testing.T) {
	at, _ := emptyTable(t)
	q := newTwoSites(t, at).startAll()
	var urls []string
	for _, addr := range q.listen {
		urls = append(urls, httpURL(addr))
	}
	journal := filepath.Join(t.TempDir(), "journal")
	w := startWorker(t, journal, strings.Join(urls, ","), "kept", "--ttl", "15", "--steps", "100000")
	token := waitWorking(t, journal, 0)

	q.kill(0, 1, 2, 3)
	q.start(0, 1, 2, 3)
	q.waitFallback(q.nodes...)
	eventually(t, changeTimeout, "the lease is reclaimed", func() bool { return leaseAt(t, urls[0], "kept").Held })
	q.waitHealthy("after the rebootstrap")
	eventually(t, changeTimeout, "the worker has worked for longer than its lease", func() bool {
		all := spans(t, journal)
		return time.Duration(all[0].last-all[0].first) > 15*time.Second
	})
	if l := leaseAt(t, urls[0], "kept"); l.Token != uint64(token) {
		t.Errorf("got %v, want it held under token %v", l, token)
	}
	w.signal(syscall.SIGTERM)
	w.wantExit(143)
	if all := spans(t, journal); len(all) != 1 {
		t.Errorf("got %+v, want one token", all)
	}
}
