package node

import (
	"context"
	"fmt"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/registers"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/await"
)

// Adopt implements Node.Adopt.
func (ad *authorityAdmin) Adopt(ctx context.Context) (AuthorityChange, error) {
	began := ad.clock.Now()
	a := ad.driver
	g := ad.local.leadingGroup()
	if a == nil {
		return AuthorityChange{}, errs.Errorf(leases.ErrInvalid,
			"the leader has no arbiter to adopt; restart the members with --arbiter")
	}
	if g == nil {
		return AuthorityChange{}, ad.lessors.notServing()
	}
	if root, known := a.root(); known && ad.local.identity().HasArbiter { // already adopted
		return AuthorityChange{Epoch: root.Epoch}, nil
	}

	ctx, stop := await.CallContext(ctx, ad.ctx, ad.cfg.Name)
	defer stop()
	shards, err := ad.checkAdoption(ctx, g)
	if err != nil {
		return AuthorityChange{}, err
	}

	term := g.Raft.CurrentTerm()
	own := ad.lessors.proposer(g, term)
	run := make(chan struct{})
	proposing, end := context.WithCancel(ctx)
	go func() { defer close(run); own.Run(proposing) }()
	var epoch uint32
	ad.fsm.View(func(t *table.Table) { epoch = t.Epoch() })
	r, err := await.Propose(ctx, own, table.Op{Kind: table.KindAdopt, Epoch: epoch, Shards: shards})
	end()
	<-run
	switch {
	case err != nil:
		return AuthorityChange{}, err
	case r.Outcome == table.ShardFull:
		resource := fmt.Sprintf("bytes per shard, with the current leases in %d shards", shards.Count)
		return AuthorityChange{}, &leases.ExhaustedError{
			Resource: resource, Limit: uint64(shards.Bytes), Flag: "--shard-bytes or --shards of coordd arbiter init",
		}
	case r.Outcome != table.Adopted && r.Outcome != table.Repeated:
		return AuthorityChange{}, &leases.UnavailableError{
			Reason: "unexpected lease table outcome: " + r.Outcome.String(),
		}
	}

	ad.log.Info("adopted the arbiter", "shards", shards.Count)
	ad.driver.enableAndRestart()
	var root authority.Root
	var rootErr error
	err = a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
		root, _, _ = m.Root()
		rootErr = m.Err()
		_, open := m.Window(now, g.Raft.CurrentTerm()) // opens once the table reaches the root epoch
		return open != "" || root.Owner.Node != "" && root.Owner.Node != ad.cfg.Name || rootErr != nil
	})

	switch {
	case err != nil:
		return AuthorityChange{}, await.Unknown(ctx)
	case rootErr != nil:
		return AuthorityChange{}, errs.Errorf(leases.ErrUnavailable, "%v", rootErr)
	}
	return AuthorityChange{Epoch: root.Epoch, Took: ad.clock.Now().Sub(began)}, nil
}

// checkAdoption checks the preconditions of Adopt, and returns the arbiter's layout.
func (ad *authorityAdmin) checkAdoption(ctx context.Context, g *group) (none leases.Shards, _ error) {
	root, err := registers.LoadRoot(ctx, ad.driver.store)
	if err != nil {
		return none, errs.Errorf(leases.ErrUnavailable, "%v", err)
	} else if root.Claimed() {
		return none, errs.Errorf(leases.ErrInvalid, "the arbiter belongs to cluster %v; "+
			"run coordd arbiter init with other stores, or with prefix= in their URLs", root.Cluster)
	}

	var unreachable []string
	for _, s := range g.Servers() {
		if s.Suffrage != raft.Voter || string(s.ID) == ad.local.identity().ServerID() {
			continue
		}
		e, ok := ad.dir.Get(string(s.ID))
		if ok {
			resp, err := ad.prober.hello(e.Address)
			ok = err == nil && resp.GetReachesArbiter()
		}
		if !ok {
			unreachable = append(unreachable, identity.NameOf(string(s.ID)))
		}
	}
	if !ad.driver.arbiterUsable() {
		unreachable = append(unreachable, ad.cfg.Name)
	}
	if len(unreachable) > 0 {
		return none, errs.Errorf(leases.ErrUnavailable,
			"these voters have not reported a successful write to the arbiter: %s; "+
				"start each with the same --arbiter flags", strings.Join(unreachable, ", "))
	}
	return root.Params.Shards, nil
}
