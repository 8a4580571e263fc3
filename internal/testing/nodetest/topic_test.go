package nodetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/coordd/coordd/client"
	"github.com/coordd/coordd/internal/protocol/authority"
	"github.com/coordd/coordd/internal/testing/bubble"
	"github.com/coordd/coordd/internal/testing/race"
	"github.com/coordd/coordd/node"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// publisher publishes the numbers 1, 2, 3, ...
type publisher struct {
	c     *Cluster
	id    topics.ID
	after vclock.Context
}

func (p *publisher) publish(at int, want peers.Confirmation) error {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	p.id.Count++
	m := topics.Publish{Topic: "stock", Payload: fmt.Append(nil, p.id.Count), After: p.after, ID: p.id}
	r, err := p.c.Node(at).Topics().Publish(ctx, m, want)
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) {
		r, err = stored.Receipt, nil
	}
	if err != nil {
		return err
	}
	p.after = vclock.Dots(r.Dot)
	// Retry as a client would after a lost response.
	if _, err := p.c.Node(at).Topics().Publish(ctx, m, peers.Local); err != nil {
		return fmt.Errorf("retry: %w", err)
	}
	return nil
}

// reader sums the messages that it receives and tracks its position.
type reader struct {
	sum      int
	position vclock.Context
	missed   uint64
}

var errEnough = errors.New("enough")

// read consumes up to limit available events at a node.
func (r *reader) read(c *Cluster, at, limit int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	err := c.Node(at).Topics().Subscribe(ctx, "stock", r.position, false, func(e topics.Event) error {
		if limit--; limit < 0 {
			return errEnough
		}
		r.position = e.Position
		if e.Message == nil {
			r.missed += e.Missed.Count()
			return nil
		}
		var n int
		if err := json.Unmarshal(e.Message.Payload, &n); err != nil {
			return err
		}
		r.sum += n
		return nil
	})
	if errors.Is(err, errEnough) {
		return nil
	}
	return err
}

// Both sides of a partition publish. A subscriber that moves between sites sees each message once.
func TestTopicDeliversOnceAcrossPartition(t *testing.T) {
	explore(t, scenario{config: twoSites(), cost: 10, run: func(c *Cluster) {
		c.waitSynced()
		a := &publisher{c: c, id: topics.ID{Publisher: [16]byte{1}}}
		b := &publisher{c: c, id: topics.ID{Publisher: [16]byte{2}}}
		want := 0
		publish := func(times int) {
			for range times {
				if err := errors.Join(a.publish(c.Rand.IntN(2), peers.TwoSites),
					b.publish(2, peers.TwoSites)); err != nil {
					c.Violationf("publish: %w", err)
				}
				want += int(a.id.Count) + int(b.id.Count)
			}
		}
		var r reader
		publish(10)
		c.expect("read", r.read(c, 0, 7), nil)
		c.Partition([]string{"n1", "n2"}, []string{"n3"})
		for range 5 {
			// Both sides keep publishing independently.
			c.expect("publish", errors.Join(a.publish(c.Rand.IntN(2), peers.Local), b.publish(2, peers.Local)), nil)
			want += int(a.id.Count) + int(b.id.Count)
		}
		c.expect("read at the other site", r.read(c, 2, 9), nil)
		c.HealAll()
		publish(10)
		c.eventually("each message is counted once", func() bool {
			err := r.read(c, c.Rand.IntN(3), 1+c.Rand.IntN(20))
			return err == nil && r.sum >= want
		})
		if r.sum != want || r.missed != 0 {
			c.Violationf("the sum is %d, want %d; missed %d", r.sum, want, r.missed)
		}
	}})
}

// Each side of a partition fills the topic, so they later discard different messages. A reader at
// any node must still receive every message that some node retains.
func TestSubscriberGetsMessagesRetainedByPeers(t *testing.T) {
	large(t)
	race.SkipSlow(t)
	explore(t, scenario{config: twoSites(), cost: 100, run: func(c *Cluster) {
		c.waitSynced()
		c.Partition([]string{"n1", "n2"}, []string{"n3"})
		const each = topics.MaxPayload
		count := int(topics.DefaultLimits().Bytes) / each
		for range count {
			for _, at := range []int{0, 2} {
				m := topics.Publish{Topic: "stock", Payload: fmt.Appendf(nil, "%*d", each, 1)}
				_, err := c.Node(at).Topics().Publish(context.Background(), m, peers.Local)
				c.expect("publish", err, nil)
			}
		}
		c.HealAll()
		c.eventually("every node has seen all messages", func() bool {
			for i := range c.Size() {
				all, err := c.Node(i).Topics().Topics(context.Background(), "stock")
				if err != nil || len(all) != 1 || all[0].Has.Count() != uint64(2*count) {
					return false
				}
			}
			return true
		})
		var first reader
		for i := range c.Size() {
			var r reader
			c.expect("read", r.read(c, i, 3*count), nil)
			if r.sum+int(r.missed) != 2*count || r.sum <= count || i > 0 && r.sum != first.sum {
				c.Violationf("reader at n%d got %d and missed %d of %d messages; reader at n1 got %d",
					i+1, r.sum, r.missed, 2*count, first.sum)
			}
			if i == 0 {
				first = r
			}
		}
	}})
}

func TestJournalReplicatesHandoverEvents(t *testing.T) {
	explore(t, scenario{config: withArbiter(twoSites()), cost: 20, run: func(c *Cluster) {
		c.waitSynced()
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		if _, err := c.Node(c.Leader()).Handover(ctx, "fallback"); err != nil {
			c.Violationf("handover: %w", err)
		}
		c.WaitMode(authority.Fallback)
		c.eventually("every node has the events of all nodes", func() bool {
			for i := range c.Size() {
				var reporters []string
				err := c.Node(i).Topics().Subscribe(ctx, topics.Journal, vclock.Context{}, false,
					func(e topics.Event) error {
						var n node.Event
						if err := json.Unmarshal(e.Message.Payload, &n); err != nil {
							return err
						}
						if n.Kind == node.EventAuthority && n.Mode == string(authority.Fallback) {
							reporters = append(reporters, n.Node)
						}
						return nil
					})
				slices.Sort(reporters)
				if err != nil || !slices.Equal(reporters, []string{"n1", "n2", "n3"}) {
					return false
				}
			}
			return true
		})
	}})
}

func TestSubscriberCannotSuppressMessages(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, Config{Nodes: 1})
		c.waitSynced()
		backend := c.Node(0).Topics()
		victim := &publisher{c: c, id: topics.ID{Publisher: [16]byte{1}}}
		forged := topics.Publish{Topic: "stock", Payload: []byte("0")}
		setupErr := errors.Join(victim.publish(0, peers.Local),
			backend.Subscribe(t.Context(), "stock", vclock.Context{}, false, func(e topics.Event) error {
				forged.ID = topics.ID{Publisher: e.Message.ID.Publisher, Count: 2}
				return nil
			}))
		_, err := backend.Publish(t.Context(), forged, peers.Local)
		var r reader
		if err := errors.Join(setupErr, err, victim.publish(0, peers.Local), r.read(c, 0, 10)); err != nil ||
			r.sum != 1+2 {
			t.Errorf("got sum %d (%v), want both of the victim's messages", r.sum, err)
		}
	})
}

func TestRestartedMemberReadsAllMessagesOrFails(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, Config{})
		c.waitSynced()
		p := &publisher{c: c, id: topics.ID{Publisher: [16]byte{1}}}
		for range 100 {
			c.expect("publish", p.publish(0, peers.All), nil)
		}
		c.Crash(2)
		c.Partition([]string{"n1", "n2"}, []string{"n3"})
		c.Start(2)
		var r reader
		c.expect("read", r.read(c, 2, 1000), peers.ErrBehind)
		_, err := c.Node(2).Topics().Topics(t.Context(), "")
		c.expect("topic list", err, peers.ErrBehind)
		_, err = c.Node(2).Checkpoints().List(t.Context(), checkpoints.ListRequest{Limit: 1})
		c.expect("checkpoint list", err, peers.ErrBehind)
		c.HealAll()
		c.eventually("a read succeeds", func() bool { return r.read(c, 2, 1000) == nil })
		if r.sum != 5050 {
			t.Errorf("got the sum %d, want 5050", r.sum)
		}
	})
}

// The loss can only be known once the last member is back, which is after the subscription opened.
func TestSubscriberLearnsOfLostMessages(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, Config{})
		c.waitSynced()
		p := &publisher{c: c, id: topics.ID{Publisher: [16]byte{1}}}
		c.expect("publish", p.publish(0, peers.All), nil)
		for i := range c.Size() {
			c.Crash(i) // simulated disks hold no topics
		}
		c.Start(0)
		c.Start(1)
		events, ended := make(chan topics.Event, 10), make(chan error)
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			ended <- c.Node(0).Topics().Subscribe(ctx, "stock", p.after, true,
				func(e topics.Event) error { events <- e; return nil })
		}()
		defer func() { cancel(); <-ended }()
		time.Sleep(10 * time.Second)
		if len(events) > 0 {
			t.Fatalf("got %+v while a member that may have the message is down", <-events)
		}
		c.Start(2)
		c.eventually("the subscriber gets a notice", func() bool { return len(events) > 0 })
		time.Sleep(10 * time.Second)
		if e := <-events; !e.Lost() || !e.Missed.Equal(p.after) || !e.Position.IsEmpty() || len(events) > 0 {
			t.Errorf("got %+v and %d more events, want one notice that %v was lost", e, len(events), p.after)
		}
	})
}

// The stopped member might have the publisher's previous message, so the others cannot order after it.
func TestPublisherContinuesAfterClusterCrash(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := New(t, Config{})
		c.waitSynced()
		p := c.Client("worker", ClientConfig{}).Publisher("stock")
		publish := func() error {
			_, err := p.Publish(c.within(time.Minute), []byte("1"))
			return err
		}
		c.expect("before the crash", publish(), nil)
		for i := range c.Size() {
			c.Crash(i) // simulated disks hold no topics
		}
		for i := range c.Size() {
			c.Start(i)
		}
		c.waitSynced()
		c.Stop(0)
		c.expect("after the crash", publish(), client.ErrGap)
		c.expect("after the gap", publish(), nil)
	})
}
