package node

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"github.com/coordd/coordd/internal/protocol/rules"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node/internal/directory"
	"github.com/coordd/coordd/node/internal/raftgroup"
)

// quorumChecker confirms that a leader still has a quorum.
type quorumChecker struct {
	*env
	dir   *directory.Directory
	local *localMember
}

func (q *quorumChecker) check(ctx context.Context, g *group, term uint64) error {
	began := q.clock.Now()
	outcome := "confirmed"
	err := q.countConfirmations(ctx, g, term, g.Servers())
	if err != nil {
		outcome = "failed"
	}
	q.metrics.quorumChecks.WithLabelValues(outcome).Inc()
	q.metrics.quorumCheckTime.Observe(q.metrics.since(began))
	return err
}

// checkBeforeChange returns nil if the voters have a quorum now, and would have one without the server with the given
// ID (E6). A change that cannot commit would leave the voter record empty, so the takeover could make no survey (A4).
//
// It checks nothing for fixed members, whose configuration does not change in a deploy.
func (q *quorumChecker) checkBeforeChange(ctx context.Context, g *group, id raft.ServerID) error {
	if !q.cfg.Ephemeral {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, q.cfg.ElectionTimeout)
	defer cancel()

	term := g.Raft.CurrentTerm()
	current := g.Servers()
	others := slices.DeleteFunc(slices.Clone(current), func(s raft.Server) bool { return s.ID == id })

	var checks errgroup.Group
	checks.Go(func() error { return q.countConfirmations(ctx, g, term, current) })
	if raftgroup.Voters(others) < raftgroup.Voters(current) {
		checks.Go(func() error { return q.countConfirmations(ctx, g, term, others) })
	}

	return checks.Wait()
}

// countConfirmations returns nil once a majority of the voters in servers confirm that term is still current (N4).
// Each voter is contacted after the call and counted once by server ID. No goroutine outlives the call.
func (q *quorumChecker) countConfirmations(ctx context.Context, g *group, term uint64, servers []raft.Server) error {
	self := q.local.identity()
	var others []raft.Server
	confirmed := 0
	all := 0
	for _, s := range servers {
		if q.cfg.hooks.Rules.On(rules.QuorumCheckVoters) && s.Suffrage != raft.Voter {
			continue
		}
		if s.Suffrage == raft.Voter {
			all++
		}
		if string(s.ID) == self.ServerID() {
			if s.Suffrage == raft.Voter && g.Leads(term) {
				confirmed++
			}
			continue
		}
		others = append(others, s)
	}

	needed := all/2 + 1
	ctx, cancel := context.WithCancel(ctx)
	results := make(chan bool, len(others))
	var requests sync.WaitGroup
	defer requests.Wait()
	defer cancel()
	for _, s := range others {
		requests.Go(func() { results <- q.confirmTerm(ctx, string(s.ID), term) })
	}

	for range others {
		if confirmed >= needed {
			break
		}
		if <-results {
			confirmed++
		}
	}
	if confirmed < needed || !g.Leads(term) {
		return fmt.Errorf("%w: %d of %d voters confirmed term %d of %s, need %d", leases.ErrNoQuorum, confirmed, all,
			term, self.Name, needed)
	}
	return nil
}

// confirmTerm sends a quorum check to one voter.
func (q *quorumChecker) confirmTerm(ctx context.Context, id string, term uint64) bool {
	client, err := q.dir.DialID(id)
	if err != nil {
		return false
	}
	cluster := q.local.identity().Cluster
	nonce := newNonce()
	resp, err := client.Confirm(ctx,
		&peerv1.ConfirmRequest{Cluster: cluster[:], ServerId: id, Term: term, Nonce: nonce})
	return err == nil && resp.GetConfirmed() && resp.GetNonce() == nonce && resp.GetTerm() == term
}
