package nodetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/fsm"
	"github.com/coordd/coordd/internal/history"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
)

// mirror maintains a copy of the lease table from a list and a watch.
type mirror struct {
	cluster *Cluster
	client  string
	prefix  string
	corrupt func(leases.Batch) leases.Batch // if not nil, alters each batch
	slow    <-chan struct{}                 // if not nil, changes block until it is closed

	mu      sync.Mutex // guards the fields below
	held    map[string]mirroredLease
	watches []*watchRecord
}

type mirroredLease struct {
	token  tokens.Token
	broken bool
}

// watchRecord holds what one watch delivered.
type watchRecord struct {
	from, at leases.Position
	changes  []leases.Change
	listed   bool // the watch followed a list
}

// begin records the start of a watch. held is the result of the preceding list, or nil.
func (m *mirror) begin(from leases.Position, held map[string]mirroredLease) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.held = held
	m.watches = append(m.watches, &watchRecord{from: from, at: from, listed: held != nil})
}

func (m *mirror) apply(b leases.Batch) error {
	if m.slow != nil && len(b.Changes) > 0 {
		<-m.slow
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.corrupt != nil {
		b = m.corrupt(b)
	}
	w := m.watches[len(m.watches)-1]
	if w.from == (leases.Position{}) {
		w.from, w.at = b.At, b.At
	}
	last := w.at.Revision
	for _, c := range b.Changes {
		if c.Revision <= last || c.Revision > b.At.Revision || !strings.HasPrefix(c.Name, m.prefix) {
			m.cluster.Violationf("%s received %+v after revision %d, in a batch ending at %v", m.client, c, last, b.At)
		}
		last = c.Revision
		if m.held == nil {
			continue
		}
		switch {
		case c.Free:
			delete(m.held, c.Name)
		case c.Kind == leases.ChangeGranted:
			m.held[c.Name] = mirroredLease{token: c.Token}
		case c.Kind == leases.ChangeTransferred:
			m.held[c.Name] = mirroredLease{token: c.Next}
		default:
			m.held[c.Name] = mirroredLease{c.Token, true}
		}
	}
	if b.At.Revision < w.at.Revision || b.At.Epoch < w.at.Epoch {
		m.cluster.Violationf("%s moved backward from %v to %v", m.client, w.at, b.At)
	}
	w.at, w.changes = b.At, append(w.changes, b.Changes...)
	return nil
}

// position returns the position of the latest watch.
func (m *mirror) position() leases.Position {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.watches) == 0 {
		return leases.Position{}
	}
	return m.watches[len(m.watches)-1].at
}

// caughtUp reports whether the latest watch has all changes. If so, it also verifies the copy.
func (m *mirror) caughtUp(table *table.Table, applied []leases.Change) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.watches) == 0 {
		return false
	}
	w := m.watches[len(m.watches)-1]
	if len(w.changes) < len(m.after(w.from, applied)) {
		return false
	}
	held := map[string]mirroredLease{}
	for l := range table.From(m.prefix, "") {
		held[l.Name] = mirroredLease{l.Token, l.Broken}
	}
	if w.listed && !maps.Equal(held, m.held) {
		m.cluster.Violationf("%s has leases %v, want %v", m.client, m.held, held)
	}
	return true
}

// after returns the changes after from that match the mirror's prefix.
func (m *mirror) after(from leases.Position, applied []leases.Change) (matching []leases.Change) {
	for _, c := range applied {
		if c.Revision > from.Revision && strings.HasPrefix(c.Name, m.prefix) {
			matching = append(matching, c)
		}
	}
	return matching
}

// check verifies that each watch delivered exactly the changes in its range, in order.
func (m *mirror) check(applied []leases.Change) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, w := range m.watches {
		want := m.after(w.from, applied)
		n := len(w.changes)
		if n > len(want) {
			m.cluster.Violationf("%s received %d changes after %v, but there were only %d",
				m.client, n, w.from, len(want))
			n = len(want)
		}
		for i, c := range w.changes[:n] {
			if !equalChanges(c, want[i]) {
				m.cluster.Violationf("%s received %+v in the watch from %v, want %+v", m.client, c, w.from, want[i])
				return
			}
		}
		if n < len(want) && want[n].Revision <= w.at.Revision {
			m.cluster.Violationf("%s reached %v without receiving %+v", m.client, w.at, want[n])
		}
	}
}

// equalChanges ignores differences of representation that encoding introduces.
func equalChanges(a, b leases.Change) bool {
	times, attributes := a.AcquiredAt.Equal(b.AcquiredAt), bytes.Equal(a.Attributes, b.Attributes)
	a.AcquiredAt, b.AcquiredAt, a.Attributes, b.Attributes = time.Time{}, time.Time{}, nil, nil
	return times && attributes && reflect.DeepEqual(a, b)
}

// mirrors manages a scenario's mirrors.
type mirrors struct {
	cluster     *Cluster
	ctx         context.Context
	stop        context.CancelFunc
	all         []*mirror
	nodeWatches map[int]*nodeWatch
	corrupt     func(leases.Batch) leases.Batch
	running     sync.WaitGroup
}

func newMirrors(c *Cluster) *mirrors {
	m := &mirrors{cluster: c, nodeWatches: map[int]*nodeWatch{}}
	m.ctx, m.stop = context.WithCancel(context.Background())
	c.t.Cleanup(func() { m.stop(); m.running.Wait() })
	return m
}

func (m *mirrors) add(clientName, prefix string) *mirror {
	mr := &mirror{cluster: m.cluster, client: clientName, prefix: prefix, corrupt: m.corrupt}
	m.all = append(m.all, mr)
	return mr
}

// client adds a mirror that lists and watches through a client.
func (m *mirrors) client(clientName, prefix string) { m.follow(m.add(clientName, prefix)) }

func (m *mirrors) follow(mr *mirror) {
	k := m.cluster.Client(mr.client, ClientConfig{})
	m.running.Go(func() {
		for m.ctx.Err() == nil {
			switch err := mr.mirror(m.ctx, k); {
			case errors.Is(err, leases.ErrMissed):
				m.cluster.Logf("%s has missed changes", mr.client)
			case m.ctx.Err() == nil:
				m.cluster.Violationf("watch of %s failed: %w", mr.client, err)
				return
			}
		}
	})
}

func (m *mirror) mirror(ctx context.Context, k *Client) error {
	var from leases.Position
	held := map[string]mirroredLease{}
	for page, err := range k.Pages(ctx, m.prefix) {
		if err != nil {
			return err
		}
		if from == (leases.Position{}) {
			from = page.At
		}
		for _, s := range page.Leases {
			held[s.Name] = mirroredLease{s.Token, s.Broken}
		}
	}
	m.begin(from, held)
	for b, err := range k.Watch(ctx, m.prefix, client.From(from)) {
		if err != nil {
			return err
		}
		if err := m.apply(b); err != nil {
			return err
		}
	}
	return nil
}

// nodeWatch is an in-process watch that resumes across restarts of a node.
type nodeWatch struct {
	*mirror
	end  context.CancelFunc
	done chan struct{}
}

// node starts or resumes the in-process watch on node i, which has just started.
func (m *mirrors) node(i int) {
	l := m.nodeWatches[i]
	if l == nil {
		l = &nodeWatch{mirror: m.add("the watch in "+m.cluster.Host(i), "")}
		l.begin(leases.Position{}, nil)
		m.nodeWatches[i] = l
	} else {
		l.end()
		<-l.done
	}
	var ctx context.Context
	ctx, l.end = context.WithCancel(m.ctx)
	l.done = make(chan struct{})
	n := m.cluster.Node(i)
	m.running.Go(func() {
		defer close(l.done)
		l.watch(ctx, n)
	})
}

// inProcess starts a watch on node i, which must not restart.
func (m *mirrors) inProcess(i int, mr *mirror) {
	mr.begin(leases.Position{}, nil)
	n := m.cluster.Node(i)
	m.running.Go(func() { mr.watch(m.ctx, n) })
}

// watch runs an in-process watch until ctx is done.
func (m *mirror) watch(ctx context.Context, n *node.Node) {
	for ctx.Err() == nil {
		switch err := n.Watch(ctx, "", m.position(), m.apply); {
		case errors.Is(err, leases.ErrMissed): // also after a snapshot restore
			m.cluster.Logf("%s has missed changes", m.client)
			m.begin(leases.Position{}, nil)
		case ctx.Err() != nil || errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrUnavailable) ||
			errors.Is(err, leases.ErrClosed):
			pause(ctx, 50*time.Millisecond) // the node is partitioned or closed
		default:
			m.cluster.Violationf("%s failed: %w", m.client, err)
			return
		}
	}
}

// end waits for every watch to catch up, then stops and verifies them all.
func (m *mirrors) end() {
	c := m.cluster
	leader := c.Leader()
	s := c.Node(leader).Status()
	table, applied := c.Applied(leader, s.Revision)
	if table.Revision() != s.Revision || table.Epoch() != s.Epoch || table.Len() != s.Leases {
		c.Violationf("replayed log (revision %d) does not match the table (revision %d)", table.Revision(), s.Revision)
	}
	for _, mr := range m.all {
		ok := false
		for range 1000 {
			if ok = mr.caughtUp(table, applied); ok {
				break
			}
			time.Sleep(10 * time.Millisecond)
		}
		if !ok {
			c.Violationf("%s is stuck at %v, want revision %v", mr.client, mr.position(), s.Revision)
		}
	}
	m.stop()
	m.running.Wait()
	for _, mr := range m.all {
		mr.check(applied)
	}
}

// Sixteen clients write during leader changes, partitions and snapshot restores. Every watch must
// deliver each change once and in order, or report that it missed some.
var watched = watching(nil)

// watching returns the watch scenario. If corrupt is not nil, it alters each batch.
func watching(corrupt func(leases.Batch) leases.Batch) scenario {
	return scenario{
		config: Config{ElectionTimeout: 500 * time.Millisecond, SnapshotEvery: 20},
		run: func(c *Cluster) {
			const ttl = 2 * time.Second
			w := newMirrors(c)
			w.corrupt = corrupt
			for i := range c.Size() {
				w.node(i)
			}
			w.client("early", "x")
			l := &load{c: c, names: 8, ttl: ttl}
			l.hold = func(ctx context.Context, k *Client, h *Hold, r *rand.Rand) {
				pause(h.Context(), time.Duration(r.Int64N(int64(ttl/2))))
				callCtx, cancel := context.WithTimeout(ctx, ttl)
				defer cancel()
				if q, err := k.Queue(callCtx, h.Name()); err == nil && len(q) > 0 && r.IntN(3) == 0 {
					_, _ = h.Transfer(callCtx, q[0].ID)
					return
				}
				_ = h.Release(callCtx)
			}
			l.start(16)
			o := c.Operator("operator")
			ctx, stop := context.WithCancel(context.Background())
			var breaking sync.WaitGroup
			breaking.Go(func() { l.breaker(ctx, o, rand.New(rand.NewPCG(c.cfg.Seed, 4))) })
			w.client("one name", "x1")
			for range 3 {
				time.Sleep(c.between(0, 3*time.Second))
				i := c.Rand.IntN(c.Size())
				if c.Rand.IntN(2) == 0 {
					i = c.Leader()
				}
				switch c.Rand.IntN(4) {
				case 0:
					c.Partition(c.nodes(i), c.others(i))
					time.Sleep(c.between(0, 4*time.Second))
					c.HealAll()
				case 1:
					c.Crash(i)
					time.Sleep(c.between(0, 4*time.Second))
					c.Restart(i)
					w.node(i)
				case 2:
					c.Stop(i)
					c.Restart(i)
					w.node(i)
				case 3:
					c.cutAll(c.others(i), []string{"early", "one name"})
					time.Sleep(c.between(0, 3*time.Second))
					c.HealAll()
				}
				c.WaitVoters()
			}
			w.client("late", "")
			time.Sleep(c.between(0, 3*time.Second))
			stop()
			breaking.Wait()
			l.end()
			time.Sleep(2 * ttl) // let the remaining leases expire
			w.end()
		},
		minCounts: history.Counts{Grants: 30, Releases: 15, Breaks: 1},
		cost:      3,
	}
}

func TestWatchDeliversEveryChangeInOrder(t *testing.T) { explore(t, watched) }

func TestMirrorDetectsCorruptedWatch(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	t.Parallel()
	for desc, corrupt := range map[string]func(leases.Batch) leases.Batch{
		"a change is lost": func(b leases.Batch) leases.Batch {
			for i, c := range b.Changes {
				if c.Revision%32 == 0 {
					b.Changes = slices.Delete(slices.Clone(b.Changes), i, i+1)
					break
				}
			}
			return b
		},
		"a change is duplicated": func(b leases.Batch) leases.Batch {
			if n := len(b.Changes); n > 0 && b.At.Revision%32 == 0 {
				b.Changes = append(slices.Clone(b.Changes), b.Changes[n-1])
			}
			return b
		},
		"changes are reordered": func(b leases.Batch) leases.Batch {
			if len(b.Changes) > 1 {
				b.Changes = slices.Clone(b.Changes)
				slices.Reverse(b.Changes)
			}
			return b
		},
		"a change is altered": func(b leases.Batch) leases.Batch {
			b.Changes = slices.Clone(b.Changes)
			for i := range b.Changes {
				if b.Changes[i].Revision%32 == 0 {
					b.Changes[i].Owner.Label = "nobody"
				}
			}
			return b
		},
	} {
		c := watching(corrupt).play(t, 1, rules.Set{})
		if err := c.Check(time.Minute); err == nil {
			t.Errorf("%s: not detected", desc)
		}
	}
}

// A slow watcher must not block others. It gets ErrMissed, lists again and continues.
var slowReader = scenario{
	run: func(c *Cluster) {
		w := newMirrors(c)
		for i := range c.Size() {
			w.node(i)
		}
		w.client("fast", "")
		gate := make(chan struct{})
		open := sync.OnceFunc(func() { close(gate) })
		defer open()
		slow := []*mirror{w.add("slow", ""), w.add("slow, in process", ""), w.add("slow, with prefix", "x1")}
		for _, mr := range slow {
			mr.slow = gate
		}
		w.follow(slow[0])
		w.inProcess(0, slow[1])
		w.follow(slow[2])
		c.eventually("all watches have started", func() bool {
			return !slices.ContainsFunc(w.all, func(mr *mirror) bool { return mr.position() == leases.Position{} })
		})
		c.churn(8 * fsm.RetainedChanges / 10)
		_, applied := c.Applied(c.Leader(), c.Node(c.Leader()).Status().Revision)
		c.eventually("the fast watches have caught up", func() bool {
			for _, mr := range w.all {
				if mr.slow == nil && !mr.received(len(applied)) {
					return false
				}
			}
			return true
		})
		open()
		w.end()
		for _, mr := range slow[:2] { // the third's changes may all fit in its buffers
			if len(mr.watches) < 2 {
				c.Violationf("%s never got ErrMissed", mr.client)
			}
		}
	},
	cost: 25,
}

// churn acquires and releases count leases.
func (c *Cluster) churn(count int) {
	const writers = 100
	leader := c.Node(c.Leader())
	var writing sync.WaitGroup
	for i := range writers {
		writing.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
			defer cancel()
			s, err := leader.Open(ctx, leases.NewID(), "", func(leases.Event) {})
			if err != nil {
				c.Violationf("open: %w", err)
				return
			}
			defer s.Close()
			for range count / writers {
				h := leases.Ref{Name: fmt.Sprint("x", i)}
				g, err := s.Acquire(ctx,
					leases.AcquireRequest{
						Name: h.Name, Attempt: leases.NewID(), TTL: leases.MaxTTL,
						Attributes: make([]byte, leases.MaxAttributes),
					})
				if h.Token = g.Token; err == nil {
					err = s.Release(ctx, h)
				}
				if err != nil {
					c.Violationf("a writer: %w", err)
					return
				}
			}
		})
	}
	writing.Wait()
}

// received reports whether the latest watch has delivered count changes.
func (m *mirror) received(count int) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.watches) > 0 && len(m.watches[len(m.watches)-1].changes) >= count
}

func TestSlowWatcherDoesNotBlockOthers(t *testing.T) {
	large(t)
	explore(t, slowReader)
}
