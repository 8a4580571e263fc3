package statesync

import (
	"context"
	"log/slog"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/state/topicsync"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/disk/savefile"
	"github.com/coordd/coordd/node/internal/gossip"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/transport"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeNode is member name.1 of a cluster of n1 and n2. It accepts every token.
type fakeNode struct {
	name      string
	addresses map[string]string // by server ID
	hints     []identity.Member
}

func (n *fakeNode) Identity() identity.Identity {
	return identity.Identity{Name: n.name, Incarnation: "1", Cluster: testCluster}
}

func (*fakeNode) Members() []peers.Member {
	return []peers.Member{{ID: "n1.1", Name: "n1"}, {ID: "n2.1", Name: "n2"}}
}

func (n *fakeNode) AddressOf(id string) string { return n.addresses[id] }

func (n *fakeNode) Hint(m identity.Member) { n.hints = append(n.hints, m) }

func (n *fakeNode) GossipSeeds() []string                                          { return nil }
func (*fakeNode) Verify(context.Context, string, tokens.Token, leases.Proof) error { return nil }
func (*fakeNode) Issued(tokens.Token) bool                                         { return false }
func (*fakeNode) NewestEpoch() uint32                                              { return 1 }
func (*fakeNode) ObserveEpoch(uint32)                                              {}
func (*fakeNode) RecordRejected(checkpoints.Put, error)                            {}
func (*fakeNode) Flush()                                                           {}

func newSyncer(t *testing.T, n *fakeNode) *Syncer { return New(t.Context(), testConfig(t, n)) }

func testConfig(t *testing.T, n *fakeNode) Config {
	return Config{
		Name: n.name, ElectionTimeout: time.Second, Network: transport.TCP(),
		CheckpointLimits: checkpoints.DefaultLimits(), TopicLimits: topics.DefaultLimits(),
		JournalLimits: topics.DefaultLimits(),
		Membership:    n, Tokens: n, Journal: n,
		Fail: func(err error) { t.Error(err) }, Clock: clock.System(), Log: slog.New(slog.DiscardHandler),
		Gossip: func(cluster leases.ID) gossip.Config {
			return gossip.Config{Cluster: cluster, Name: n.name, Address: n.addresses[n.name+".1"], Bind: "127.0.0.1:0"}
		},
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// restored returns n1's Syncer, restored from a file with one checkpoint and one message that
// owner wrote.
func restored(t *testing.T, dir, owner string) *Syncer {
	t.Helper()
	dot := vclock.Dot{Actor: vclock.NewActor(), Counter: 1}
	value := checkpoints.Value{Token: 1, Writer: checkpoints.Writer{1}, N: 1, Data: []byte("old")}
	records := []savefile.Record{{Key: jobKey("old"), State: checkpoints.State{}.Write(vclock.Context{}, dot, value)}}
	f, _, err := savefile.Open(dir)
	must(t, err)
	entries := []topicsync.Entry{{Topic: "t", Message: &topics.Message{Topic: "t", Dot: dot}}}
	must(t, f.Write(owner, records, entries...))
	s := newSyncer(t, &fakeNode{name: "n1"})
	s.Restore(f, savefile.Content{Owner: owner, Records: records, Topics: entries})
	return s
}

// Restored checkpoints and topics are dropped if the member was removed, even if it stopped before it
// learned of the removal.
func TestRestoredCheckpointsFollowMembership(t *testing.T) {
	const self, before = "n1.1", "n1.0"
	other := peers.Member{ID: "n2.1", Name: "n2"}
	for _, c := range []struct {
		name   string
		owner  string
		listed []bool // whether each membership update includes this node
		keeps  bool
	}{
		{"a restart", self, []bool{true}, true},
		{"not listed yet", self, []bool{false}, true},
		{"listed later", self, []bool{false, true}, true},
		{"under another id", before, []bool{true}, true},
		{"removed before restart", before, []bool{false}, false},
		{"removed and added again", before, []bool{false, true}, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			s := restored(t, dir, c.owner)
			s.links.locked(func() { s.setMembers(self, nil) }) // no members are known yet
			for _, is := range c.listed {
				all := []peers.Member{other}
				if is {
					all = append([]peers.Member{{ID: self, Name: "n1"}}, other)
				}
				s.links.locked(func() { s.setMembers(self, all) })
			}
			if has := s.Status().Checkpoints.Keys > 0; has != c.keeps {
				t.Errorf("checkpoints in memory: %v, want %v", has, c.keeps)
			}
			if len(s.flusher.wake) > 0 {
				<-s.flusher.wake
				if err := s.flusher.flush(); err != nil {
					t.Fatal(err)
				}
			}
			if err := s.flusher.close(); err != nil {
				t.Fatal(err)
			}
			f, content, err := savefile.Open(dir)
			must(t, err)
			must(t, f.Close())
			if inMemory, onDisk := s.Status().Messages > 0, len(content.Topics) > 0; inMemory != c.keeps ||
				onDisk != c.keeps {
				t.Errorf("messages in memory: %v, on disk: %v, want %v", inMemory, onDisk, c.keeps)
			}
			owner, names := readKeys(t, dir)
			if has := len(names) > 0; has != c.keeps {
				t.Errorf("checkpoints on disk: %v, want %v", has, c.keeps)
			}
			if c.name == "under another id" && owner != self {
				t.Errorf("owner: got %s, want %s", owner, self)
			}
		})
	}
}

func (*fakeNode) Paused(context.Context) (bool, error)                      { return false, nil }
func (*fakeNode) Arbiter() arbiter.Store                                    { return nil }
func (*fakeNode) VerifyCurrent(context.Context, string, tokens.Token) error { return nil }

// longUptime is the clock of a machine that started long ago.
type longUptime struct{ clock.Clock }

func (c longUptime) Now() clock.Instant { return c.Clock.Now().Add(1000 * time.Hour) }

func TestMessageBeforeTheFirstTickDoesNotExpire(t *testing.T) {
	cfg := testConfig(t, &fakeNode{name: "n1"})
	cfg.Clock, cfg.MaxTopics, cfg.MaxTopicBytes = longUptime{cfg.Clock}, 1, 1<<30
	s := New(t.Context(), cfg)
	_, err := s.Topics().Publish(t.Context(), topics.Publish{Topic: "t"}, peers.Local)
	must(t, err)
	s.links.locked(func() { s.topics.Tick(cfg.Clock.Now()) })
	if got := s.Status().Messages; got != 1 {
		t.Errorf("got %d messages, want 1", got)
	}
}
