// Package surveyor performs the I/O of a survey (see package survey). It reads the local Raft log
// and exchanges responses with the other voters.
package surveyor

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/survey"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/retry"
	peerv1 "github.com/coordd/coordd/internal/rpc/api/coordd/peer/v1"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
)

// Config configures a survey. All fields except Rules are required.
type Config struct {
	Cluster leases.ID
	Self    string                          // this node's server ID
	Voters  []string                        // the voter record
	Local   func() (survey.Response, error) // reads the log of Self
	Dial    func(serverID string) (peerv1.PeerClient, error)
	Timeout time.Duration // for one voter's whole response
	Clock   clock.Clock
	Rules   rules.Set
	Log     *slog.Logger
}

// Collect asks all voters concurrently and returns the most up-to-date response as soon as enough
// have responded. It retries each voter until then, and fails only if ctx ends.
func Collect(ctx context.Context, cfg Config) (survey.Response, error) {
	tally := survey.NewTally(cfg.Rules, cfg.Voters)
	pending := slices.Clone(cfg.Voters)
	// The local log goes first. It is usually as recent as any, and then no leases are transferred.
	if i := slices.Index(pending, cfg.Self); i >= 0 {
		if r, err := cfg.Local(); err == nil {
			tally.Add(cfg.Self, r)
			pending = slices.Delete(pending, i, i+1)
		}
	}

	known := tally.Latest().Last

	type result struct {
		server   string
		response survey.Response
	}

	results := make(chan result, len(pending))
	ctx, cancel := context.WithCancel(ctx)
	var requests sync.WaitGroup
	defer requests.Wait()
	defer cancel()
	for _, server := range pending {
		requests.Go(func() {
			if r, err := cfg.requestWithRetries(ctx, server, known); err == nil {
				results <- result{server, r}
			}
		})
	}

	for !tally.Done() {
		select {
		case r := <-results:
			tally.Add(r.server, r.response)
		case <-ctx.Done():
			return survey.Response{}, context.Cause(ctx)
		}
	}
	return tally.Latest(), nil
}

func (c *Config) requestWithRetries(
	ctx context.Context, server string, known survey.Position,
) (survey.Response, error) {
	for failures := 0; ; failures++ {
		r, err := c.request(ctx, server, known)
		if err == nil || ctx.Err() != nil {
			return r, err
		}
		if failures == 0 {
			c.Log.Debug("no survey response from voter; retrying", "voter", server, "err", err)
		}
		delay := retry.Exponential(failures, 50*time.Millisecond, time.Second)
		if err := clock.Wait(ctx, c.Clock, c.Clock.Now().Add(delay)); err != nil {
			return survey.Response{}, err
		}
	}
}

// request returns one voter's response. It may lack the leases unless the log ends after known.
func (c *Config) request(ctx context.Context, server string, known survey.Position) (survey.Response, error) {
	if server == c.Self {
		return c.Local()
	}

	client, err := c.Dial(server)
	if err != nil {
		return survey.Response{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	stream, err := client.Survey(ctx,
		&peerv1.SurveyRequest{Cluster: c.Cluster[:], ServerId: server, KnownTerm: known.Term, KnownIndex: known.Index})
	if err != nil {
		return survey.Response{}, err
	}

	var held []*leases.Lease
	for {
		msg, err := stream.Recv()
		if err != nil {
			return survey.Response{}, err
		}
		if len(msg.GetLeases()) == 0 {
			return survey.Response{
				Last: survey.Position{Term: msg.GetLastTerm(), Index: msg.GetLastIndex()}, Leases: held,
			}, nil
		}
		part, _, err := table.DecodeOp(msg.GetLeases())
		if err != nil {
			return survey.Response{}, fmt.Errorf("decode survey response: %w", err)
		}
		held = append(held, part.Leases...)
	}
}

// Respond sends r in messages of at most table.MaxPart leases.
func Respond(req *peerv1.SurveyRequest, r survey.Response, send func(*peerv1.SurveyResponse) error) error {
	if r.Last.After(survey.Position{Term: req.GetKnownTerm(), Index: req.GetKnownIndex()}) {
		for part := range slices.Chunk(r.Leases, table.MaxPart) {
			if err := send(&peerv1.SurveyResponse{
				Leases: table.AppendOp(nil, table.Op{Kind: table.KindImportPart, Leases: part}),
			}); err != nil {
				return err
			}
		}
	}
	return send(&peerv1.SurveyResponse{LastTerm: r.Last.Term, LastIndex: r.Last.Index})
}
