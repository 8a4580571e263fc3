package fsm

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/leases"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// blockingLog is a Log whose writes block until the test releases them.
type blockingLog struct {
	fsm  *FSM
	term uint64
	gate chan error // supplies each entry's result; nil applies it

	mu      sync.Mutex
	entries []Entry
}

type future struct {
	done     chan struct{}
	err      error
	response any
}

func (f *future) Error() error  { <-f.done; return f.err }
func (f *future) Response() any { return f.response }
func (f *future) Index() uint64 { return 0 }

func (l *blockingLog) Apply(data []byte, _ time.Duration) raft.ApplyFuture {
	entry, err := DecodeEntry(data)
	if err != nil {
		panic(err)
	}
	l.mu.Lock()
	l.entries = append(l.entries, entry)
	index := uint64(len(l.entries))
	l.mu.Unlock()
	f := &future{done: make(chan struct{})}
	go func() {
		defer close(f.done)
		if f.err = <-l.gate; f.err == nil {
			f.response = l.fsm.Apply(&raft.Log{Index: index, Term: l.term, Data: data})
		}
	}()
	return f
}

func (l *blockingLog) sizes() (sizes []int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.entries {
		sizes = append(sizes, len(e.Ops))
	}
	return sizes
}

func supportsAllOps() uint32 { return math.MaxUint32 }

// startProposer runs a proposer on a blockingLog and a bootstrapped table.
func startProposer(t *testing.T, proposed, logged uint64, set rules.Set) (*Proposer, *blockingLog) {
	t.Helper()
	f := New(set, func(err error) { t.Errorf("the state machine has stopped: %v", err) })
	f.apply(bootstrap())
	log := &blockingLog{fsm: f, term: logged, gate: make(chan error)}
	p := NewProposer(log, proposed, time.Second, supportsAllOps)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { p.Run(ctx); close(ended) }()
	t.Cleanup(func() { cancel(); <-ended })
	return p, log
}

func bootstrap() table.Op {
	return table.Op{Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.ID{1}, InitialVoters: 3}
}

func acquire(name string) table.Op {
	return table.Op{
		Kind: table.KindAcquire, Epoch: 1, Name: name, Session: leases.ID{1}, Attempt: leases.NewID(),
		TTL: 15 * time.Second,
	}
}

type response struct {
	name   string
	result table.Result
	err    error
}

func propose(t *testing.T, p *Proposer, responses chan response, op table.Op) {
	t.Helper()
	if err := p.Propose(op, func(r table.Result, err error) { responses <- response{op.Name, r, err} }); err != nil {
		t.Fatalf("Propose: %v", err)
	}
}

func TestQueuedOpsAreBatched(t *testing.T) {
	const callers = 512
	p, log := startProposer(t, 1, 1, rules.Set{})
	responses := make(chan response, callers)
	for i := range callers {
		propose(t, p, responses, acquire(fmt.Sprintf("job-%d", i)))
	}
	close(log.gate)
	seen := map[string]bool{}
	for range callers {
		a := <-responses
		if a.err != nil || a.result.Outcome != table.Granted {
			t.Fatalf("%s: got %v, %v, want granted", a.name, a.result.Outcome, a.err)
		}
		seen[a.name] = true
	}
	if len(seen) != callers {
		t.Errorf("got %d responses, want %d", len(seen), callers)
	}
	if sizes := log.sizes(); len(sizes) > 3 {
		t.Errorf("%d acquires behind a blocked write took %d entries %v, want at most 3", callers, len(sizes), sizes)
	}
}

func TestEntriesRespectSizeLimits(t *testing.T) {
	p, log := startProposer(t, 1, 1, rules.Set{})
	const ops = 6000
	responses := make(chan response, ops)
	for i := range ops {
		op := acquire(fmt.Sprintf("job-%d", i))
		op.Attributes = make([]byte, 200)
		propose(t, p, responses, op)
	}
	close(log.gate)
	for range ops {
		<-responses
	}
	for _, e := range log.entries {
		if n := len(e.Encode()); len(e.Ops) > maxOps || n > maxBytes {
			t.Errorf("an entry has %d ops in %d bytes, want at most %d in %d", len(e.Ops), n, maxOps, maxBytes)
		}
	}
}

func TestImportEntriesRespectSizeLimit(t *testing.T) {
	p, log := startProposer(t, 1, 1, rules.Set{})
	const parts = 8
	responses := make(chan response, parts)
	for i := range uint32(parts) {
		var names []string
		for n := range table.MaxPart {
			names = append(names, strings.Repeat("n", leases.MaxName-8)+fmt.Sprintf("%d/%d", i, n))
		}
		op := part(2, names...)
		for _, l := range op.Leases {
			l.Attributes = make([]byte, leases.MaxAttributes)
			l.Owner = leases.Owner{
				Label: names[0][:leases.MaxLabel], Site: names[0][:leases.MaxLabel], Host: names[0][:leases.MaxLabel],
			}
		}
		propose(t, p, responses, op)
	}
	propose(t, p, responses, importAll(2, parts*table.MaxPart))
	close(log.gate)
	for range parts {
		if a := <-responses; a.err != nil || a.result.Outcome != table.Staged {
			t.Fatalf("a part: got %v, %v", a.result.Outcome, a.err)
		}
	}
	if a := <-responses; a.err != nil || a.result.Outcome != table.Imported {
		t.Errorf("the import: got %v, %v", a.result.Outcome, a.err)
	}
	for _, e := range log.entries {
		if n := len(e.Encode()); n > maxBytes {
			t.Errorf("an entry has %d ops in %d bytes, want at most %d", len(e.Ops), n, maxBytes)
		}
	}
}

// startWithPrecheck is like startProposer, with a precheck that returns checkErr and counts its
// calls.
func startWithPrecheck(t *testing.T, checkErr *atomic.Pointer[error], checks *atomic.Int32) (*Proposer, *blockingLog) {
	t.Helper()
	f := New(rules.Set{}, func(err error) { t.Errorf("the state machine has stopped: %v", err) })
	f.apply(bootstrap())
	log := &blockingLog{fsm: f, term: 1, gate: make(chan error)}
	p := NewProposer(log, 1, time.Second, supportsAllOps)
	p.SetPrecheck(func() error {
		checks.Add(1)
		if err := checkErr.Load(); err != nil {
			return *err
		}
		return nil
	})
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { p.Run(ctx); close(ended) }()
	t.Cleanup(func() { cancel(); <-ended })
	return p, log
}

// Ops already in flight complete normally (S39).
func TestFailedPrecheckRejectsQueuedOps(t *testing.T) {
	var checkErr atomic.Pointer[error]
	var checks atomic.Int32
	p, log := startWithPrecheck(t, &checkErr, &checks)
	const waiting = 5
	first, rest := make(chan response, 1), make(chan response, waiting)
	propose(t, p, first, acquire("in flight"))
	for len(log.sizes()) == 0 {
		<-time.After(time.Millisecond)
	}
	for i := range waiting {
		propose(t, p, rest, acquire(fmt.Sprintf("waiting-%d", i)))
	}
	var cause error = &leases.UnavailableError{Reason: "its window has closed"}
	checkErr.Store(&cause)
	log.gate <- nil
	if a := <-first; a.err != nil || a.result.Outcome != table.Granted {
		t.Errorf("%s: got %v, %v, want granted", a.name, a.result.Outcome, a.err)
	}
	for range waiting {
		if a := <-rest; !errors.Is(a.err, leases.ErrUnavailable) || a.err != cause {
			t.Errorf("%s: got %v, want %v", a.name, a.err, cause)
		}
	}
	if n := checks.Load(); len(log.sizes()) != 1 || n != 2 {
		t.Errorf("got entries %v and %d prechecks, want one entry and two prechecks", log.sizes(), n)
	}
	checkErr.Store(nil)
	propose(t, p, first, acquire("after"))
	log.gate <- nil
	if a := <-first; a.err != nil || a.result.Outcome != table.Granted {
		t.Errorf("%s: got %v, %v, want granted once the precheck passes", a.name, a.result.Outcome, a.err)
	}
}

func TestRaftErrorsAreClassified(t *testing.T) {
	tests := []struct {
		err  error
		want error
	}{
		{raft.ErrNotLeader, leases.ErrUnavailable},
		{raft.ErrEnqueueTimeout, leases.ErrUnavailable},
		{raft.ErrLeadershipTransferInProgress, leases.ErrUnavailable},
		{raft.ErrLeadershipLost, leases.ErrUnknownOutcome},
		{raft.ErrRaftShutdown, leases.ErrUnknownOutcome},
		{errors.New("disk full"), leases.ErrUnknownOutcome},
	}
	for _, tt := range tests {
		t.Run(tt.err.Error(), func(t *testing.T) {
			p, log := startProposer(t, 1, 1, rules.Set{})
			responses := make(chan response, 1)
			propose(t, p, responses, acquire("job"))
			log.gate <- tt.err
			if a := <-responses; !errors.Is(a.err, tt.want) {
				t.Errorf("got %v, want %v", a.err, tt.want)
			}
		})
	}
}

func TestEndOfTermFailsPendingOps(t *testing.T) {
	f := New(rules.Set{}, nil)
	log := &blockingLog{fsm: f, term: 1, gate: make(chan error)}
	p := NewProposer(log, 1, time.Second, supportsAllOps)
	responses := make(chan response, 2)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { p.Run(ctx); close(ended) }()
	propose(t, p, responses, acquire("in flight"))
	for len(log.sizes()) == 0 {
		<-time.After(time.Millisecond)
	}
	propose(t, p, responses, acquire("waiting"))
	cancel()
	<-ended
	close(log.gate)
	for _, want := range []error{leases.ErrUnknownOutcome, leases.ErrUnavailable} {
		if a := <-responses; !errors.Is(a.err, want) {
			t.Errorf("%s: got %v, want %v", a.name, a.err, want)
		}
	}
	if err := p.Propose(acquire("late"), nil); !errors.Is(err, leases.ErrUnavailable) {
		t.Errorf("late: got %v, want %v", err, leases.ErrUnavailable)
	}
}

// An op proposed in one term must not apply if the same node appends it in a later term (S41).
func TestEntryOfAnotherTermIsNotApplied(t *testing.T) {
	for _, off := range []bool{false, true} {
		set := rules.Set{}
		if off {
			set = rules.Without(rules.DecidedTerm)
		}
		p, log := startProposer(t, 1, 3, set)
		responses := make(chan response, 1)
		propose(t, p, responses, acquire("job"))
		log.gate <- nil
		a := <-responses
		if applied := log.fsm.table.Len() == 1; applied != off || off != (a.err == nil) {
			t.Errorf("rule off %v: applied %v, error %v", off, applied, a.err)
		}
	}
}

func TestOpAboveFeatureLevelIsNotProposed(t *testing.T) {
	f := New(rules.Set{}, nil)
	log := &blockingLog{fsm: f, term: 1, gate: make(chan error)}
	p := NewProposer(log, 1, time.Second, func() uint32 { return 0 })
	responses := make(chan response, 1)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { p.Run(ctx); close(ended) }()
	defer func() { cancel(); <-ended }()
	propose(t, p, responses, acquire("job"))
	a := <-responses
	if !errors.Is(a.err, leases.ErrUnavailable) || len(log.sizes()) != 0 {
		t.Errorf("got %v and %d entries, want %v and none", a.err, len(log.sizes()), leases.ErrUnavailable)
	}
}

// manualLog is a Log whose entries the test completes, in any order.
type manualLog chan *future

func (l manualLog) Apply([]byte, time.Duration) raft.ApplyFuture {
	f := &future{done: make(chan struct{}), response: Applied{Results: make([]table.Result, 1)}}
	l <- f
	return f
}

func TestOverlappingEntriesAreCheckedAndReportedInOrder(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		const roundTrip, rejected, completed = 80 * time.Millisecond, 2, 5
		log := make(manualLog, 2*maxInFlight)
		p := NewProposer(log, 1, time.Second, supportsAllOps)
		p.SetRoundTrip(func() time.Duration { return roundTrip })
		var prechecks, postchecks atomic.Int32
		p.SetPrecheck(func() error {
			if prechecks.Add(1)-1 == rejected {
				return leases.ErrUnavailable
			}
			return nil
		})
		p.SetPostcheck(func(ctx context.Context) error {
			if postchecks.Add(1) == completed-1 { // the last completed entry
				<-ctx.Done()
			}
			return ctx.Err()
		})
		ctx, cancel := context.WithCancel(t.Context())
		go p.Run(ctx)
		responses := make(chan response, 2*maxInFlight)
		for i := range maxInFlight + 1 {
			propose(t, p, responses, acquire(fmt.Sprint(i)))
			time.Sleep(roundTrip / entriesPerRoundTrip)
			synctest.Wait()
		}
		if len(log) != maxInFlight-1 || len(responses) != 0 {
			t.Errorf("got %d entries and %d responses, want %d and none", len(log), len(responses), maxInFlight-1)
		}
		var futures []*future
		for len(log) > 0 {
			futures = append(futures, <-log)
		}
		for i := completed - 2; i >= 0; i-- {
			close(futures[i].done)
			synctest.Wait()
		}
		cancel()
		for i := range maxInFlight + 1 {
			want := leases.ErrUnknownOutcome
			if i == rejected || i == maxInFlight { // results that are ready go before the last op
				want = leases.ErrUnavailable
			} else if i < completed-1 {
				want = nil
			}
			if r := <-responses; r.name != fmt.Sprint(i) || !errors.Is(r.err, want) {
				t.Errorf("response %d: got op %s with %v, want %v", i, r.name, r.err, want)
			}
		}
		for _, f := range futures[completed-1:] {
			close(f.done)
		}
	})
}
