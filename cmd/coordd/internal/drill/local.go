package drill

import (
	"context"
	"fmt"
	"time"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/arbiter/replicated"
	"github.com/coordd/coordd/arbiter/setup"
	"github.com/coordd/coordd/cmd/coordd/internal/drill/subject"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/faulty"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
)

// nodeCount is the number of voters in a local cluster: two per site, so a quorum needs both sites.
const nodeCount = 4

var localSites = [2]string{"east", "west"}

// storeSite has the third store of a replicated arbiter, and no nodes.
const storeSite = "north"

// shards is low because a drill has few leases and each change of authority writes every shard.
const shards = 16

// localNode is a node in this process. The runner's network applies its network faults.
type localNode struct {
	*subject.Subject
	clock *faulty.Clock
	addr  string // stays the same across restarts
}

// localMembers creates the members of a local cluster without starting them.
func (r *runner) localMembers() (all []*member) {
	for i := range nodeCount {
		name, site, clock := fmt.Sprintf("n%d", i+1), localSites[i*len(localSites)/nodeCount], faulty.NewClock(r.clock)
		config := node.Config{
			Name: name, Site: site, InMemory: true, Listen: "127.0.0.1:0",
			ElectionTimeout: r.times.election, RebootstrapAfter: r.times.rebootstrap,
			Arbiter: r.stores.Open(r.cfg.Log), Clock: clock, Log: r.cfg.Log, MaxDelegatedTTL: r.times.ttl,
		}
		l := &localNode{Subject: subject.New(config, r.links, r.cfg.newRand(uint64(100+i))), clock: clock}
		all = append(all, &member{name: name, site: site, machine: l})
	}
	return all
}

func (r *runner) bootstrap(ctx context.Context, threeStores bool) (err error) {
	stores, settings := r.cfg.Stores, setup.Settings{Lease: r.times.lease, MinGracePeriod: r.times.ceiling}
	if !r.cfg.Production {
		settings.Shards.Count = shards
	}
	if threeStores {
		r.events.record(NoteEvent, "creating 3 in-memory stores, at sites %s, %s and %s",
			localSites[0], localSites[1], storeSite)
		stores = nil
		for _, site := range append(localSites[:], storeSite) {
			stores = append(stores,
				replicated.Replica{Store: arbiter.NewMemory(), Name: "memory at " + site, Site: site})
		}
	}
	if r.stores, err = subject.NewStores(ctx, stores, r.cfg.name, settings); err != nil {
		return errs.Errorf(arbiter.ErrUnreachable, "%v", err)
	}
	r.members = r.localMembers()
	r.events.record(NoteEvent, "starting %d nodes: n1 and n2 at site %s, n3 and n4 at site %s",
		nodeCount, localSites[0], localSites[1])
	for _, m := range r.members {
		if err := m.start(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *localNode) address() string { return l.addr }

func (l *localNode) status(context.Context) (node.Status, bool) {
	n := l.Node()
	if n == nil {
		return node.Status{}, false
	}
	return n.Status(), true
}

func (l *localNode) inject(_ context.Context, f faults) error {
	l.SetArbiterFault(f.arbiter)
	return nil
}

func (l *localNode) kill(context.Context, time.Duration) error {
	l.Kill()
	return nil
}

func (l *localNode) start(ctx context.Context) error {
	if err := l.Start(ctx); err != nil {
		return err
	}
	l.addr = l.Node().Address()
	return nil
}

func (l *localNode) handOver(ctx context.Context, to string) (node.AuthorityChange, error) {
	n := l.Node()
	if n == nil {
		return node.AuthorityChange{}, &leases.UnavailableError{Reason: "node is not running"}
	}
	return n.Handover(ctx, to)
}

func (l *localNode) close() {
	l.Kill()
	l.Wait()
}
