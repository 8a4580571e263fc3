package admincmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// jobStateView summarizes a node's checkpoints and topics.
type jobStateView struct {
	Checkpoints              uint64   `json:"checkpoints"`
	CheckpointBytes          uint64   `json:"checkpoint_bytes"`
	Synced                   bool     `json:"synced"`
	Unsynced                 []string `json:"unsynced"`
	Disconnected             []string `json:"disconnected"`
	Compactable              uint64   `json:"compactable"`
	CompactionPendingMembers []string `json:"compaction_pending_members"`
	Topics                   uint64   `json:"topics"`
	Messages                 uint64   `json:"messages"`
	TopicBytes               uint64   `json:"topic_bytes"`
	GossipMembers            *uint32  `json:"gossip_members,omitempty"` // nil without gossip
}

func viewJobState(s *coorddv1.JobState) *jobStateView {
	if s == nil {
		return nil
	}
	names := func(all []string) []string { return append([]string{}, all...) }
	return &jobStateView{
		Checkpoints: s.GetCheckpoints(), CheckpointBytes: s.GetCheckpointBytes(),
		Synced: s.GetSynced(), Unsynced: names(s.GetUnsynced()), Disconnected: names(s.GetDisconnected()),
		Compactable: s.GetCompactable(), CompactionPendingMembers: names(s.GetCompactionPendingMembers()),
		Topics: s.GetTopics(), Messages: s.GetMessages(), TopicBytes: s.GetTopicBytes(),
		GossipMembers: s.GossipMembers,
	}
}

func (v *jobStateView) WriteText(w io.Writer) {
	if v == nil {
		return
	}
	synced := yesNo(v.Synced)
	if !v.Synced && len(v.Unsynced) > 0 {
		synced += ": waiting for " + strings.Join(v.Unsynced, ", ")
	}
	compaction := ""
	if len(v.CompactionPendingMembers) > 0 {
		compaction = fmt.Sprintf("%d checkpoints waiting for %s", v.Compactable, strings.Join(v.CompactionPendingMembers, ", "))
	}
	gossip := ""
	if v.GossipMembers != nil {
		gossip = fmt.Sprintf("%d live members", *v.GossipMembers)
	}
	fmt.Fprintln(w)
	cli.WriteFields(w,
		"checkpoints", fmt.Sprintf("%d, %d bytes", v.Checkpoints, v.CheckpointBytes),
		"topics", fmt.Sprintf("%d, %d messages, %d bytes", v.Topics, v.Messages, v.TopicBytes),
		"synced", synced,
		"disconnected", strings.Join(v.Disconnected, ", "),
		"compaction", compaction,
		"gossip", gossip)
}
