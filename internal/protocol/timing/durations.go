package timing

import "time"

// Durations holds the polling intervals and timeouts of a member that uses an arbiter. Safety depends on none
// of them, only on the authority lease. NewDurations lists the defaults.
type Durations struct {
	StepInterval       time.Duration // longest time for which a change of the node's state goes unnoticed
	RootReadInterval   time.Duration // between a member's reads of the root register
	RootWriteInterval  time.Duration // between the leader's writes of it, unless its window needs one sooner
	HeartbeatInterval  time.Duration // between the writes, or the reads, of a heartbeat register (H1)
	CheckInterval      time.Duration // between background checks that usually need no arbiter call
	BackgroundInterval time.Duration // between the arbiter calls or disk writes of a background task

	RetryDelay        time.Duration // after a failed write or task
	UnknownRetryDelay time.Duration // after a write with an unknown outcome, which a read may resolve meanwhile

	RequestTimeout time.Duration // for one round trip to a member or a store
	CallTimeout    time.Duration // for an arbiter call, which may queue or take several round trips (V19)
	StallTimeout   time.Duration // after which a leader or an arbiter without progress has stalled
	OutageTimeout  time.Duration // after which a stall is an outage

	ElectionWait    time.Duration // replaces the authority lease in T1 and T2 while an election is possible (V33)
	UnstablePeriod  time.Duration // after ElectionWait, in which a new leader does not prevent a takeover (V25)
	StrandedTimeout time.Duration // after which an only voter without a window takes over (V11)

	SurveyReadInterval time.Duration // replaces RootReadInterval during SurveyPeriod
	SurveyPeriod       time.Duration // after a takeover, in which its survey is likely to finish
	SurveyStagger      time.Duration // between the surveys of different members
	SurveyRetryDelay   time.Duration // after a failed survey, or a handover that has not finished
	SurveyTimeout      time.Duration // for one voter's response

	FailbackDelay   time.Duration // from a takeover to the earliest failback, even if an operator asks (V24)
	StabilityMargin time.Duration // added to the TTL ceiling for the time in which two lost quorums count (V38)
	StableLeader    time.Duration // for which a leader must last before a failback (V39)
	RelapsePeriod   time.Duration // after a failback, in which a takeover doubles StableLeader (V40)

	ForceTimeout   time.Duration // after which a request for a forced takeover expires (V4)
	RemovalTimeout time.Duration // for the root register to record the removal of a member
	PartitionWait  time.Duration // before a request for a failback reports a partition
}

const (
	// DefaultElectionTimeout is the default of Raft's election timeout.
	DefaultElectionTimeout = time.Second

	// electionWaitTimeouts is ElectionWait in election timeouts. It allows for one election to fail.
	electionWaitTimeouts = 5
	defaultElectionWait  = electionWaitTimeouts * DefaultElectionTimeout
)

// NewDurations returns the Durations of a member with the given settings. See Scale.
func NewDurations(authorityLease, electionTimeout time.Duration) Durations {
	scale := func(d time.Duration) time.Duration { return Scale(d, authorityLease, electionTimeout) }

	return Durations{
		StepInterval:       authorityLease / 10, // it adds to a takeover, and needs no I/O
		RootReadInterval:   scale(500 * time.Millisecond),
		RootWriteInterval:  scale(1250 * time.Millisecond),
		HeartbeatInterval:  scale(2500 * time.Millisecond),
		CheckInterval:      scale(time.Second),
		BackgroundInterval: scale(5 * time.Second),

		RetryDelay:        scale(500 * time.Millisecond),
		UnknownRetryDelay: scale(250 * time.Millisecond),

		RequestTimeout: scale(time.Second),
		CallTimeout:    scale(3 * time.Second),
		StallTimeout:   scale(2500 * time.Millisecond),
		OutageTimeout:  scale(5 * time.Second),

		ElectionWait:    scale(defaultElectionWait),
		UnstablePeriod:  scale(1250 * time.Millisecond),
		StrandedTimeout: scale(10 * time.Second),

		SurveyReadInterval: scale(125 * time.Millisecond),
		SurveyPeriod:       scale(2500 * time.Millisecond),
		SurveyStagger:      scale(1667 * time.Millisecond),
		SurveyRetryDelay:   scale(5 * time.Second),
		SurveyTimeout:      scale(10 * time.Second),

		FailbackDelay:   scale(5 * time.Second),
		StabilityMargin: scale(30 * time.Second),
		StableLeader:    scale(25 * time.Second),
		RelapsePeriod:   scale(5 * time.Minute),

		ForceTimeout:   scale(20 * time.Second),
		RemovalTimeout: scale(10 * time.Second),
		PartitionWait:  scale(15 * time.Second),
	}
}

// Scale adapts d, a duration in whole milliseconds for the default settings, to other settings. An election
// timeout below the default shortens it in proportion. But it is always scaled so that Durations.ElectionWait is
// at least the authority lease.
func Scale(d, authorityLease, electionTimeout time.Duration) time.Duration {
	wait := electionWaitTimeouts * min(electionTimeout, DefaultElectionTimeout)
	wait = max(wait, authorityLease)

	return wait * time.Duration(d.Milliseconds()) / time.Duration(defaultElectionWait.Milliseconds())
}

// MinCommandTTL is the shortest TTL that coordd run accepts.
const MinCommandTTL = 3 * time.Second
