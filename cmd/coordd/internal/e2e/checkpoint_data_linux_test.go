package e2e

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/statecmd"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// After all members are killed, they recover the last confirmed value or the one in flight.
func TestCheckpointsSurviveClusterCrash(t *testing.T) {
	integration(t, light)
	config := threeMembers()
	config.sites = []string{"east", "east", "west"}
	s := newCluster(t, config)
	begin := func() {
		s.start(0, 1, 2)
		s.waitLeaderWith("three voters, all of them synced", func(status *coorddv1.ClusterStatus) bool {
			return s.isHealthy(status) && !slices.ContainsFunc(status.GetMembers(), (*coorddv1.Member).GetUnsynced)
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
	s.kill(0, 1, 2)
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
