package servecmd

import (
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/config/flagset"
	"github.com/coordd/coordd/internal/config/memberconfig"
)

func TestDevBannerMatchesArbiter(t *testing.T) {
	addrs := []string{"127.0.0.1:7420", "127.0.0.1:7430", "127.0.0.1:7440"}
	const plain = `Three members on 127.0.0.1:7420, 127.0.0.1:7430, 127.0.0.1:7440; n1 is the leader, ready after 0.8s.
All data is in memory and is lost on exit (Ctrl-C).

Status page: http://127.0.0.1:7421/ui/

Type this in two other terminals; the second waits until the first is done:

  bin/coordd run nightly --wait forever -- sh -c 'echo "my token is $COORDD_FENCING_TOKEN"; sleep 10'

Inspect the cluster and the lease:

  bin/coordd status
  bin/coordd status nightly
  curl '127.0.0.1:7421/v1/lease?name=nightly'
`
	const withArbiter = plain + `
Fail over to the arbiter and back; holders keep their leases:

  bin/coordd authority failover --to fallback --admin-socket /tmp/d/n1.sock
  bin/coordd authority failover --to raft --admin-socket /tmp/d/n1.sock
  bin/coordd authority history
`
	for want, store := range map[string]arbiter.Store{plain: nil, withArbiter: arbiter.NewMemory()} {
		members := devMembers(addrs, "/tmp/d", store, nil)
		if got := devBanner("bin/coordd", members, "n1 is the leader", 850*time.Millisecond); got != want {
			t.Errorf("got %s\nwant %s", got, want)
		}
	}
}

func TestDevMembersBootstrapOnlyWithoutArbiter(t *testing.T) {
	for _, store := range []arbiter.Store{nil, arbiter.NewMemory()} {
		for _, m := range devMembers([]string{"127.0.0.1:7420", "127.0.0.1:7430", "127.0.0.1:7440"}, "/tmp/d", store,
			nil) {
			if err := memberconfig.Validate(&m, flagset.Flags); err != nil {
				t.Errorf("%s: invalid configuration: %v", m.Name, err)
			}
			if alone := store == nil; m.Bootstrap != alone || len(m.Join) > 0 != alone {
				t.Errorf("%s: got bootstrap %v and join %v, want them only without an arbiter",
					m.Name, m.Bootstrap, m.Join)
			}
		}
	}
}

func TestDevAddresses(t *testing.T) {
	got, err := devAddresses("127.0.0.1:7420")
	if want := "127.0.0.1:7420,127.0.0.1:7430,127.0.0.1:7440"; err != nil || strings.Join(got, ",") != want {
		t.Errorf("got %v and %v, want %s", got, err, want)
	}
	for _, bad := range []string{"127.0.0.1:0", "127.0.0.1:65530", "0.0.0.0:7420", ":7420", "example.com:7420"} {
		if got, err := devAddresses(bad); cli.ExitCode(err) != cli.ExitUsage {
			t.Errorf("%s: got %v and %v, want a usage error", bad, got, err)
		}
	}
}
