package main

import (
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/coordd/coordd/tokens/guard/http"
)

// Workers A and B use different replicas of the service. A's replica restarts before A resumes, so
// only the fence in the shared store can reject the write.
func TestRestartedReplicaRejectsZombieWrite(t *testing.T) {
	t.Parallel()
	for _, state := range stores[:5] { // the stores with one fence per lease
		for _, f := range []writeState{unsent, inFlight} {
			t.Run(state.name+", "+string(f), func(t *testing.T) {
				t.Parallel()
				o := newOptions(t, state)
				if err := runScenario(t, o, replicas(t, o), f); err != nil {
					t.Error(err)
				}
			})
		}
	}
}

// replicas starts two replicas on o's store and points o at the second. Worker A reaches the first
// through a proxy.
func replicas(t *testing.T, o *options) store {
	first, second := newReplica(t, o), newReplica(t, o)
	p := newProxy(t, first.url, func(r *http.Request) bool { return r.Method == http.MethodPost })
	o.store, o.at = "http", second.url
	return store{
		name: "http",
		intercept: func(t *testing.T, o *options, _ writeState) interceptor {
			o.at = p.url
			return overProxy(t, p, "412 ", httpguard.TypeStale)
		},
		beforeResume: func() {
			first.terminate()
			first = newReplica(t, first.options)
			p.setTarget(first.url)
		},
	}
}

// replica is a process of the service.
type replica struct {
	*child
	options *options
	url     string
}

func newReplica(t *testing.T, o *options) *replica {
	t.Helper()
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	output := newLog(t)
	cmd := exec.Command(self, "serve", "--listen", "127.0.0.1:0", "--lease", o.lease, "--store", o.store, "--at", o.at, "--table", o.table, "--night", o.night)
	cmd.Stderr = output
	c, err := start(output, cmd)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.kill)
	line, err := c.waitForLine(t.Context(), "listening on ")
	if err != nil {
		t.Fatal(err)
	}
	state := *o
	return &replica{c, &state, line[strings.LastIndex(line, " ")+1:]}
}
