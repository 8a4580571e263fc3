package main

import (
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// registerBounds has the flags for how much a member takes in of checkpoints and
// topics. What others have taken in it keeps whatever its size.
func registerBounds(fs *pflag.FlagSet, c *node.Config) {
	saved, told := checkpoints.DefaultLimits(), topics.DefaultLimits()
	fs.IntVar(&c.Checkpoints.Value, "checkpoint-value-bytes", saved.Value, "how long one checkpoint may be")
	fs.Uint64Var(&c.Checkpoints.Lease, "checkpoint-lease-bytes", saved.Lease, "how many bytes the checkpoints of one lease may take up")
	fs.Uint64Var(&c.Checkpoints.Total, "checkpoint-total-bytes", saved.Total, "how many bytes all checkpoints may take up")
	fs.IntVar(&c.Checkpoints.Siblings, "checkpoint-siblings", saved.Siblings, "how many versions of one checkpoint may be in conflict")
	fs.IntVar(&c.Topics.Messages, "topic-messages", told.Messages, "how many messages are kept of one topic; of the journal no less than the default")
	fs.Uint64Var(&c.Topics.Bytes, "topic-bytes", told.Bytes, "how many bytes of messages are kept of one topic; of the journal no less than the default")
	fs.DurationVar(&c.Topics.Age, "topic-age", told.Age, "how long a message is kept, in the journal no less than the default")
	fs.IntVar(&c.MaxTopics, "max-topics", topics.DefaultTopics, "how many topics clients may begin")
	fs.Uint64Var(&c.MaxTopicBytes, "topic-total-bytes", topics.DefaultTotal, "how many bytes the messages of all topics may take up")
}

// boundJournal lets the journal keep as much as one topic, and no less than by default:
// who keeps few messages still wants to know what has happened.
func boundJournal(c *node.Config) {
	least := topics.DefaultLimits()
	c.Journal = topics.Limits{
		Messages: max(c.Topics.Messages, least.Messages), Bytes: max(c.Topics.Bytes, least.Bytes), Age: max(c.Topics.Age, least.Age),
	}
}

// zeroBounds are those that a Config would take for its defaults.
func zeroBounds(c node.Config) []zeroFlag {
	return []zeroFlag{
		{"checkpoint-value-bytes", c.Checkpoints.Value == 0, 1},
		{"checkpoint-lease-bytes", c.Checkpoints.Lease == 0, 1},
		{"checkpoint-total-bytes", c.Checkpoints.Total == 0, 1},
		{"checkpoint-siblings", c.Checkpoints.Siblings == 0, 1},
		{"topic-messages", c.Topics.Messages == 0, 1},
		{"topic-bytes", c.Topics.Bytes == 0, 2 * topics.MaxPayload},
		{"topic-age", c.Topics.Age == 0, topics.MinAge},
		{"max-topics", c.MaxTopics == 0, 1},
		{"topic-total-bytes", c.MaxTopicBytes == 0, 2 * topics.MaxPayload},
	}
}
