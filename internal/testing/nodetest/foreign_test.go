package nodetest

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
)

// overwrite replaces a register's data.
func (c *Cluster) overwrite(key string, data []byte) {
	s := replicated.New(c.arbiterID, c.Replicas(""), nil)
	defer s.Close()
	reg, _ := s.Load(c.t.Context(), key)
	w := arbiter.Write{Nonce: arbiter.NewNonce(), Data: data}
	if err := s.CompareAndSwap(c.t.Context(), key, reg.Version, w); err != nil {
		c.t.Fatal(err)
	}
}

func TestForeignRootIsReportedAndPreserved(t *testing.T) {
	for name, tt := range map[string]struct {
		data string
		want string // substring of Status.State
		kind error
	}{
		"garbage":    {"hello", `cannot parse "hello"`, authority.ErrForeign},
		"other JSON": {`{"lock":"nightly","owner":"cron"}`, `cannot parse "{\"lock\"`, authority.ErrForeign},
		"later release": {
			`{"format":7,"cluster":"?"}`, "root register of version 7: this release reads up to 1",
			format.ErrUnreadable,
		},
		"no cluster": {`{"format":1}`, "invalid cluster or group", authority.ErrForeign},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				cfg := arbiterConfig()
				cfg.Nodes = 1
				c := newCluster(t, cfg)
				c.overwrite(authority.RootKey, []byte(tt.data))
				c.Start(0)
				time.Sleep(time.Minute)
				s := c.Node(0).Status()
				if s.Serving || !strings.Contains(s.State, tt.want) {
					t.Errorf("serving = %v, state %q; want not serving and a state containing %q",
						s.Serving, s.State, tt.want)
				}
				if advice := "check --arbiter and --arbiter-id"; !strings.Contains(s.State, advice) {
					t.Errorf("state %q does not contain %q", s.State, advice)
				}
				if s.Authority == nil || !errors.Is(s.Authority.Err, tt.kind) {
					t.Errorf("authority: %+v, want an error that matches %v", s.Authority, tt.kind)
				}
				if got := c.peek(authority.RootKey); string(got) != tt.data {
					t.Errorf("the register was changed to %q", got)
				}
			})
		})
	}
}

func TestAdoptionRejectsAnotherClustersRoot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		cfg := arbiterConfig()
		cfg.Nodes, cfg.Unadopted = 3, true
		c := New(t, cfg)
		root := authority.Root{
			Cluster: leases.NewID(), Group: leases.NewID(), Epoch: 4, RaftEpoch: 4, Mode: authority.Raft,
			CeilingMs: 30_000,
			ProofKey:  [32]byte{1},
			Params: authority.Params{
				LeaseMs: 10_000, MaxClockDrift: leases.MaxClockDrift, Hash: format.ShardHash,
				Shards: leases.Shards{Count: 8, Bytes: 4096}, MinGraceMs: 30_000,
			},
		}
		c.overwrite(authority.RootKey, root.Encode())
		_, err := c.Node(c.Leader()).Adopt(t.Context())
		if !errors.Is(err, leases.ErrInvalid) || !strings.Contains(err.Error(), root.Cluster.String()) {
			t.Errorf("got %v, want ErrInvalid that mentions cluster %v", err, root.Cluster)
		}
		if got := c.peek(authority.RootKey); !bytes.Equal(got, root.Encode()) {
			t.Errorf("the register was changed to %q", got)
		}
		c.waitGrantable("as before")
	})
}
