package drill

import (
	"fmt"
	"time"

	"github.com/coordd/coordd/leases"
)

// times are those of a drill's cluster, and of those who use it.
type times struct {
	election time.Duration
	lease    time.Duration // L, the authority lease
	reform   time.Duration
	worker   time.Duration // the TTL of workers
	keeper   time.Duration // that of the one lease that is to last through everything
	ceiling  time.Duration // the longest TTL in use
}

// ownTimes are those of a cluster that a drill starts itself.
func ownTimes(keeper time.Duration) times {
	return times{election: ElectionTimeout, lease: AuthorityLease, reform: RebootstrapAfter, worker: WorkerTTL, keeper: keeper, ceiling: keeper}
}

// timesOf are those that suit a cluster. ceiling is the longest TTL in use there so far.
func timesOf(election, lease, reform, ceiling time.Duration) times {
	t := times{election: election, lease: lease, reform: reform}
	t.worker = max(WorkerTTL, 8*election)
	t.keeper = max(3*lease+MinGracePeriod, t.worker)
	t.ceiling = max(ceiling, t.keeper)
	return t
}

// recover is how long a drill waits for what the cluster is to do: longer than any
// bound, since to be late is told apart from never to come.
func (t times) recover() time.Duration { return max(2*t.takeoverBound()+t.reform, 30*time.Second) }

// several is a few times the authority lease: long enough for all that rests on it to
// have run out.
func (t times) several() time.Duration { return 3 * t.lease }

// down is for how long a node that starts itself again is not there: long enough for
// another to lead, and to be seen to.
func (t times) down() time.Duration { return 3*t.election + 2*time.Second }

// The words of Scenario.Bound.
const (
	noneText     = "no interruption"
	leaderText   = "three election timeouts and 1 s"
	takeoverText = "(L + ceiling)(1 + ρ) + L/10 + 2 s"
)

// What the design says of the time without fresh grants.
var (
	noInterruption = within(time.Second, "fresh grants go on; a client may need 1 s to find another node")
	handOver       = within(time.Second, "1 s for a planned hand-over")
)

func (t times) leaderChange() *Limit { return within(3*t.election+time.Second, leaderText) }

func (t times) takeover() *Limit {
	return within(t.takeoverBound(), fmt.Sprintf("%s, with L = %v and a ceiling of %v", takeoverText, t.lease, t.ceiling))
}

func within(limit time.Duration, why string) *Limit {
	return &Limit{MaxMS: limit.Milliseconds(), Reason: why}
}

// takeoverBound is that of a takeover that nobody planned: until it is certain that no
// leader acts, then a grace of the longest TTL, and 2 s for all else.
func (t times) takeoverBound() time.Duration {
	return leases.AddDrift(t.lease+t.ceiling) + t.lease/10 + 2*time.Second
}
