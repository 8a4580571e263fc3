package nodetest

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// verdict returns what coordd status would report.
func (c *Cluster) verdict() *coorddv1.Verdict { return c.verdictAt(c.Addrs()...) }

func (c *Cluster) verdictAt(addrs ...string) *coorddv1.Verdict {
	c.t.Helper()
	conn, err := transport.Dial(transport.DialConfig{Addrs: addrs, Network: c.Net.Host("operator")})
	if err != nil {
		c.t.Fatal(err)
	}
	defer conn.Close()
	view, err := conn.ClusterStatus(c.t.Context())
	if err != nil {
		c.t.Fatal(err)
	}
	return health.Assess(view)
}

// Only the followers' site cannot reach the third store, so the leader must learn of it from them.
func TestLossOfASiteHasTheEffectThatStatusPredicts(t *testing.T) {
	large(t)
	for name, survives := range map[string]bool{"leader's": false, "followers'": true} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				c := New(t, ThreeClouds())
				leaders, followers := c.LeaderSite()
				c.eventually("the cluster is healthy", func() bool { return c.verdict().Health == health.Healthy })
				c.Store(2).SetFault(func(site string) faulty.Kind {
					return map[bool]faulty.Kind{true: faulty.LostRequest}[site == followers]
				})
				time.Sleep(10 * time.Second)
				lost, other := leaders, followers
				if survives {
					lost, other = other, lost
				}
				v := c.verdict()
				if v.Health != health.Degraded || !strings.HasSuffix(v.Problems[0].Cause,
					"cannot use a store of the arbiter (store c): no response") {
					t.Errorf("got %+v, want the failed store", v)
				}
				if slices.Contains(v.Survival.Survives, "loss of "+lost) != survives {
					t.Errorf("site %s: got %q", lost, v.Survival)
				}

				c.KillSite(lost)
				c.Store(int(lost[0] - 'a')).Silence()
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				if _, err := c.Client("new", ClientConfig{Site: other}).Acquire(ctx, "free"); (err == nil) != survives {
					t.Errorf("after the loss of site %s: got %v, but status said %q", lost, err, v.Survival)
				}
			})
		})
	}
}
