package node_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/internal/protocol/proof"
	"github.com/coordd/coordd/internal/rpc/wire"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/transport"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
)

// collectChanges watches until it has received the given number of changes.
func collectChanges(
	t *testing.T, d leases.Reader, prefix string, from leases.Position, many int,
) (all []leases.Change) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	err := d.Watch(ctx, prefix, from, func(b leases.Batch) error {
		if all = append(all, b.Changes...); len(all) >= many {
			return errEnough
		}
		return nil
	})
	if !errors.Is(err, errEnough) {
		t.Fatalf("watch from %v: got %d changes and %v, want %d", from, len(all), err, many)
	}
	return all
}

func failed[T any](_ T, err error) error { return err }

// Followers forward in-process reads and redirect remote ones. Every member serves watches.
func TestReadsOnEveryMember(t *testing.T) {
	t.Parallel()
	nodes := cluster(t, 3)
	leader := waitAllVoters(t, nodes...)
	a, b := holderOf(t, leader), holderOf(t, leader)
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	var held []leases.Ref
	for i := range 25 {
		h, err := a.acquire(fmt.Sprintf("job-%02d", i), 0)
		if err != nil {
			t.Fatal(err)
		}
		held = append(held, h)
	}
	if err := a.session.Release(ctx, held[24]); err != nil {
		t.Fatal(err)
	}
	waiter := leases.AcquireRequest{
		Name: "job-00", Attempt: leases.NewID(), TTL: leases.MaxTTL, Wait: leases.Forever,
		Owner: leases.Owner{Label: "waiter"},
	}
	waiting := make(chan error, 1)
	go func() { waiting <- failed(b.session.Acquire(ctx, waiter)) }()
	eventually(t, "the request is queued", func() bool { return leader.Status().Waiters == 1 })

	var from leases.Position
	for _, n := range nodes {
		from = checkReads(ctx, t, n, held,
			leases.Waiter{ID: proof.WaiterID(b.id, waiter.Attempt), Owner: waiter.Owner})
		if n != leader {
			checkRedirects(ctx, t, n, leader)
		}
	}
	started, events := make(chan struct{}, len(nodes)), make(chan []leases.Change, len(nodes))
	for _, n := range nodes {
		go func() {
			var all []leases.Change
			_ = n.Watch(ctx, "job-00", leases.Position{}, func(b leases.Batch) error {
				if len(b.Changes) == 0 {
					started <- struct{}{}
				}
				if all = append(all, b.Changes...); len(all) >= 2 {
					events <- all
					return errEnough
				}
				return nil
			})
		}()
		<-started
	}
	if err := a.session.Release(ctx, held[0]); err != nil {
		t.Fatal(err)
	}
	if err := <-waiting; err != nil {
		t.Fatal(err)
	}
	right := func(what string, got []leases.Change) {
		if got[0].Kind != leases.ChangeReleased || got[0].Token != held[0].Token ||
			got[1].Kind != leases.ChangeGranted || got[1].Token <= held[24].Token || got[1].Owner.Label != "waiter" {
			t.Errorf("%s: got %+v, want a release and a grant to the waiter", what, got)
		}
	}
	for range nodes {
		select {
		case got := <-events:
			right("from now on", got)
		case <-ctx.Done():
			t.Fatal("not all members delivered the changes")
		}
	}
	for _, n := range nodes {
		wire, err := transport.Dial(transport.DialConfig{Addrs: []string{n.Address()}})
		if err != nil {
			t.Fatal(err)
		}
		defer wire.Close()
		for how, d := range map[string]leases.Reader{"in its process": n, "over the network": wire} {
			right(n.Status().Node+" "+how, collectChanges(t, d, "job-00", from, 2))
			var missed *leases.MissedError
			if err := d.Watch(ctx, "", leases.Position{Epoch: 7, Revision: 1},
				func(leases.Batch) error { return nil }); !errors.As(err, &missed) || missed.Newest.Epoch != 1 {
				t.Errorf("%s %s: watch from another history: got %v, want %v",
					n.Status().Node, how, err, leases.ErrMissed)
			}
		}
	}
}

// checkReads checks a member's in-process reads and returns the position of its last list.
func checkReads(
	ctx context.Context, t *testing.T, n *node.Node, held []leases.Ref, waiter leases.Waiter,
) (at leases.Position) {
	t.Helper()
	name := n.Status().Node
	s, err := n.Get(ctx, "job-00")
	if err != nil || !s.Held || s.Token != held[0].Token || s.Waiters != 1 || s.MaxRemaining <= 0 ||
		s.MaxRemaining > leases.AddDrift(leases.MaxTTL) {
		t.Errorf("%s: get: got %+v, %v", name, s, err)
	}
	if s, err := n.Get(ctx, "job-24"); err != nil || s.Held || s.Last.Token != held[24].Token ||
		s.Last.Reason != leases.ReasonReleased {
		t.Errorf("%s: get a free name: got %+v, %v", name, s, err)
	}
	if w, err := n.Queue(ctx, "job-00"); err != nil || len(w) != 1 || w[0].ID != waiter.ID ||
		w[0].Owner != waiter.Owner || w[0].Position != 1 {
		t.Errorf("%s: queue: got %+v, %v", name, w, err)
	}
	var names []string
	for page := (leases.Page{Next: "job-"}); page.Next != ""; {
		if page, err = n.List(ctx, "job-", page.Next, 10); err != nil {
			t.Fatalf("%s: list: %v", name, err)
		}
		for _, l := range page.Leases {
			names = append(names, l.Name)
		}
		at = page.At
	}
	if len(names) != 24 || !slices.IsSorted(names) || names[0] != "job-00" || names[23] != "job-23" {
		t.Errorf("%s: list: got %v", name, names)
	}
	for call, err := range map[string]error{
		"get":    failed(n.Get(ctx, "@x/")),
		"queue":  failed(n.Queue(ctx, "")),
		"list":   failed(n.List(ctx, "@a b", "", 10)),
		"after":  failed(n.List(ctx, "", "\x00", 10)),
		"few":    failed(n.List(ctx, "", "", 0)),
		"many":   failed(n.List(ctx, "", "", leases.MaxPage+1)),
		"prefix": n.Watch(ctx, "@a b", leases.Position{}, nil),
	} {
		if !errors.Is(err, leases.ErrInvalid) {
			t.Errorf("%s: invalid %s: got %v, want %v", name, call, err, leases.ErrInvalid)
		}
	}
	return at
}

// checkRedirects checks that a follower redirects remote reads to the leader.
func checkRedirects(ctx context.Context, t *testing.T, n, leader *node.Node) {
	t.Helper()
	conn, err := transport.NewClientConn(n.Address(), nil, transport.TCP())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	c := coorddv1.NewCoorddClient(conn)
	for call, err := range map[string]error{
		"get":   failed(c.Get(ctx, &coorddv1.GetRequest{Name: "job-00"})),
		"list":  failed(c.List(ctx, &coorddv1.ListRequest{})),
		"queue": failed(c.Queue(ctx, &coorddv1.QueueRequest{Name: "job-00"})),
	} {
		var notLeader *leases.NotLeaderError
		if err := wire.FromGRPC(err); !errors.As(err, &notLeader) || notLeader.Leader != leader.Address() {
			t.Errorf("%s on %s: got %v, want %v with the leader's address",
				call, n.Status().Node, err, leases.ErrNotLeader)
		}
	}
}

// isIndeterminate reports whether err makes no statement about a lease.
func isIndeterminate(err error) bool {
	return errors.Is(err, leases.ErrNoQuorum) || errors.Is(err, leases.ErrUnavailable) ||
		errors.Is(err, leases.ErrNotLeader) || errors.Is(err, leases.ErrUnknownOutcome)
}

// Reads fail even before the leader notices that it is isolated.
func TestReadsFailWithoutQuorum(t *testing.T) {
	t.Parallel()
	nodes := cluster(t, 3)
	leader := waitAllVoters(t, nodes...)
	if _, err := holderOf(t, leader).acquire("job", 0); err != nil {
		t.Fatal(err)
	}
	last, others := leader, slices.DeleteFunc(slices.Clone(nodes), func(n *node.Node) bool { return n == leader })
	stop(t, others[0])
	eventually(t, "one of the two serves", func() bool {
		for _, n := range []*node.Node{leader, others[1]} {
			if n.Status().Serving {
				last = n
				return true
			}
		}
		return false
	})
	other := others[1]
	if last == other {
		other = leader
	}
	stop(t, other)
	for range 20 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		for call, err := range map[string]error{
			"get":   failed(last.Get(ctx, "job")),
			"list":  failed(last.List(ctx, "", "", 10)),
			"queue": failed(last.Queue(ctx, "job")),
		} {
			if !isIndeterminate(err) {
				t.Errorf("%s without a quorum: got %v, want an indeterminate error", call, err)
			}
		}
		cancel()
	}
}
