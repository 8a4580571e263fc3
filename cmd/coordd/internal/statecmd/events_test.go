package statecmd

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coordd/coordd/cmd/coordd/internal/cli"
	"github.com/coordd/coordd/internal/testing/golden"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/tokens"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/topics"
)

// publisher simulates a node that writes to the journal.
type publisher struct {
	node, site string
	actor      vclock.Actor
	has        vclock.Context
	count      uint64
}

func newPublisher(node, site string) *publisher {
	p := &publisher{node: node, site: site}
	copy(p.actor[:], strings.Repeat(node, 8))
	return p
}

var noon = time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)

// record publishes an event at the given offset from noon on p's clock.
func (p *publisher) record(t *testing.T, after time.Duration, n node.Event) EventView {
	t.Helper()
	n.Node = p.node
	payload, err := json.Marshal(n)
	if err != nil {
		t.Fatal(err)
	}
	p.count++
	m := &topics.Message{
		Topic: topics.Journal, Dot: vclock.Dot{Actor: p.actor, Counter: p.count}, After: p.has, Payload: payload,
		Node: p.node, Site: p.site, At: noon.Add(after).UnixMilli(),
	}
	p.has = p.has.Union(vclock.Dots(m.Dot))
	return viewEntry(topics.Event{Position: p.has, Message: m})
}

func (p *publisher) reads(all ...EventView) {
	for _, v := range all {
		p.has = p.has.Union(vclock.Dots(v.message.Dot))
	}
}

func ids(all []EventView) (s []string) {
	for _, v := range all {
		s = append(s, fmt.Sprintf("%s:%d", v.Node, v.message.Dot.Counter))
	}
	return s
}

func TestCausalOrderOverridesClocks(t *testing.T) {
	a, b := newPublisher("n1", "aws"), newPublisher("n2", "azure")
	a1 := a.record(t, 9*time.Minute, node.Event{Kind: "x"}) // its clock is fast
	b1 := b.record(t, time.Minute, node.Event{Kind: "x"})
	b.reads(a1)
	b2 := b.record(t, 2*time.Minute, node.Event{Kind: "x"})
	a2 := a.record(t, 10*time.Minute, node.Event{Kind: "x"})
	b3 := b.record(t, 3*time.Minute, node.Event{Kind: "x"})
	a.reads(b1, b2)
	a3 := a.record(t, 11*time.Minute, node.Event{Kind: "x"})
	want := []string{"n2:1", "n1:1", "n2:2", "n2:3", "n1:2", "n1:3"}
	for _, input := range [][]EventView{{a1, b1, b2, a2, b3, a3}, {b1, a1, a2, b2, a3, b3}} {
		if got := ids(sortCausally(input)); !slices.Equal(got, want) {
			t.Errorf("input %v: got %v, want %v", ids(input), got, want)
		}
	}
}

// The lease table's history restarts at a failback, so it can begin with a release, which has no time.
func TestLeaseChangesFollowEpochs(t *testing.T) {
	a, late := newPublisher("n1", "aws"), newPublisher("n2", "azure")
	token := func(epoch, n uint64) tokens.Token { return tokens.Token(epoch<<32 | n) }
	fallback := node.Event{Kind: node.EventAuthority, Epoch: 2, Mode: "fallback"}
	journal := sortCausally([]EventView{
		a.record(t, time.Minute, fallback),
		a.record(t, 2*time.Minute,
			node.Event{Kind: node.EventGrant, Lease: "job", Token: uint64(token(2, 1)), Epoch: 2}),
		a.record(t, 3*time.Minute, node.Event{Kind: node.EventAuthority, Epoch: 3, Mode: "raft"}),
		late.record(t, time.Hour, fallback),
	})
	release := leases.Change{Kind: leases.ChangeReleased, Name: "job", Token: token(2, 1)}
	grant := func(epoch uint64, at time.Duration) leases.Change {
		return leases.Change{Kind: leases.ChangeGranted, Name: "job", Token: token(epoch, 2), AcquiredAt: noon.Add(at)}
	}
	for _, c := range []struct {
		name    string
		epoch   uint32
		changes []leases.Change
		want    string
	}{
		{
			"release after a failback", 3,
			[]leases.Change{release, grant(3, 2*time.Hour)},
			"n1:1 n1:2 n1:3 released n2:1 granted",
		},
		{"slow clock after a failback", 3, []leases.Change{grant(3, 0)}, "n1:1 n1:2 n1:3 granted n2:1"},
		{"fast clock before a takeover", 1, []leases.Change{grant(1, 2*time.Hour)}, "granted n1:1 n1:2 n1:3 n2:1"},
	} {
		var changes []EventView
		for _, change := range c.changes {
			changes = append(changes, viewLease(change, c.epoch))
		}
		var got []string
		for _, v := range insertChanges(journal, changes) {
			if v.message == nil {
				got = append(got, v.Kind)
			} else {
				got = append(got, ids([]EventView{v})...)
			}
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestConcurrentEventsAreMarked(t *testing.T) {
	a, b, c := newPublisher("n1", "aws"), newPublisher("n2", "azure"), newPublisher("n3", "aws")
	a1 := a.record(t, 0, node.Event{Kind: "x"})
	b.reads(a1)
	a2 := a.record(t, 0, node.Event{Kind: "x"})
	a3 := a.record(t, 0, node.Event{Kind: "x"})
	b1 := b.record(t, 0, node.Event{Kind: "x"}) // has seen only a1
	c1 := c.record(t, 0, node.Event{Kind: "x"}) // has seen nothing
	b.reads(a2, a3)
	b2 := b.record(t, 0, node.Event{Kind: "x"})
	c.reads(a1, a2, a3, b1, b2)
	c2 := c.record(t, 0, node.Event{Kind: "x"})
	s := printedSpans{}
	for _, step := range []struct {
		v    EventView
		want string
	}{
		{a1, ""},
		{a2, ""},
		{a3, ""},
		{b1, "n1 2-3"},
		{c1, "n2 1-1"}, // n1 is at the same site
		{b2, "n3 1-1"},
		{c2, ""},
	} {
		var got []string
		for _, r := range s.concurrent(step.v) {
			_, from, _ := strings.Cut(r.From, ":")
			_, to, _ := strings.Cut(r.To, ":")
			got = append(got, fmt.Sprintf("%s %s-%s", r.Node, from, to))
		}
		if strings.Join(got, ", ") != step.want {
			t.Errorf("%s: got %q, want %q", ids([]EventView{step.v}), got, step.want)
		}
	}
}

func TestEventsOutput(t *testing.T) {
	token := func(n uint64) tokens.Token { return tokens.Token(2<<32 | n) }
	owner := leases.Owner{Label: "backup", Host: "host7", PID: 12}
	a, b := newPublisher("n1", "aws"), newPublisher("n2", "azure")
	journal := []EventView{
		viewEntry(topics.Event{Missed: vclock.UpTo(a.actor, 7)}),
		a.record(t, time.Second,
			node.Event{Kind: node.EventAuthority, Epoch: 2, Mode: "fallback", By: "n1", Reason: "takeover"}),
		a.record(t, 2*time.Second,
			node.Event{Kind: node.EventGrant, Lease: "nightly", Token: uint64(token(1)), Epoch: 2, Owner: &owner}),
		a.record(t, 62*time.Second, node.Event{Kind: node.EventGrant, More: 7}),
		b.record(t, 3*time.Second,
			node.Event{Kind: node.EventStale, Lease: "nightly", Key: "checkpoint", Token: 5, Known: uint64(token(1))}),
		b.record(t, 4*time.Second, node.Event{Kind: "future kind", Lease: "nightly"}),
	}
	granted := leases.Change{
		Revision: 41, Kind: leases.ChangeGranted, Name: "nightly", Token: token(2), Owner: owner,
		TTL: 15 * time.Second, AcquiredAt: noon.Add(70 * time.Second),
	}
	released := granted
	released.Revision, released.Kind, released.Free = 42, leases.ChangeReleased, true
	version := func(p *publisher, n uint64, after time.Duration) checkpoints.Version {
		return checkpoints.Version{Dot: vclock.Dot{Actor: p.actor, Counter: n}, Value: checkpoints.Value{
			Token: token(n), N: n, Data: []byte("37"), Node: p.node, Site: p.site, At: noon.Add(after).UnixMilli(),
		}}
	}
	winner := version(a, 9, 80*time.Second)
	conflict := checkpoints.View{
		Key: checkpoints.Key{Lease: "nightly", Name: "checkpoint"}, Winner: &winner,
		Others: []checkpoints.Version{version(b, 8, 75*time.Second)},
	}
	all := insertChanges(mergeByTime(sortCausally(journal), []EventView{viewConflict(conflict, 2)}),
		[]EventView{viewLease(granted, 2), viewLease(released, 2)})
	for _, format := range []string{"text", "json"} {
		var b strings.Builder
		e := eventPrinter{print: cli.PrintLines[EventView](&b, format == "json"), seen: printedSpans{}}
		for _, v := range all {
			if err := e.emit(v); err != nil {
				t.Fatal(err)
			}
		}
		golden.Check(t, "testdata/events/all."+format, []byte(b.String()))
	}
}
