package drill

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/authority"
	"github.com/coordd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// nodeCount is how many nodes a cluster of the drill's own has: half of them at each of
// two sites. They all vote: three are a majority.
const nodeCount = 4

// ownSites are where they are.
var ownSites = [2]string{"east", "west"}

// shards is few: a drill has few leases, and each shard is written at each change of
// authority.
const shards = 16

// local is a node in this process, and its machine. What cuts it off from other nodes and
// from clients is the network of the stage.
type local struct {
	*subject.Subject
	clock *machineClock
	addr  string // where it listens, in every life
}

// ownMembers are the nodes of a cluster of the drill's own, which were not started.
func (s *stage) ownMembers() (all []*member) {
	for i := range nodeCount {
		name, site, clock := fmt.Sprintf("n%d", i+1), ownSites[i*len(ownSites)/nodeCount], newMachineClock(s.clock)
		config := node.Config{
			Name: name, Site: site, InMemory: true, Listen: "127.0.0.1:0",
			ElectionTimeout: ElectionTimeout, RebootstrapAfter: RebootstrapAfter,
			Arbiter: s.cfg.Store, ArbiterName: s.cfg.Cluster,
			Authority: node.AuthorityConfig{Lease: AuthorityLease, MinGracePeriod: MinGracePeriod, Shards: leases.Shards{Count: shards, Bytes: leases.DefaultShardBytes}},
			Clock:     clock, Log: s.cfg.Log,
		}
		l := &local{Subject: subject.New(config, s.links, s.cfg.chance(uint64(100+i))), clock: clock}
		all = append(all, &member{name: name, site: site, machine: l})
	}
	return all
}

// found starts all of them.
func (s *stage) found(ctx context.Context) error {
	if err := s.reach(ctx); err != nil {
		return err
	}
	s.journal.note(NoteEvent, "%d nodes start: n1 and n2 at site %s, n3 and n4 at site %s", nodeCount, ownSites[0], ownSites[1])
	for _, m := range s.members {
		if err := m.start(ctx); err != nil {
			return err
		}
	}
	return nil
}

// reach makes sure that there is a way to the arbiter.
func (s *stage) reach(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stopTimeout)
	defer cancel()
	_, err := s.cfg.Store.Load(ctx, authority.RootKey(s.cfg.Cluster))
	return err
}

func (l *local) address() string { return l.addr }

func (l *local) look(context.Context) (node.Status, bool) {
	n := l.Node()
	if n == nil {
		return node.Status{}, false
	}
	return n.Status(), true
}

func (l *local) inject(_ context.Context, f faults) error {
	l.SetArbiterFault(f.arbiter)
	return nil
}

func (l *local) kill(context.Context, time.Duration) error {
	l.Kill()
	return nil
}

func (l *local) start(ctx context.Context) error {
	if err := l.Start(ctx); err != nil {
		return err
	}
	l.addr = l.Node().Address()
	return nil
}

func (l *local) handOver(ctx context.Context, to string) (node.AuthorityChange, error) {
	n := l.Node()
	if n == nil {
		return node.AuthorityChange{}, &leases.UnavailableError{Reason: "there is no such process"}
	}
	return n.HandOver(ctx, to)
}

// close ends the node, which keeps nothing.
func (l *local) close() {
	l.Kill()
	l.Wait()
}
