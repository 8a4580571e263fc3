package e2e

import (
	"context"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
)

// After all members are killed, two of them serve every acknowledged message and the same Publisher.
func TestTopicsSurviveClusterCrash(t *testing.T) {
	integration(t, light)
	s := startCluster(t, threeMembers())
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	dial := func(addrs ...string) *client.Client {
		c, err := client.Dial(addrs)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close(context.Background()) })
		return c
	}
	c := dial(s.addrs...)
	const each = 200
	publishers := make([]*client.Publisher, 5)
	var running sync.WaitGroup
	for i := range publishers {
		publishers[i] = c.Publisher("stock")
		running.Go(func() {
			for n := range each {
				if _, err := publishers[i].Publish(ctx, []byte(strconv.Itoa(n))); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	running.Wait()
	s.kill(0, 1, 2)

	s.start(1, 2)
	for _, addr := range s.addrs[1:] {
		count := 0
		for m, err := range dial(addr).Subscribe(ctx, "stock", client.UntilNewest()) {
			if err != nil || !m.Missed.IsEmpty() {
				t.Fatalf("%s: got %+v, %v after %d messages", addr, m, err, count)
			}
			count++
		}
		if want := each * len(publishers); count != want {
			t.Errorf("%s: got %d messages, want %d", addr, count, want)
		}
	}
	if _, err := publishers[0].Publish(ctx, []byte("next")); err != nil {
		t.Errorf("publish after the restart: %v", err)
	}
}
