package admincmd

import (
	"fmt"
	"strings"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/health"
	"github.com/coordd/coordd/internal/protocol/authority"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// The functions in this file return the lines of status --verbose, as alternating labels and values.

func clusterFields(c *coorddv1.ClusterStatus) []string {
	leader := "none"
	if c.Leader != "" {
		leader = fmt.Sprintf("%s at %s, term %d, epoch %d", c.Leader, c.LeaderAddress, c.Term, c.Epoch)
	}

	level := ""
	if c.FeatureLevel > 0 {
		level = fmt.Sprint(c.FeatureLevel)
	}
	return []string{
		"reported by", strings.TrimSuffix(c.Node+", release "+c.Version+", "+c.State, ", "),
		"cluster", orNone(c.Cluster),
		"arbiter ID", c.Authority.GetArbiterId(),
		"leader", leader,
		"feature level", level,
		"election timeout", cli.Milliseconds(c.ElectionTimeoutMs).String(),
	}
}

func authorityFields(c *coorddv1.ClusterStatus) []string {
	a := c.Authority
	if a == nil {
		return nil
	}

	arbiter := health.DescribeArbiter(a.Arbiter)
	if a.Mode == "" {
		return []string{"authority", "unknown (root register not read yet)", "arbiter", arbiter}
	}

	mode := fmt.Sprintf("%s, epoch %d", a.Mode, a.Epoch)
	if changes := transitions(a.History); len(changes) > 0 {
		last := changes[len(changes)-1]
		mode += fmt.Sprintf(" since %s (%s by %s)", last.At.Format(time.RFC3339), last.Reason, last.Node)
	}

	var grace, window string
	switch mode := authority.Mode(a.Mode); {
	case mode == authority.Fallback && !a.GraceDone:
		grace = health.DescribeGrace(a.GraceRemainingMs)
	case mode == authority.Raft && a.WindowRemainingMs > 0:
		source := map[string]string{
			"arbiter": "renewed by the arbiter", "unanimity": "promised by all takeover candidates",
		}
		window = fmt.Sprintf("open for %v, %s", cli.Milliseconds(a.WindowRemainingMs), source[a.WindowSource])
	case mode == authority.Raft && c.Leader == c.Node:
		window = "closed"
	}

	shards := fmt.Sprintf("%d of %d bytes each", a.Shards.GetCount(), a.Shards.GetBytes())
	if s := a.Shards; s.GetFullestBytes() > 0 {
		shards += fmt.Sprintf(", largest (shard %d) uses %s", s.Fullest, formatUsage(s.FullestBytes, s.Bytes))
	}
	return []string{
		"authority", mode + pinnedSuffix(a.Pinned),
		"group", a.Group,
		"grace period", grace,
		"window", window,
		"root register", fmt.Sprintf("version %d, last written by %s", a.Sequence, formatOwner(a.Owner, a.OwnerTerm)),
		"candidates", orNone(strings.Join(a.TakeoverCandidates, ", ")),
		"rebootstrap", a.RebootstrapWait,
		"failback", a.FailbackWait,
		"TTL ceiling", cli.Milliseconds(a.TtlCeilingMs).String(),
		"arbiter", arbiter,
		"shards", shards,
	}
}

func jobStateFields(s *coorddv1.JobState) []string {
	if s == nil {
		return nil
	}

	synced := yesNo(s.Synced)
	if !s.Synced && len(s.Unsynced) > 0 {
		synced += ": waiting for " + strings.Join(s.Unsynced, ", ")
	}

	var compaction, gossip string
	if pending := s.CompactionPendingMembers; len(pending) > 0 {
		compaction = fmt.Sprintf("%d checkpoints waiting for %s", s.Compactable, strings.Join(pending, ", "))
	}
	if s.GossipMembers != nil {
		gossip = fmt.Sprintf("%d live members", *s.GossipMembers)
	}
	return []string{
		"checkpoints", fmt.Sprintf("%d, %d bytes", s.Checkpoints, s.CheckpointBytes),
		"topics", fmt.Sprintf("%d, %d messages, %d bytes", s.Topics, s.Messages, s.TopicBytes),
		"synced", synced,
		"disconnected", strings.Join(s.Disconnected, ", "),
		"compaction", compaction,
		"gossip", gossip,
	}
}
