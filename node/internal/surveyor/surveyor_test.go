package surveyor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/disk/boltstore"
	"github.com/coordd/coordd/tokens"
)

type storage struct {
	logs      raft.LogStore
	snapshots raft.SnapshotStore
}

func (s storage) Stores() (raft.LogStore, raft.SnapshotStore) { return s.logs, s.snapshots }
func (storage) Deletions() uint64                             { return 0 }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func grant(index, term, decided uint64, name string) *raft.Log {
	return &raft.Log{Index: index, Term: term, Data: fsm.Entry{Term: decided, Ops: []table.Op{
		{Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.ID{1}, InitialVoters: 1},
		{Kind: table.KindAcquire, Epoch: 1, Name: name, Session: leases.ID{2}, Attempt: leases.ID{3}, TTL: time.Minute},
	}}.Encode()}
}

func TestReadReplaysStoredLog(t *testing.T) {
	log := []*raft.Log{
		grant(1, 1, 1, "a"), {Index: 2, Term: 2, Type: raft.LogBarrier}, grant(3, 2, 1, "skipped"), grant(4, 2, 2, "b"),
	}
	for name, c := range map[string]struct {
		applied, snapshot int // number of entries
		stored            []*raft.Log
		want              string
	}{
		"nothing applied":              {0, 0, log, "{2 4} [a b]"},
		"partly applied":               {1, 0, log[1:], "{2 4} [a b]"},
		"applied beyond the snapshot":  {4, 1, nil, "{2 4} [a b]"},
		"restarted from a snapshot":    {0, 2, log[2:], "{2 4} [a b]"},
		"snapshot ends with a barrier": {2, 2, nil, "{2 2} [a]"},
		"stale entry after a snapshot": {0, 2, []*raft.Log{grant(3, 1, 1, "stale")}, "{2 2} [a]"},
		"missing entry":                {1, 0, log[2:], "read log entry 2"},
		"damaged entry":                {1, 0, []*raft.Log{{Index: 2, Term: 1, Data: []byte("?")}}, "read log entry 2"},
		"empty":                        {0, 0, nil, "log is empty"},
	} {
		t.Run(name, func(t *testing.T) {
			applied := func(n int) *fsm.FSM {
				f := fsm.New(rules.Set{}, func(err error) { t.Error(err) })
				for _, e := range log[:n] {
					if e.Type == raft.LogCommand {
						f.Apply(e)
					}
				}
				return f
			}
			s := storage{raft.NewInmemStore(), raft.NewInmemSnapshotStore()}
			must(t, s.logs.StoreLogs(c.stored))
			if c.snapshot > 0 {
				sink, err := s.snapshots.Create(1, uint64(c.snapshot), log[c.snapshot-1].Term,
					raft.Configuration{}, 0, nil)
				must(t, err)
				snapshot, err := applied(c.snapshot).Snapshot()
				must(t, err)
				must(t, snapshot.Persist(sink))
			}
			f := applied(c.applied)
			r, err := Read(rules.Set{}, s, f)
			var names []string
			for _, l := range r.Leases {
				names = append(names, l.Name)
			}
			if got := fmt.Sprint(r.Last, names, err); !strings.Contains(got, c.want) {
				t.Errorf("got %s, want %s", got, c.want)
			}
			if f.Position() != applied(c.applied).Position() {
				t.Error("the read changed the FSM")
			}
		})
	}
}

// The leader fails while it sends a snapshot to an in-memory voter.
func TestReadIgnoresIncompleteSnapshot(t *testing.T) {
	s := boltstore.Memory()
	must(t, s.Logs.StoreLog(grant(1, 1, 1, "a")))
	sink, err := s.Snapshots.Create(1, 100, 1, raft.Configuration{}, 0, nil)
	must(t, err)
	for _, state := range []string{"in progress", "canceled"} {
		if r, err := Read(rules.Set{}, storage{s.Logs, s.Snapshots}, fsm.New(rules.Set{}, nil)); err != nil ||
			len(r.Leases) != 1 {
			t.Errorf("%s: got %v, %v; want the lease from the log", state, r, err)
		}
		must(t, sink.Cancel())
	}
}

// flakyVoter ends its first stream one message early.
type flakyVoter struct {
	peerv1.PeerClient
	grpc.ClientStream
	response       survey.Response
	queued         []*peerv1.SurveyResponse
	calls, largest int
}

func (v *flakyVoter) Survey(
	_ context.Context, req *peerv1.SurveyRequest, _ ...grpc.CallOption,
) (peerv1.Peer_SurveyClient, error) {
	err := Respond(req, v.response, func(m *peerv1.SurveyResponse) error {
		v.queued, v.largest = append(v.queued, m), max(v.largest, proto.Size(m))
		return nil
	})
	if v.calls++; v.calls == 1 {
		v.queued = v.queued[:len(v.queued)-1]
	}
	return v, err
}

func (v *flakyVoter) Recv() (m *peerv1.SurveyResponse, err error) {
	if len(v.queued) == 0 {
		return nil, io.EOF
	}
	m, v.queued = v.queued[0], v.queued[1:]
	return m, nil
}

func TestCollectTransfersOnlyLaterLogsInSmallMessages(t *testing.T) {
	held := make([]*leases.Lease, 100_000)
	for i := range held {
		held[i] = &leases.Lease{
			Name: fmt.Sprint("job/", i), Session: leases.ID{2}, Attempt: leases.ID{3},
			Token: tokens.New(1, uint32(i+1)), TTL: time.Minute,
		}
	}
	local := survey.Response{Last: survey.Position{Term: 2, Index: 9}, Leases: held[:1]}
	for _, c := range []struct {
		remote             survey.Position
		leases, maxMessage int
	}{
		{survey.Position{Term: 3, Index: 8}, len(held), 64 << 10},
		{local.Last, 1, 16},
	} {
		bubble.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			b := &flakyVoter{response: survey.Response{Last: c.remote, Leases: held}}
			r, err := Collect(ctx, Config{
				Self: "a", Voters: []string{"a", "b", "c", "d"}, Timeout: time.Second, Clock: clock.NewRuntime(),
				Log:   slog.New(slog.DiscardHandler),
				Local: func() (survey.Response, error) { return local, nil },
				Dial: func(id string) (peerv1.PeerClient, error) {
					if id != "b" {
						return nil, errors.New("unreachable")
					}
					return b, nil
				},
			})
			must(t, err)
			if len(r.Leases) != c.leases || r.Leases[0].Attempt != held[0].Attempt || b.calls != 2 ||
				b.largest > c.maxMessage {
				t.Errorf("%+v: got %d leases in %d calls, and a message of %d bytes",
					c, len(r.Leases), b.calls, b.largest)
			}
		})
	}
}
