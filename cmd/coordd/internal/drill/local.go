package drill

import (
	"context"
	"errors"
	"fmt"
	"strings"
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

// localSites are for stores without a site. The nodes run at the sites of the first two stores.
var localSites = [...]string{"east", "west", "north"}

// eraseTimeout limits the removal of a prefix from one store.
const eraseTimeout = 2 * time.Minute

// shards is low because a drill has few leases and each change of authority writes every shard.
const shards = 16

// localNode is a node in this process. The runner's network applies its network faults.
type localNode struct {
	*subject.Subject
	arbiter *subject.Arbiter
	clock   *faulty.Clock
	addr    string // stays the same across restarts
}

// localMembers creates the members of a local cluster without starting them.
func (r *runner) localMembers(arbiterID string) (all []*member) {
	for i := range nodeCount {
		name := fmt.Sprintf("n%d", i+1)
		site := r.sites[2*i/nodeCount]
		clock := faulty.NewClock(r.clock)
		store := subject.NewArbiter(arbiterID, r.stores, r.cfg.Log)
		config := node.Config{
			Name: name, Site: site, InMemory: true, Listen: "127.0.0.1:0",
			ElectionTimeout: r.times.election, RebootstrapAfter: r.times.rebootstrap,
			Arbiter: store, Clock: clock, Log: r.cfg.Log, MaxDelegatedTTL: r.times.ttl,
		}
		l := &localNode{
			Subject: subject.New(config, r.links, r.cfg.newRand(uint64(100+i))), arbiter: store, clock: clock,
		}
		all = append(all, &member{name: name, site: site, cloud: site, machine: l})
	}
	return all
}

// planLocal sets the sites and the environment of a local cluster.
func (r *runner) planLocal() {
	r.env, r.sites = localEnvironment(), [2]string(localSites[:2])
	for _, s := range r.cfg.Stores {
		r.env.storeClouds = append(r.env.storeClouds, subject.Cloud(s.Site))
	}
	if clouds := r.env.storeClouds; len(clouds) > 1 && clouds[0] != clouds[1] {
		r.sites = [2]string(clouds)
	}
	r.env.memberClouds = r.sites[:]
}

func (r *runner) bootstrap(ctx context.Context) error {
	settings := setup.Settings{Lease: r.times.lease, MinGracePeriod: r.times.ceiling}
	if !r.cfg.Production {
		settings.Shards.Count = shards
	}

	for _, s := range r.cfg.Stores {
		s.Prefix = strings.TrimSuffix(r.cfg.name+"-"+s.Prefix, "-") // the stores may differ only in their prefixes
		r.events.record(NoteEvent, "using %s, under the temporary prefix %s", s.Name, s.Prefix)
		if err := s.Erase(ctx); err != nil { // write nothing that cannot be removed
			return errs.Errorf(arbiter.ErrUnreachable,
				"cannot use %s: %v; check its URL, and the permissions to list and delete", s.Name, err)
		}
		r.stores = append(r.stores, s)
	}

	info, err := setup.Init(ctx, r.stores, settings, replicated.Options{})
	if err != nil {
		return errs.Errorf(arbiter.ErrUnreachable, "%v", err)
	}

	r.members = r.localMembers(info.ID)
	r.events.record(NoteEvent, "starting %d nodes: n1 and n2 at site %s, n3 and n4 at site %s",
		nodeCount, r.sites[0], r.sites[1])
	for _, m := range r.members {
		if err := m.start(ctx); err != nil {
			return err
		}
	}
	return nil
}

// eraseStores removes the local cluster's arbiter. Its nodes must have stopped.
func (r *runner) eraseStores() (failed error) {
	for _, s := range r.stores {
		ctx, cancel := context.WithTimeout(context.Background(), eraseTimeout)
		if err := s.Erase(ctx); err != nil {
			failed = errors.Join(failed, fmt.Errorf("cannot remove prefix %s from %s: %w", s.Prefix, s.Name, err))
		}
		cancel()
	}
	return failed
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
	l.arbiter.Cut(f.store)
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
	l.arbiter.Close()
}
