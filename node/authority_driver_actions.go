package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/coordd/coordd/arbiter"
	"github.com/coordd/coordd/internal/errs"
	"github.com/coordd/coordd/internal/identity"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/protocol/fallback"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/internal/rpc/server"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/raftgroup"
	"github.com/coordd/coordd/node/internal/surveyor"
)

// scratchKey names the registers that take the writes of a measurement.
func scratchKey(i uint32) string { return fmt.Sprintf("scratch/capacity/%02d", i) }

func (a *authorityDriver) writeHeartbeat(action authority.WriteHeartbeat) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.clock.Now()
	err := a.store.CompareAndSwap(ctx, action.Key, action.From, action.Write)
	a.metrics.observeArbiterCall("swap", sent, err)
	if errors.Is(err, arbiter.ErrUnknown) {
		err = a.resolveHeartbeat(action, err)
	}
	a.update(func(m *authority.Machine, now clock.Instant) { m.HeartbeatWritten(now, action, err) })
}

// resolveHeartbeat reads the outcome of a write, as a leader does for the root register. It returns unknown if the
// register is unchanged.
func (a *authorityDriver) resolveHeartbeat(action authority.WriteHeartbeat, unknown error) error {
	ctx, cancel := a.callContext()
	defer cancel()
	switch reg, err := a.store.Load(ctx, action.Key); {
	case err != nil || reg.Nonce == action.Write.Nonce:
		return err
	case reg.Version != action.From:
		return &arbiter.ConflictError{From: action.From, Found: reg}
	}
	return unknown
}

func (a *authorityDriver) loadHeartbeat(action authority.LoadHeartbeat) {
	ctx, cancel := a.callContext()
	defer cancel()
	sent := a.clock.Now()
	reg, err := a.store.Load(ctx, action.Key)
	a.metrics.observeArbiterCall("load", sent, err)
	a.update(func(m *authority.Machine, now clock.Instant) { m.HeartbeatLoaded(now, action, reg.Version, err) })
}

var errGraceEnded = errors.New("the grace period has ended")

// survey installs the leases from the voters' logs in the shards (protocol section 5a). It stops if
// the grace period ends first.
func (a *authorityDriver) survey(action authority.Survey) error {
	ctx, cancel := context.WithCancelCause(a.ctx)
	defer cancel(nil)
	a.loops.Go(func() {
		if a.waitUntil(ctx, func(m *authority.Machine, now clock.Instant) bool {
			epoch, _ := m.FallbackEpoch()
			return epoch != action.Epoch || m.GraceRemaining(now) == 0
		}) == nil {
			cancel(errGraceEnded)
		}
	})

	root, _ := a.root()
	self := a.local.identity().ServerID()
	began := a.clock.Now()
	log := a.log.With("epoch", action.Epoch)
	log.Debug("surveying the voters' logs to end the grace period early", "voters", len(action.Voters),
		"needed", survey.Needed(len(action.Voters)))
	found, err := surveyor.Collect(ctx, surveyor.Config{
		Cluster: root.Cluster, Self: self, Voters: action.Voters, Timeout: a.durations().SurveyTimeout, Clock: a.clock,
		Rules: a.cfg.hooks.Rules, Log: log,
		Local: func() (survey.Response, error) { return a.local.readLog(root.Cluster, self) },
		Dial:  a.dir.DialID,
	})
	if err == nil {
		cfg := a.fallbackConfig(root)
		cfg.Standby = root.Owner.Node != a.cfg.Name
		err = fallback.InstallAll(ctx, cfg, action.Epoch, action.RaftEpoch, found.Leases)
	}

	outcome := "failed"
	switch {
	case err == nil:
		outcome = "completed"
		log.Debug("survey completed", "leases", len(found.Leases), "term", found.Last.Term, "index", found.Last.Index,
			"took", a.clock.Now().Sub(began))
	case errors.Is(context.Cause(ctx), errGraceEnded):
		outcome = "canceled"
		err = errGraceEnded
	}

	a.metrics.surveys.WithLabelValues(outcome).Inc()
	return err
}

// stabilizeVoters commits a barrier after each configuration change in a term, so that the voters
// can be recorded again (A4).
func (a *authorityDriver) stabilizeVoters(ctx context.Context, g *group) {
	unstable := func(*authority.Machine, clock.Instant) bool { return !g.Configuration().Stable }
	for ctx.Err() == nil && a.waitUntil(ctx, unstable) == nil {
		if g.Barrier(ctx) != nil {
			_ = clock.Wait(ctx, a.clock, a.clock.Now().Add(a.cfg.ElectionTimeout/10))
		}
		a.notify()
	}
}

// requestPromises requests a promise from every candidate and voter, including this node.
func (a *authorityDriver) requestPromises(action authority.RequestPromises) {
	ctx, cancel := context.WithTimeout(a.ctx, a.durations().RequestTimeout)
	defer cancel()
	results := make(chan func(*authority.Machine, clock.Instant), len(action.Names))
	for _, name := range action.Names {
		a.loops.Go(func() {
			promised, reachesArbiter := a.requestPromise(ctx, name, action.Promise)
			results <- func(m *authority.Machine, now clock.Instant) {
				m.Promised(now, action.Promise, name, promised, reachesArbiter)
			}
		})
	}

	for range action.Names {
		a.update(<-results)
	}
}

func (a *authorityDriver) requestPromise(
	ctx context.Context, name string, p authority.Promise,
) (promised, canLead bool) {
	if name == a.cfg.Name {
		promised, _ = a.promise(p)
		return promised, false
	}

	g := a.local.raftGroup()
	if g == nil {
		return false, false
	}

	server, err := g.ServerByName(name)
	if err != nil {
		return false, false
	}

	client, err := a.dir.DialID(string(server.ID))
	if err != nil {
		return false, false
	}

	req := &peerv1.PromiseRequest{
		Cluster: p.Cluster[:], Group: p.Group[:], ServerId: string(server.ID), Epoch: p.Epoch, Term: p.Term,
		Sequence: uint64(p.Seq), Nonce: p.Nonce,
	}
	if in := p.Inherit; in != nil {
		req.Inherit = &peerv1.Inheritance{Sequence: uint64(in.Seq), Nodes: in.Nodes, Voters: in.Voters}
	}

	resp, err := client.Promise(ctx, req)
	return err == nil && resp.GetPromised() && resp.GetNonce() == p.Nonce, resp.GetReachesArbiter()
}

// promise handles a promise request. If it returns true, this node starts no takeover for one
// authority lease plus clock drift. The request must match this node's group and term.
func (a *authorityDriver) promise(p authority.Promise) (promised, canLead bool) {
	self, g := a.local.identityAndGroup()
	follows := g != nil && self.Group == p.Group && g.Raft.CurrentTerm() == p.Term
	if follows {
		_, id := g.Raft.LeaderWithID()
		follows = id != "" // a term has at most one leader, so it is the requester
	}
	a.update(func(m *authority.Machine, now clock.Instant) {
		promised, canLead = m.Promise(now, p, follows), m.CanLead(now)
	})
	return promised, canLead
}

// transferLeadership moves leadership to a voter that can write to the arbiter (V2).
func (a *authorityDriver) transferLeadership(action authority.TransferLeadership) {
	g := a.local.raftGroup()
	if g == nil || g.Raft.State() != raft.Leader || raftgroup.Voters(g.Servers()) < 2 {
		return
	}

	ctx, cancel := context.WithTimeout(a.ctx, 2*a.cfg.ElectionTimeout)
	defer cancel()
	for _, s := range g.Servers() {
		if s.Suffrage != raft.Voter || !slices.Contains(action.Targets, identity.NameOf(string(s.ID))) {
			continue
		}
		a.log.Warn("transferring leadership to a member that can write to the arbiter",
			"to", s.ID)
		if err := g.TransferLeadership(ctx, s); err != nil {
			a.log.Warn("failed to transfer leadership", "err", err)
		}
		return
	}
}

func (a *authorityDriver) fallbackConfig(root authority.Root) fallback.Config {
	return fallback.Config{
		Store: a.store, Shards: root.Params.Shards, Clock: a.clock, By: a.cfg.Name, Timeout: a.durations().CallTimeout,
		Rules: a.cfg.hooks.Rules, Log: a.log, NameQuota: a.cfg.policy().QuotaOf, CallerQuota: server.QuotaOf,
		Peers: fallbackPeers{a}, Congested: a.clientCalls.Yield,
		Key:      authority.ShardKey,
		TurnsKey: authority.TurnsKey,
	}
}

// importLeases seals every shard and imports its current leases into the log (F2). It uses small
// entries so that heartbeats are not delayed (V9).
func (a *authorityDriver) importLeases(r *leaderTerm, action authority.Import) error {
	root, _ := a.root()
	a.storeState(fmt.Sprintf("importing leases from the arbiter for epoch %d", action.Epoch))
	ctx, cancel := context.WithCancelCause(r.ctx)
	defer cancel(nil)
	a.loops.Go(func() { // an abandoned import must leave the arbiter to the renewals
		_ = a.waitUntil(ctx, func(m *authority.Machine, _ clock.Instant) bool {
			epoch, _ := m.FallbackEpoch()
			return epoch != action.Epoch
		})
		cancel(errors.New("the import was abandoned"))
	})
	if limit := action.SealLimit; limit > 0 {
		defer clock.AfterFunc(a.clock, a.clock.Now().Add(limit), func() {
			cancel(errs.Errorf(leases.ErrExhausted,
				"sealing the shards took longer than %v; check the arbiter's latency and capacity",
				limit.Round(time.Millisecond)))
		}).Stop()
	}

	exported, err := fallback.SealAll(ctx, a.fallbackConfig(root), action.Epoch, action.RaftEpoch, nil)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}

	// Holders cannot renew meanwhile, so the parts must not take a round trip each. The proposer
	// limits the size of an entry.
	parts := slices.Collect(slices.Chunk(exported, table.MaxPart))
	errs := make([]error, len(parts))
	var staging sync.WaitGroup
	for i, part := range parts {
		staging.Go(func() {
			errs[i] = r.apply(table.Op{Kind: table.KindImportPart, Epoch: action.Epoch, Leases: part}, table.Staged)
		})
	}

	staging.Wait()
	if err := cmp.Or(errs...); err != nil {
		return err
	}
	if err := r.apply(table.Op{Kind: table.KindImport, Epoch: action.Epoch, Count: uint32(len(exported))},
		table.Imported); err != nil {
		return err
	}

	a.log.Info("imported leases from the arbiter", "epoch", action.Epoch, "leases", len(exported))
	return nil
}

func (a *authorityDriver) raiseEpoch(r *leaderTerm, action authority.RaiseEpoch) error {
	return r.apply(table.Op{Kind: table.KindBump, Epoch: action.Epoch}, table.Bumped)
}

// drain stops serving before a handover and waits for proposed ops to be applied (S9).
func (a *authorityDriver) drain(r *leaderTerm) error {
	limit := a.durations().StallTimeout
	ctx, cancel := context.WithTimeoutCause(r.ctx, limit,
		fmt.Errorf("the Raft group did not apply pending ops within %v", limit))
	defer cancel()
	if le := r.lessor.Load(); le != nil {
		if err := le.Drain(ctx); err != nil {
			return r.explain(err)
		}
	}
	return r.explain(r.group.Barrier(ctx))
}

// install copies the lease table into the shards after a handover (protocol section 8).
func (a *authorityDriver) install(r *leaderTerm, action authority.Install) error {
	root, _ := a.root()
	var held []*leases.Lease
	a.fsm.View(func(t *table.Table) { held = slices.Collect(t.All()) })
	ctx, cancel := context.WithTimeoutCause(r.ctx, root.Grace(),
		fmt.Errorf("the arbiter did not store all leases within the grace period of %v", root.Grace()))
	defer cancel()
	return fallback.InstallAll(ctx, a.fallbackConfig(root), action.Epoch, action.RaftEpoch, held)
}
