package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/timing"
	"github.com/coordd/coordd/leases"
)

func TestTTLWarning(t *testing.T) {
	const lease, ttl = authority.DefaultLease, leases.DefaultTTL
	for _, c := range []struct {
		name                  string
		lease, ttl, killAfter time.Duration
		want                  string
	}{
		{"defaults", lease, ttl, timing.KillAfter(ttl), ""},
		{"no arbiter", 0, leases.MinTTL, 0, ""},
		{"short TTL", lease, lease, 0, "use at least " + timing.SurvivingTTL(lease).String()},
		{"long authority lease", ttl, ttl, 0, "use at least " + timing.SurvivingTTL(ttl).String()},
		{"long shutdown", lease, ttl, ttl / 2, "lower --kill-after"},
	} {
		got := TTLWarning(leases.Info{AuthorityLease: c.lease}, c.ttl, c.killAfter)
		if !strings.HasSuffix(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
