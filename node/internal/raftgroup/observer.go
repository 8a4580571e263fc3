package raftgroup

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/identity"
)

// Observer learns of slow writes and failing links. Its methods must be safe for concurrent use,
// and must not block. They get the names of members, not server IDs.
type Observer interface {
	// WriteFinished reports the duration of a write of log entries to disk.
	WriteFinished(took time.Duration)
	// LinkRecovered reports that a follower responds again, after a heartbeat was held up.
	LinkRecovered(member string)
	// QuorumLost reports that this node has stepped down because the given voters were silent.
	QuorumLost(silent []string)
}

type noObserver struct{}

func (noObserver) WriteFinished(time.Duration) {}
func (noObserver) LinkRecovered(string)        {}
func (noObserver) QuorumLost([]string)         {}

// minStall is the least time by which a heartbeat counts as held up. A lower one would report every
// busy moment of a cluster with a short election timeout.
const minStall = 500 * time.Millisecond

// leaderLease returns how long a leader stays without a response from a majority.
func (g *Group) leaderLease() time.Duration { return g.cfg.ElectionTimeout / 2 }

// timedLog reports the duration of each write.
type timedLog struct {
	raft.LogStore
	observer Observer
}

func (l timedLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

func (l timedLog) StoreLogs(entries []*raft.Log) error {
	began := time.Now()
	err := l.LogStore.StoreLogs(entries)
	l.observer.WriteFinished(time.Since(began))

	return err
}

// reportQuorumLoss is called when this node has stopped leading. Raft does not say why, so this
// repeats its check. After a transfer of leadership, the voters have responded until the end.
func (g *Group) reportQuorumLoss(elected time.Time) {
	limit := g.leaderLease()
	if time.Since(elected) < limit/2 {
		return // Raft has not checked yet
	}

	servers := g.Configuration().Servers

	var silent []string
	for _, s := range servers {
		isOtherVoter := s.Suffrage == raft.Voter && string(s.ID) != g.cfg.ServerID
		if isOtherVoter && g.transport.silence(s.ID) > limit {
			silent = append(silent, identity.NameOf(string(s.ID)))
		}
	}

	if len(silent) > 0 && 2*len(silent) >= Voters(servers) {
		slices.Sort(silent)
		g.cfg.Observer.QuorumLost(silent)
	}
}
