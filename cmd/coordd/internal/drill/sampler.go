package drill

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node"
)

// Intervals between status samples.
const (
	localPollInterval  = 20 * time.Millisecond
	remotePollInterval = 100 * time.Millisecond // longer because each sample is an RPC
)

// sampler polls every node's status. It logs changes, collects the timeline and checks that there
// is one authority at a time (I1).
type sampler struct {
	runner  *runner
	members []*member

	mu       sync.Mutex // guards the fields below
	newest   view
	updated  chan struct{} // closed and replaced after each new view
	count    int
	maxStall time.Duration // longest scheduling delay of a poll
	checks   authorityCheck

	lanes           []lane // one per member
	authority       lane
	leader          string
	sequence        uint64 // of the newest root register so far; a view may lack the nodes that know it
	slow, postponed string // the first reports of slow stores and of a postponed failback
}

// lane is a sequence of state changes.
type lane []change

type change struct {
	at   clock.Instant
	kind SpanKind
	text string
}

// add appends the state if it differs from the last one, and reports whether it did.
func (l *lane) add(at clock.Instant, kind SpanKind, text string) bool {
	if n := len(*l); n > 0 && (*l)[n-1].kind == kind && (*l)[n-1].text == text {
		return false
	}
	*l = append(*l, change{at, kind, text})
	return true
}

func newSampler(r *runner, members []*member) *sampler {
	return &sampler{runner: r, members: members, updated: make(chan struct{}), lanes: make([]lane, len(members))}
}

// run polls until ctx ends.
func (s *sampler) run(ctx context.Context) {
	c := s.runner.clock
	interval := localPollInterval
	if s.runner.env.staging {
		interval = remotePollInterval
	}
	for next := c.Now(); clock.Wait(ctx, c, next) == nil; next = max(next.Add(interval), c.Now()) {
		s.recordStall(c.Now().Sub(next))
		if v := s.view(ctx); ctx.Err() == nil { // a canceled view is incomplete
			s.record(v)
		}
	}
}

func (s *sampler) recordStall(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.maxStall = max(s.maxStall, d)
}

// view samples all nodes concurrently.
func (s *sampler) view(ctx context.Context) view {
	v := make(view, len(s.members))
	var wg sync.WaitGroup
	for i, m := range s.members {
		wg.Go(func() { v[i] = s.sample(ctx, m) })
	}
	wg.Wait()
	return v
}

func (s *sampler) sample(ctx context.Context, m *member) sample {
	before := s.runner.clock.Now()
	status, up := m.status(ctx)
	if !up {
		return sample{node: m.name, before: before, after: before}
	}
	return newSample(m.name, before, s.runner.clock.Now(), status)
}

func (s *sampler) record(v view) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, l := range v {
		if l.up {
			s.count++
		}
		s.checks.record(l)
		s.logStores(l)
		s.lanes[i].add(l.before, l.kind(), l.text())
	}

	s.logChanges(v)
	s.newest = v
	close(s.updated)
	s.updated = make(chan struct{})
}

// text returns the label for the node's span.
func (s sample) text() string {
	switch kind := s.kind(); kind {
	case SpanWindow, SpanLeader:
		return fmt.Sprintf("term %d", s.Term)
	case SpanRegisters, SpanGrace:
		return fmt.Sprintf("epoch %d", s.root.Epoch)
	default:
		return ""
	}
}

// logChanges logs changes of mode, epoch and leader. It requires mu.
func (s *sampler) logChanges(v view) {
	events := s.runner.events
	if root := v.newest(); root.Epoch > 0 && root.Sequence >= s.sequence {
		s.sequence = root.Sequence
		kind, text := describeRoot(root)
		if s.authority.add(v[0].before, kind, fmt.Sprintf("epoch %d", root.Epoch)) {
			events.record(AuthorityEvent, "%s", text)
		}
	}
	if leader := v.leader(); leader != s.leader && leader != "" {
		s.leader = leader
		for _, l := range v {
			if l.node == leader {
				events.record(AuthorityEvent, "%s is the serving leader in term %d", leader, l.Term)
			}
		}
	}
}

// slowArbiter is the longest round trip to the arbiter for which the drills' limits are meant.
const slowArbiter = 150 * time.Millisecond

// logStores logs what a node reports about slow stores. It requires mu.
func (s *sampler) logStores(l sample) {
	if d := l.root.Arbiter.RoundTrip; d > slowArbiter && s.slow == "" {
		s.slow = fmt.Sprintf("the stores are slow or CPU is short: %s needed %v to read them, more than %v",
			l.node, d.Round(time.Millisecond), slowArbiter)
		s.runner.events.record(NoteEvent, "%s", s.slow)
	}
	if l.root.FailbackWait != "" && s.postponed == "" {
		s.postponed = "a failback was postponed: " + l.root.FailbackWait
		s.runner.events.record(NoteEvent, "%s", s.postponed)
	}
}

// explain adds those reports to the failure of a drill. s and err may be nil.
func (s *sampler) explain(err error) error {
	if s == nil || err == nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if cause := cmp.Or(s.postponed, s.slow); cause != "" {
		return fmt.Errorf("%s; then: %w", cause, err)
	}
	return err
}

// describeRoot returns the span kind and event text for a root register.
func describeRoot(root node.AuthorityStatus) (SpanKind, string) {
	switch {
	case root.Mode == node.ModeRaft:
		return SpanRaft, fmt.Sprintf("Raft mode, epoch %d: the leader grants leases", root.Epoch)
	case root.Mode == node.ModeImporting:
		return SpanImporting, fmt.Sprintf("importing, epoch %d: %s imports the leases from the arbiter",
			root.Epoch, root.Owner)
	case !root.GraceDone:
		return SpanGrace, fmt.Sprintf(
			"fallback mode, epoch %d, started by %s: grace period, renewals and reclaims only", root.Epoch, root.Owner,
		)
	default:
		return SpanFallback, fmt.Sprintf("fallback mode, epoch %d: nodes grant leases through the arbiter", root.Epoch)
	}
}

// latest returns the newest view and a channel that is closed when the next one is ready.
func (s *sampler) latest() (view, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.newest, s.updated
}

// authorityCheck verifies that a Raft leader and a fallback epoch never serve at once (I1).
type authorityCheck struct {
	served   map[uint32]sample // first sample of a node serving each fallback epoch
	evidence []string
	reported map[string]bool // node and epoch pairs already reported
}

// record checks one sample. Once a fallback epoch has been served, an open window in any older
// epoch is a violation, because epochs never decrease.
func (c *authorityCheck) record(l sample) {
	if c.served == nil {
		c.served = map[uint32]sample{}
		c.reported = map[string]bool{}
	}
	if l.inFallback {
		if _, ok := c.served[l.root.Epoch]; !ok {
			c.served[l.root.Epoch] = l
		}
	}
	if !l.window {
		return
	}

	for epoch, first := range c.served {
		pair := fmt.Sprint(l.node, epoch)
		if epoch <= l.root.Epoch || l.before.Before(first.after) || c.reported[pair] {
			continue
		}
		c.reported[pair] = true
		c.evidence = append(c.evidence, fmt.Sprintf(
			"%s had an open window in epoch %d, term %d, %v after %s served fallback epoch %d",
			l.node, l.root.Epoch, l.Term, l.before.Sub(first.after).Round(time.Millisecond), first.node, epoch))
	}
}
