package memberconfig

import (
	"cmp"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/spf13/pflag"

	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// RegisterLimits adds the checkpoint and topic limits. They apply to writes from clients, not to
// data replicated from other members.
func RegisterLimits(fs *pflag.FlagSet, c *node.Config) {
	checkpointLimits := checkpoints.DefaultLimits()
	topicLimits := topics.DefaultLimits()
	fs.IntVar(&c.Checkpoints.Value, "checkpoint-value-bytes", checkpointLimits.Value, "maximum size of one checkpoint")
	fs.Uint64Var(&c.Checkpoints.Lease, "checkpoint-lease-bytes", checkpointLimits.Lease,
		"maximum size of one lease's checkpoints")
	fs.Uint64Var(&c.Checkpoints.Total, "checkpoint-total-bytes", checkpointLimits.Total,
		"maximum size of all checkpoints; a memory limit lowers the default")
	fs.IntVar(&c.Checkpoints.Siblings, "checkpoint-siblings", checkpointLimits.Siblings,
		"maximum conflicting versions of a checkpoint")
	fs.IntVar(&c.Topics.Messages, "topic-messages", topicLimits.Messages, "messages to retain per topic")
	fs.Uint64Var(&c.Topics.Bytes, "topic-bytes", topicLimits.Bytes, "bytes to retain per topic")
	fs.DurationVar(&c.Topics.Age, "topic-age", topicLimits.Age, "how long to retain a message")
	fs.IntVar(&c.MaxTopics, "max-topics", topics.DefaultTopics, "maximum number of topics")
	fs.Uint64Var(&c.MaxTopicBytes, "topic-total-bytes", topics.DefaultTotal,
		"maximum size of all topics; a memory limit lowers the default")
}

// processMemory returns the lower of the runtime's and the cgroup's limit in bytes, or math.MaxInt64 if there is
// none. It changes neither.
func processMemory() uint64 {
	soft := uint64(debug.SetMemoryLimit(-1))

	hard, err := memlimit.FromCgroup()
	if err != nil {
		return soft
	}

	return min(soft, hard)
}

// fitLimits lowers the limits that no flag has set, so that the data fits into memory bytes.
// Replicated writes are never rejected, so each side of a partition can fill the totals. Four times
// the totals still leave a quarter of the memory.
func fitLimits(fs *pflag.FlagSet, c *node.Config, memory uint64) {
	lower := func(flag string, limit *uint64, to uint64) {
		if !fs.Changed(flag) {
			*limit = min(*limit, to)
		}
	}

	checkpointBytes := memory / 8
	topicBytes := memory / 16
	// One lease or topic must leave room for others.
	lower("checkpoint-lease-bytes", &c.Checkpoints.Lease, max(checkpointBytes/4, 2*checkpoints.MaxValue))
	lower("checkpoint-total-bytes", &c.Checkpoints.Total, max(checkpointBytes, c.Checkpoints.Lease))
	lower("topic-bytes", &c.Topics.Bytes, max(topicBytes/4, 2*topics.MaxPayload))
	lower("topic-total-bytes", &c.MaxTopicBytes, max(topicBytes, c.Topics.Bytes))
	lowerCount := func(flag string, limit *int, to uint64) {
		n := uint64(*limit)
		lower(flag, &n, to)
		*limit = int(n)
	}

	lowerCount("max-domains", &c.MaxDomains, max(memory/(16<<20), 4)) // each needs room for a useful number of leases
	lowerCount("max-waiters", &c.MaxWaiters, memory/(32<<10))
	lowerCount("max-inflight-acquires", &c.MaxInflightAcquires, memory/(32<<10))
	// The largest lease takes 2 KiB, and several times that in the log, snapshots and garbage.
	system, _ := memlimit.FromSystem()
	c.MaxLeases = int(min(memory, cmp.Or(system, memory), 1<<42) / (32 << 10))
	c.MemoryLimit = min(memory, cmp.Or(system/2, memory)) // without a limit, garbage can double the heap
}

// SetJournalLimits applies the topic limits to the journal, but never goes below the defaults.
// Small topics should not cost the operator the event history.
func SetJournalLimits(c *node.Config) {
	minimum := topics.DefaultLimits()
	c.Journal = topics.Limits{
		Messages: max(c.Topics.Messages, minimum.Messages), Bytes: max(c.Topics.Bytes, minimum.Bytes),
		Age: max(c.Topics.Age, minimum.Age),
	}
}
