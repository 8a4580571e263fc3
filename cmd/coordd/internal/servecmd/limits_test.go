package servecmd

import (
	"io"
	"runtime/debug"
	"testing"

	"github.com/spf13/cobra"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
)

func TestDefaultLimitsFollowTheMemoryLimit(t *testing.T) {
	const mib = 1 << 20
	t.Setenv("GOMEMLIMIT", "1GiB") // the runtime reads it only at the start, so each case sets the limit
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	for _, c := range []struct {
		memory  int64
		flags   []string
		want    [4]uint64 // one lease, all checkpoints, one topic, all topics
		domains int
	}{
		{256 * mib, nil, [4]uint64{8 * mib, 32 * mib, 4 * mib, 16 * mib}, 16},
		{32 * mib, nil, [4]uint64{2 * mib, 4 * mib, mib / 2, 2 * mib}, 4},
		{1024 * mib, nil, [4]uint64{16 * mib, 128 * mib, 16 * mib, 64 * mib}, 64},
		{
			256 * mib,
			[]string{"--checkpoint-total-bytes=104857600", "--topic-bytes=20971520", "--max-domains=100"},
			[4]uint64{8 * mib, 100 * mib, 20 * mib, 20 * mib},
			100,
		},
	} {
		debug.SetMemoryLimit(c.memory)
		var o serveOptions
		cmd := &cobra.Command{}
		cmd.SetErr(io.Discard)
		o.register(cmd.Flags())
		if err := cmd.ParseFlags(append(c.flags, "--name=n1", "--data-dir=d", "--join=127.0.0.1:1")); err != nil {
			t.Fatal(err)
		}
		n, err := o.config(t.Context(), cmd.Flags(), cli.QueueStderr(cmd))
		got := [4]uint64{n.Checkpoints.Lease, n.Checkpoints.Total, n.Topics.Bytes, n.MaxTopicBytes}
		if err != nil || got != c.want {
			t.Errorf("%d bytes, flags %q: got %v, %v, want %v", c.memory, c.flags, got, err, c.want)
		}
		if n.MaxWaiters != n.MaxLeases || n.MaxInflightAcquires > n.MaxLeases {
			t.Errorf("%d bytes: got %d waiters and %d acquires", c.memory, n.MaxWaiters, n.MaxInflightAcquires)
		}
		if want := int(c.memory >> 15); n.MaxDomains != c.domains || n.MaxLeases != want {
			t.Errorf("%d bytes: got %d domains and %d leases, want %d and %d",
				c.memory, n.MaxDomains, n.MaxLeases, c.domains, want)
		}
	}
}
