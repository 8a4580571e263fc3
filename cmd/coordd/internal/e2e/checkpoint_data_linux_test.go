package e2e

import (
	"context"
	"encoding/json"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
)

// After all members are killed, they recover the last confirmed value or the one in flight.
func TestCheckpointsSurviveClusterCrash(t *testing.T) {
	integration(t, light)
	s := newTestCluster(t)
	begin := func() {
		for i := range s.members {
			site := "east"
			if i == 2 {
				site = "west"
			}
			s.members[i] = launch(t, append(s.args(i), "--site", site)...)
		}
		eventually(t, 20*time.Second, "three voters, all of them synced", func() bool {
			view, ok := clusterStatus(t, s.all())
			for _, m := range view.Members {
				ok = ok && m.Voter && !m.Unsynced
			}
			return ok && len(view.Members) == len(s.members)
		})
	}
	begin()
	c, err := client.Dial(s.addrs)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	job, err := c.Acquire(ctx, "nightly", client.WithTTL(10*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	saved, err := c.Checkpoint(ctx, job)
	if err != nil {
		t.Fatal(err)
	}
	last := make(chan int, 1)
	working, stop := context.WithCancel(ctx)
	begun := make(chan struct{})
	go func() {
		n := 0
		for {
			if err := saved.Put(working, []byte(strconv.Itoa(n+1))); err != nil {
				last <- n
				return
			}
			if n++; n == 50 {
				close(begun)
			}
		}
	}()
	select {
	case <-begun:
	case n := <-last:
		t.Fatalf("Put failed after %d values", n)
	}
	for _, m := range s.members {
		m.signal(syscall.SIGKILL)
	}
	for _, m := range s.members {
		m.wait(10 * time.Second)
	}
	stop()
	confirmed := <-last
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	_ = c.Close(canceled)

	begin()
	for _, addr := range s.addrs {
		got := command(t, "checkpoint", "get", "nightly", "--complete", "--addr", addr, "-o", "json")
		var v statecmd.CheckpointView
		if err := json.Unmarshal([]byte(got.stdout), &v); got.code != 0 || err != nil || v.Winner == nil {
			t.Fatalf("%s: got %+v (%v), want a checkpoint", addr, got, err)
		}
		if n, err := strconv.Atoi(string(v.Winner.Data)); err != nil || n != confirmed && n != confirmed+1 {
			t.Errorf("%s: got %q, and %d was confirmed last", addr, v.Winner.Data, confirmed)
		}
	}
	t.Logf("%d was confirmed last", confirmed)
}
