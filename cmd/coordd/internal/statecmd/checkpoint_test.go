package statecmd

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
)

func TestPutAcceptsIncompleteRead(t *testing.T) {
	const wait = 50 * time.Millisecond
	key := checkpoints.Key{Lease: "job", Name: "checkpoint"}
	value := checkpoints.Value{Token: 5, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("37")}
	for name, of := range map[string]fakeCheckpoints{
		"complete":   {values: []checkpoints.Value{value}},
		"incomplete": {values: []checkpoints.Value{value}, missing: []string{"n3", "n4"}},
	} {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		c := client.New(fakeCluster{of: of})
		k, err := readFirst(ctx, c, wait, key, grantFlags{token: 5})
		switch {
		case err != nil:
			t.Errorf("%s: %v", name, err)
		case string(k.Data()) != "37" || k.Complete() != (of.missing == nil) || ctx.Err() != nil:
			t.Errorf("%s: got data %q, complete %t, context error %v", name, k.Data(), k.Complete(), ctx.Err())
		}
		c.Close(ctx)
		cancel()
	}
	ctx, cancel := cli.WithFlagTimeout(t.Context(), 4*wait, "--timeout")
	defer cancel()
	c := client.New(fakeCluster{of: fakeCheckpoints{down: true}})
	defer c.Close(t.Context())
	if _, err := readFirst(ctx, c, wait, key, grantFlags{token: 5}); !errors.Is(err, leases.ErrUnavailable) ||
		cli.ExitCode(err) != cli.ExitUnavailable || ctx.Err() == nil {
		t.Errorf("got %v, want ErrUnavailable after the full timeout", err)
	}
}

// acceptingBackend accepts every Put.
type acceptingBackend struct{ checkpoints.Backend }

func (acceptingBackend) Put(context.Context, checkpoints.Put, peers.Confirmation) (peers.Receipt, error) {
	return peers.Receipt{Dot: vclock.Dot{Actor: vclock.Actor{1}, Counter: 1}}, nil
}

func TestPutAcceptsOutputOfGet(t *testing.T) {
	c := client.New(fakeCluster{of: fakeCheckpoints{Backend: acceptingBackend{}}})
	defer c.Close(t.Context())
	k, err := c.CheckpointOf(t.Context(), "job", 5, leases.Proof{1})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"", "37\n",
		`coordd-positions/1 {"stock":"1.AY8SPCsxTinoXTh7vuajkcYFAA"}` + "\n37",
		"coordd-positions/1 {}\ncoordd-positions/",
	} {
		if err := putValue(t.Context(), k, []byte(want)); err != nil {
			t.Fatal(err)
		}
		if got := string(k.View().Winner.Value.Data); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if err := putValue(t.Context(), k, []byte("coordd-positions/1 x\n37")); cli.ExitCode(err) != cli.ExitUsage {
		t.Errorf("malformed positions: got %v, want code %d", err, cli.ExitUsage)
	}
}

func TestReadInputRejectsDirectory(t *testing.T) {
	if _, err := readInput(nil, []string{t.TempDir()}, 1); cli.ExitCode(err) != cli.ExitUsage {
		t.Errorf("got %v, want code %d", err, cli.ExitUsage)
	}
}

// fakeCluster is a backend that only serves checkpoints.
type fakeCluster struct {
	leases.Backend
	of fakeCheckpoints
}

func (l fakeCluster) Checkpoints() checkpoints.Backend { return l.of }

type fakeCheckpoints struct {
	checkpoints.Backend
	down    bool     // fail every read
	missing []string // members that a read does not reach
	values  []checkpoints.Value
}

func (s fakeCheckpoints) Get(
	_ context.Context, k checkpoints.Key, _ checkpoints.ReadRequest,
) (checkpoints.ReadResult, error) {
	if s.down {
		return checkpoints.ReadResult{}, &leases.UnavailableError{Reason: "cluster is down"}
	}
	var state checkpoints.State
	for i, v := range s.values {
		state.Versions = append(state.Versions,
			checkpoints.Version{Dot: vclock.Dot{Actor: vclock.Actor{1}, Counter: uint64(i + 1)}, Value: v})
	}
	return checkpoints.ReadResult{
		View: checkpoints.NewView(k, state), Complete: s.missing == nil, Missing: s.missing,
	}, nil
}
