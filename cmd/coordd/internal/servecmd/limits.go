package servecmd

import (
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// registerLimits adds the checkpoint and topic limits. They apply to writes from clients, not to
// data replicated from other members.
func registerLimits(fs *pflag.FlagSet, c *node.Config) {
	checkpointLimits, topicLimits := checkpoints.DefaultLimits(), topics.DefaultLimits()
	fs.IntVar(&c.Checkpoints.Value, "checkpoint-value-bytes", checkpointLimits.Value, "maximum size of one checkpoint")
	fs.Uint64Var(&c.Checkpoints.Lease, "checkpoint-lease-bytes", checkpointLimits.Lease,
		"maximum size of one lease's checkpoints")
	fs.Uint64Var(&c.Checkpoints.Total, "checkpoint-total-bytes", checkpointLimits.Total,
		"maximum size of all checkpoints")
	fs.IntVar(&c.Checkpoints.Siblings, "checkpoint-siblings", checkpointLimits.Siblings,
		"maximum conflicting versions of a checkpoint")
	fs.IntVar(&c.Topics.Messages, "topic-messages", topicLimits.Messages, "messages to retain per topic")
	fs.Uint64Var(&c.Topics.Bytes, "topic-bytes", topicLimits.Bytes, "bytes to retain per topic")
	fs.DurationVar(&c.Topics.Age, "topic-age", topicLimits.Age, "how long to retain a message")
	fs.IntVar(&c.MaxTopics, "max-topics", topics.DefaultTopics, "maximum number of topics")
	fs.Uint64Var(&c.MaxTopicBytes, "topic-total-bytes", topics.DefaultTotal, "maximum size of all topics")
}

// setJournalLimits applies the topic limits to the journal, but never goes below the defaults.
// Small topics should not cost the operator the event history.
func setJournalLimits(c *node.Config) {
	minimum := topics.DefaultLimits()
	c.Journal = topics.Limits{
		Messages: max(c.Topics.Messages, minimum.Messages), Bytes: max(c.Topics.Bytes, minimum.Bytes),
		Age: max(c.Topics.Age, minimum.Age),
	}
}
