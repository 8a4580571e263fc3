// Package quotas limits the part of a member's resources that one rule of the access policy may use.
package quotas

import (
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/coordd/coordd/leases"
)

// Quota is the part of the shared resources that one policy rule may use. It is safe for concurrent
// use, and its fields must not change. A nil *Quota has no limits.
type Quota struct {
	Rule    string    // the rule's names as text, which identifies it in messages
	ID      string    // its subjects and names, which tell it from another rule for the same names
	Names   []Pattern // disjoint
	Percent int       // of each resource, from 1 to 100
	MaxTTL  time.Duration

	// Semaphores for the rule's calls in progress on this member. Further calls wait. The
	// releases in sessions have their own, so that slow unary requests cannot hold up a session.
	Releases           chan struct{}
	Requests, Renewals *semaphore.Weighted // Renewals counts leases, and must fit the largest batch
	// Recent calls that were denied, invalid or exhausted. Those in sessions are apart for the same reason.
	Rejections, SessionRejections *semaphore.Weighted

	counts [len(counterNames)]struct{ used, total atomic.Int64 }

	// Received counts bytes. Failures counts the malformed, canceled and rejected calls that took no Rejections.
	Received, Failures PerSecond
	Calls              [CallKinds]atomic.Int64 // gRPC calls in progress, beyond the few that each connection may have
}

// CallKind keeps the calls that holders need apart from new work.
type CallKind int

// The kinds of calls, and their number.
const (
	HolderCall CallKind = iota // a session, renewal, reclaim or release
	OtherCall
	CallKinds
)

// PerSecond is an approximate counter that returns to zero every second. It is safe for concurrent use.
type PerSecond struct{ second, n atomic.Int64 }

// Add adds n, and returns the sum for the second of now.
func (c *PerSecond) Add(now time.Time, n int64) int64 {
	if c.second.Swap(now.Unix()) != now.Unix() {
		c.n.Store(0)
	}
	return c.n.Add(n)
}

// Counter is a resource of one member whose use a Quota counts itself.
type Counter int

// The counters.
const (
	CountWaiters Counter = iota
	CountInflight
	CountUnaryAcquires
	CountWatches
	CountSessions
	CountConnections
	CountThrottled
)

var counterNames = [...]string{
	"waiters", "in-flight acquires", "pending unary acquires", "watches and subscriptions", "sessions", "connections",
	"sessions with too many rejections or unread replies",
}

// The resources that a Quota limits.
const (
	ShardBytes      = "bytes of leases in one shard"
	Leases          = "leases without an arbiter"
	ArbiterWait     = "milliseconds of waiting for the arbiter in fallback mode"
	Clients         = leases.ResourceClients
	Domains         = "domains on one member"
	DomainLeases    = "leases in one domain"
	Jobs            = "scheduled jobs in one shard of the list"
	CheckpointBytes = "bytes of checkpoints"
	Topics          = "topics"
	TopicNames      = "topic names, including expired topics"
	TopicBytes      = "bytes of topics"
)

// Partial reports whether q allows less than the whole of each resource.
func (q *Quota) Partial() bool { return q != nil && q.Percent < 100 }

// Match reports whether name counts against q. A domain does if any name in it would.
func (q *Quota) Match(name string) bool {
	if leases.IsDomain(name) {
		all := Pattern(name + "/*")
		return slices.ContainsFunc(q.Names, func(p Pattern) bool { return p.Covers(all) || all.Covers(p) })
	}
	return slices.ContainsFunc(q.Names, func(p Pattern) bool { return p.Match(name) })
}

// Covers reports whether every name that o selects counts against q. q must not be nil.
func (q *Quota) Covers(o Pattern) bool {
	return slices.ContainsFunc(q.Names, func(p Pattern) bool { return p.Covers(o) })
}

// Use relates an amount to q's part of total, the limit for all clients. q must not be nil.
func (q *Quota) Use(resource string, used, total int) Use {
	return Use{Rule: q.Rule, Resource: resource, Used: used, Limit: max(1, total*q.Percent/100)}
}

// Check returns a *Error if need exceeds q's part of total. It leaves total itself to the caller.
func (q *Quota) Check(resource string, need, total int) error {
	if !q.Partial() {
		return nil
	}
	if u := q.Use(resource, need, total); need > u.Limit {
		return &Error{&leases.ExhaustedError{
			Resource: fmt.Sprintf("%s, under the policy rule for %s", resource, q.Rule), Limit: uint64(u.Limit),
			Flag: "the rule's max-percent",
		}}
	}
	return nil
}

// CheckRoom is Check for one more use of c. Concurrent callers may each get the last one.
func (q *Quota) CheckRoom(c Counter, total int) error {
	if !q.Partial() {
		return nil
	}
	q.counts[c].total.Store(int64(total))
	return q.Check(counterNames[c], q.Used(c)+1, total)
}

// Add changes the use of c by n, regardless of the limit.
func (q *Quota) Add(c Counter, n int64) {
	if q.Partial() {
		q.counts[c].used.Add(n)
	}
}

// Used returns the use of c. q must not be nil.
func (q *Quota) Used(c Counter) int { return int(q.counts[c].used.Load()) }

// Counts returns the use of each counter. q must not be nil.
func (q *Quota) Counts() (all []Use) {
	for c, name := range counterNames {
		if total := q.counts[c].total.Load(); total > 0 { // a requeued waiter counts without a check
			all = append(all, q.Use(name, q.Used(Counter(c)), int(total)))
		}
	}
	return all
}

// Use is how much of one resource a rule uses, or all clients if Flag is set.
type Use struct {
	Rule, Resource string
	Used, Limit    int
	Flag           string // as in ExhaustedError
}

// Ratio returns the used part of the limit, or 0 for the zero value.
func (u Use) Ratio() float64 { return float64(u.Used) / float64(max(u.Limit, 1)) }

// Error marks an ExhaustedError that concerns only one rule. Remote clients get the latter.
type Error struct{ *leases.ExhaustedError }

func (e *Error) Unwrap() error { return e.ExhaustedError }
