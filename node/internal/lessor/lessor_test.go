package lessor

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/tier"
	"github.com/coordd/coordd/internal/version/format"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/node/internal/metrics"
	"github.com/coordd/coordd/tokens"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeLog is a Raft log whose entries the test commits one at a time.
type fakeLog struct {
	fsm     *fsm.FSM
	entries chan *logEntry

	mu  sync.Mutex // guards all
	all []*logEntry
}

// logEntry is a proposed entry.
type logEntry struct {
	log    *fakeLog
	data   []byte
	done   chan struct{}
	once   sync.Once // closes done
	err    error
	result any
}

func (l *fakeLog) Apply(data []byte, _ time.Duration) raft.ApplyFuture {
	w := &logEntry{log: l, data: data, done: make(chan struct{})}
	l.mu.Lock()
	l.all = append(l.all, w)
	l.mu.Unlock()
	l.entries <- w
	return w
}

func (w *logEntry) commit() {
	w.apply()
	w.close()
}

// apply applies the entry. The lessor learns the result only after close.
func (w *logEntry) apply() {
	w.result = w.log.fsm.Apply(&raft.Log{Term: 1, Data: w.data})
}

func (w *logEntry) fail(err error) {
	w.err = err
	w.close()
}

func (w *logEntry) close() { w.once.Do(func() { close(w.done) }) }

// abandon completes all remaining entries.
func (l *fakeLog) abandon() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.all {
		w.close()
	}
}

func (w *logEntry) ops() []table.Op {
	e, err := fsm.DecodeEntry(w.data)
	if err != nil {
		panic(err)
	}
	return e.Ops
}

func (w *logEntry) Error() error  { <-w.done; return w.err }
func (w *logEntry) Response() any { return w.result }
func (w *logEntry) Index() uint64 { return 0 }

// next waits until the lessor is idle and returns the next proposed entry.
func (l *fakeLog) next() *logEntry {
	synctest.Wait()
	select {
	case w := <-l.entries:
		return w
	default:
		panic("nothing is proposed")
	}
}

// commitAll commits entries until no more are proposed.
func (l *fakeLog) commitAll() {
	for synctest.Wait(); len(l.entries) > 0; synctest.Wait() {
		(<-l.entries).commit()
	}
}

// within waits up to d for the next proposed entry.
func (l *fakeLog) within(t *testing.T, d time.Duration) *logEntry {
	t.Helper()
	select {
	case w := <-l.entries:
		return w
	case <-time.After(d):
		t.Fatalf("nothing was proposed within %v", d)
		return nil
	}
}

// startLessor returns a running Raft lessor, its log and a function that stops it.
func startLessor(t *testing.T) (*Lessor, *fakeLog, context.CancelFunc) {
	t.Helper()
	return startLessorWith(t, func(*Config, *RaftConfig) {})
}

// startLessorWith is like startLessor with a modified configuration.
func startLessorWith(t *testing.T, change func(*Config, *RaftConfig)) (*Lessor, *fakeLog, context.CancelFunc) {
	t.Helper()
	f := fsm.New(rules.Set{}, func(err error) { t.Errorf("the state machine has stopped: %v", err) })
	log := &fakeLog{fsm: f, entries: make(chan *logEntry, 100)}
	bootstrap := fsm.Entry{
		Term: 1, Ops: []table.Op{{Kind: table.KindBootstrap, Epoch: 1, Cluster: leases.NewID(), InitialVoters: 1}},
	}
	f.Apply(&raft.Log{Term: 1, Data: bootstrap.Encode()})
	c := testConfig(clock.NewRuntime())
	c.Term = 1
	r := RaftConfig{
		FSM:           f,
		Proposer:      fsm.NewProposer(log, 1, time.Second, func() uint32 { return 1 }),
		QuorumTimeout: time.Second, CheckQuorum: func(context.Context) error { return nil },
	}
	change(&c, &r)
	le := NewRaft(c, r)
	ctx, end := context.WithCancel(context.Background())
	le.Init(ctx)
	var running sync.WaitGroup
	le.Run(ctx, &running)
	t.Cleanup(func() { end(); running.Wait(); log.abandon() })
	return le, log, end
}

func testConfig(c clock.Clock) Config {
	return Config{
		ProofKey: testKey,
		Node:     "n1", Clock: c, Log: slog.New(slog.DiscardHandler), Metrics: NewMetrics(&metrics.Set{}),
		Limits: Limits{Inflight: 100, Waiters: 100, WaitersPerName: 100},
	}
}

func raftOf(le *Lessor) *raftReplicator { return le.replicator.(*raftReplicator) }

func openSession(t *testing.T, le *Lessor) *session {
	t.Helper()
	s, _ := openWithEvents(t, le)
	return s
}

// open is Open with the concrete session type.
func (le *Lessor) open(id leases.ID, info leases.Info, events func(leases.Event)) (*session, error) {
	opened, err := le.Open(id, info, events, func(string) *quotas.Quota { return nil })
	s, _ := opened.(*session)
	return s, err
}

// eventRecorder collects a session's events.
type eventRecorder struct {
	mu     sync.Mutex // guards events
	events []leases.Event
}

// take returns the events since the last call.
func (h *eventRecorder) take() []leases.Event {
	synctest.Wait()
	h.mu.Lock()
	defer h.mu.Unlock()
	events := h.events
	h.events = nil
	return events
}

func openWithEvents(t *testing.T, le *Lessor) (*session, *eventRecorder) {
	t.Helper()
	h := &eventRecorder{}
	s, err := le.open(leases.NewID(), leases.Info{}, func(e leases.Event) {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.events = append(h.events, e)
	})
	if err != nil {
		t.Fatal(err)
	}
	return s, h
}

func newRequest(wait time.Duration) leases.AcquireRequest {
	return leases.AcquireRequest{Name: "x", Attempt: leases.NewID(), TTL: time.Minute, Wait: wait}
}

// goAcquire starts an acquire and waits until the lessor has admitted it.
func goAcquire(ctx context.Context, s *session, c leases.AcquireRequest) <-chan acquireResult {
	got := make(chan acquireResult, 1)
	go func() {
		g, err := s.Acquire(ctx, c)
		got <- acquireResult{g, err}
	}()
	synctest.Wait()
	return got
}

// received returns a value that must be ready on c once all goroutines are idle.
func received[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	synctest.Wait()
	select {
	case v := <-c:
		return v
	default:
		t.Fatal("no response")
		panic("unreachable")
	}
}

func release(s *session, token tokens.Token) {
	go s.Release(context.Background(), leases.Ref{Name: "x", Token: token})
	synctest.Wait()
}

// mustGrant completes an uncontended acquire.
func mustGrant(t *testing.T, log *fakeLog, s *session, c leases.AcquireRequest) leases.Grant {
	t.Helper()
	got := goAcquire(context.Background(), s, c)
	log.next().commit()
	a := received(t, got)
	if a.err != nil {
		t.Fatal(a.err)
	}
	return a.grant
}

// proposeDirectly proposes an acquire that bypasses the wait queue.
func proposeDirectly(le *Lessor, s *session, c leases.AcquireRequest) {
	op := s.newAcquire(c, nil).op(table.KindAcquire)
	raftOf(le).fsm.View(func(table *table.Table) { op.Epoch = table.Epoch() })
	if err := raftOf(le).proposer.Propose(op, func(table.Result, error) {}); err != nil {
		panic(err)
	}
}

// overtaken proposes an acquire of x that will lose to an earlier acquire in the same entry. It
// returns that entry uncommitted.
func overtaken(
	ctx context.Context, t *testing.T, le *Lessor, log *fakeLog, waiter *session, c leases.AcquireRequest,
) (got <-chan acquireResult, holder *session, entry *logEntry) {
	t.Helper()
	holder = openSession(t, le)
	first := newRequest(0)
	g := mustGrant(t, log, holder, first)
	got = goAcquire(ctx, waiter, c)
	release(holder, g.Token)
	released := log.next()
	proposeDirectly(le, holder, first)
	released.commit()
	return got, holder, log.next()
}

// checkIdle checks that the lessor has no pending acquires.
func checkIdle(t *testing.T, le *Lessor) {
	t.Helper()
	synctest.Wait()
	le.mu.Lock()
	defer le.mu.Unlock()
	if len(le.queues) != 0 || le.waiters != 0 || le.inflight != 0 {
		t.Errorf("got %d queues with %d waiters and %d acquires, want none", len(le.queues), le.waiters, le.inflight)
	}
}

func TestAcquireIsNotRequeuedAfterClose(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		gone := openSession(t, le)
		got, _, entry := overtaken(t.Context(), t, le, log, gone, newRequest(leases.Forever))
		gone.Close()
		if a := received(t, got); !errors.Is(a.err, leases.ErrUnknownOutcome) {
			t.Errorf("got %v, want %v", a.err, leases.ErrUnknownOutcome)
		}
		entry.commit()
		checkIdle(t, le)
	})
}

// A retry replaces an in-flight request. It is requeued if the name is taken, and fails if the term
// ends.
func TestRetryReplacesInflightAcquire(t *testing.T) {
	for _, ended := range []bool{false, true} {
		t.Run(fmt.Sprintf("term ended %v", ended), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				le, log, end := startLessor(t)
				s, c := openSession(t, le), newRequest(leases.Forever)
				displaced, holder, entry := overtaken(t.Context(), t, le, log, s, c)
				retry := goAcquire(t.Context(), s, c)
				if a := received(t, displaced); !errors.Is(a.err, leases.ErrUnavailable) {
					t.Errorf("original request: got %v, want %v", a.err, leases.ErrUnavailable)
				}
				entry.commit()
				synctest.Wait()
				if ended {
					end()
					if a := received(t, retry); !errors.Is(a.err, leases.ErrUnavailable) {
						t.Errorf("got %v, want %v", a.err, leases.ErrUnavailable)
					}
					checkIdle(t, le)
					return
				}
				release(holder, le.find("x").Token)
				log.next().commit()
				log.next().commit()
				if a := received(t, retry); a.err != nil || !a.grant.Waited {
					t.Errorf("got %+v, %v, want a grant with Waited set", a.grant, a.err)
				}
				checkIdle(t, le)
			})
		})
	}
}

func TestOvertakenAcquireTimesOut(t *testing.T) {
	for _, committed := range []bool{false, true} {
		t.Run(fmt.Sprintf("taken before its wait is over %v", committed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				le, log, _ := startLessor(t)
				s, other, first := openSession(t, le), openSession(t, le), newRequest(0)
				g := mustGrant(t, log, other, first)
				release(other, g.Token)
				released := log.next()
				proposeDirectly(le, other, first)
				released.commit()
				late := log.next()
				got := goAcquire(t.Context(), s, newRequest(10*time.Second))
				late.commit()
				entry := log.next()
				if committed {
					entry.commit()
				}
				time.Sleep(11 * time.Second)
				if !committed {
					entry.commit()
				}
				synctest.Wait()
				select {
				case a := <-got:
					if !errors.Is(a.err, leases.ErrHeld) {
						t.Errorf("got %v, want %v", a.err, leases.ErrHeld)
					}
				default:
					t.Error("no response after its wait")
				}
				checkIdle(t, le)
			})
		})
	}
}

// Raft can reject entries temporarily, for example during a leadership transfer.
func TestExpiryIsProposedUntilItIsLogged(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		mustGrant(t, log, openSession(t, le), newRequest(0))
		waits := goAcquire(t.Context(), openSession(t, le), newRequest(leases.Forever))
		log.within(t, 2*time.Minute).fail(raft.ErrLeadershipTransferInProgress)
		log.within(t, time.Second).fail(raft.ErrEnqueueTimeout)
		log.within(t, time.Second).commit()
		log.next().commit()
		if a := received(t, waits); a.err != nil {
			t.Error(a.err)
		}
	})
}

// tableAt returns a snapshot of an empty table with the given epoch and token counter.
func tableAt(epoch, counter uint32) io.ReadCloser {
	b := table.AppendHeader(nil, 'T', table.SnapshotVersion, format.FirstRelease)
	cluster := leases.NewID()
	b = append(b, cluster[:]...)
	// initial voters, epoch, counter, revision, shard count and size, leases, end records, staged leases
	for _, n := range []uint32{1, epoch, counter, 1, 0, 0, 0, 0, 0} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	b = binary.BigEndian.AppendUint32(b, crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
	return io.NopCloser(bytes.NewReader(b))
}

// The leader also retries a failed bump.
func TestEpochIsBumpedAtHalfOfCounter(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		for epoch := uint32(1); epoch <= 3; epoch++ {
			if err := log.fsm.Restore(tableAt(epoch, tokens.MaxCounter/2)); err != nil {
				t.Fatal(err)
			}
			for _, failed := range []bool{true, false} {
				c := newRequest(0)
				c.Name = fmt.Sprintf("job-%v", failed)
				mustGrant(t, log, s, c)
				synctest.Wait()
				select {
				case bump := <-log.entries:
					if failed {
						bump.fail(raft.ErrEnqueueTimeout)
					} else {
						bump.commit()
					}
				default:
					t.Fatalf("epoch %d, after failure %v: no bump was proposed", epoch, !failed)
				}
				synctest.Wait()
			}
			var now uint32
			log.fsm.View(func(table *table.Table) { now = table.Epoch() })
			if now != epoch+1 {
				t.Fatalf("got epoch %d, want %d", now, epoch+1)
			}
		}
	})
}

func TestWithdrawnAcquireIsNotReproposed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s, c := openSession(t, le), newRequest(0)
		if err := raftOf(le).proposer.Propose(table.Op{Kind: table.KindBump, Epoch: 2},
			func(table.Result, error) {}); err != nil {
			t.Fatal(err)
		}
		bump := log.next()
		got := goAcquire(t.Context(), s, c)
		bump.commit()
		requested := log.next()
		// The table has the new epoch, and the acquire has no result yet.
		requested.apply()
		withdrawn := make(chan error, 1)
		go func() { withdrawn <- s.Withdraw(context.Background(), c.Name, c.Attempt) }()
		synctest.Wait()
		requested.close()
		synctest.Wait()
		for range len(log.entries) {
			log.next().commit()
		}
		if err := received(t, withdrawn); err != nil {
			t.Errorf("withdraw: %v", err)
		}
		if a := received(t, got); !errors.Is(a.err, leases.ErrNotHeld) {
			t.Errorf("the acquire: got %v, want %v", a.err, leases.ErrNotHeld)
		}
		if l := le.find(c.Name); l != nil {
			t.Errorf("token %v is held under an attempt that was withdrawn", l.Token)
		}
	})
}

func TestReleasedLeasesNeedNoMemory(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		kept := newRequest(0)
		kept.Name = "kept"
		mustGrant(t, log, s, kept)
		for range tier.Size(2000, 10_000) {
			g := mustGrant(t, log, s, newRequest(0))
			release(s, g.Token)
			log.next().commit()
		}
		synctest.Wait()
		le.mu.Lock()
		due := len(raftOf(le).deadlines.due)
		le.mu.Unlock()
		if due > 1000 {
			t.Errorf("got %d entries for one lease", due)
		}
		log.within(t, 2*time.Minute).commit()
		synctest.Wait()
		if le.find("kept") != nil {
			t.Error("the lease that was kept has not expired")
		}
	})
}

// A grant is visible in the table before the lessor tracks its deadline. A renewal in between must
// be retryable and must not report lost leadership.
func TestRenewalBeforeDeadlineIsTracked(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		le, log, _ := startLessor(t)
		s := openSession(t, le)
		goAcquire(t.Context(), s, newRequest(0))
		entry := log.next()
		entry.apply()
		held := []leases.Ref{le.find("x").Ref()}
		errs, err := s.Renew(t.Context(), held)
		if err != nil || !errors.Is(errs[0], leases.ErrUnavailable) ||
			!strings.Contains(errs[0].Error(), "still being granted") {
			t.Errorf("got %v, %v, want ErrUnavailable for a grant in progress", errs, err)
		}
		entry.close()
		synctest.Wait()
		if errs, err := s.Renew(t.Context(), held); err != nil || errs[0] != nil {
			t.Errorf("retry: got %v, %v", errs, err)
		}
	})
}

var testKey = proof.Key{1}

// withProofs gives each request the proof that its grant would have had.
func withProofs(requests []leases.ReclaimRequest) []leases.ReclaimRequest {
	for i, r := range requests {
		requests[i].Proof = testKey.Signer().Sign(r.Ref)
	}
	return requests
}
