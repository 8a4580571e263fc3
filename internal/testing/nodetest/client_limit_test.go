package nodetest

import (
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

func TestOnlyHoldersAndWaitersCountAsClients(t *testing.T) {
	large(t)
	cfg := TwoSites()
	cfg.Configure = func(c *node.Config) { c.MaxClients = 8 }
	cfg.Policy = `rules: [{subjects: ["cert:*"], names: ["*"], verbs: [acquire], max-percent: 25}]` // two clients
	bubble.Test(t, func(t *testing.T) {
		c, ctx := New(t, cfg), t.Context()
		c.LeaderSite()
		connect := func(host string, wantRefused bool) *Client {
			t.Helper()
			time.Sleep(5 * time.Second)
			k := c.Client(host, ClientConfig{New: true})
			if _, err := k.Info(ctx); leases.IsClientLimit(err) != wantRefused {
				t.Fatalf("%s: got %v, want a refusal: %v", host, err, wantRefused)
			}
			return k
		}
		acquire := func(k *Client, name string) *Hold {
			t.Helper()
			h, err := k.Acquire(ctx, name, client.WithTTL(time.Minute))
			if err != nil {
				t.Fatal(err)
			}
			return h
		}
		holder, waiter, idle := connect("holder", false), connect("waiter", false), connect("idle", false)
		held := acquire(holder, "job")
		go func() {
			if h, err := waiter.Acquire(ctx, "job"); err == nil {
				h.Release(ctx)
			}
		}()
		time.Sleep(3 * time.Minute)
		connect("during-the-run", true)
		acquire(idle, "admitted earlier").Release(ctx)
		held.Release(ctx)
		connect("after-the-run", false)
	})
}
