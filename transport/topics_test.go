package transport_test

import (
	"context"
	"errors"
	"reflect"
	"testing"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	memberpeers "github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func someMessage() *topics.Message {
	return &topics.Message{
		Topic: "stock", Dot: dot(1, 8), After: gappedContext, ID: topics.ID{Publisher: [16]byte{7}, Count: 3},
		Payload: []byte{0, 255},
		Node:    "n1", Site: "aws", At: 1_700_000_000_123,
	}
}

func TestTopicCallsRoundTrip(t *testing.T) {
	ctx := timeout(t, 20*time.Second)
	b := &topicStore{}
	c := dialTopicStores(t, b).Topics()
	for _, p := range []topics.Publish{
		{
			Topic: "stock/ü"[:5], Payload: []byte{0, 255}, After: gappedContext,
			ID: topics.ID{Publisher: [16]byte{7}, Count: 3},
		},
		{Topic: "stock"},
	} {
		for _, want := range []memberpeers.Confirmation{memberpeers.TwoSites, memberpeers.Local, memberpeers.All} {
			receipt := memberpeers.Receipt{
				Dot: dot(1, 5), Context: p.After.Union(vclock.Dots(dot(1, 5))), Confirmed: want,
				Missing: []string{"n2"},
			}
			b.publish = func(
				_ context.Context, got topics.Publish, wanted memberpeers.Confirmation,
			) (memberpeers.Receipt, error) {
				if !reflect.DeepEqual(got, p) || wanted != want {
					t.Errorf("the backend got %+v, to be confirmed by %v, want %+v by %v", got, wanted, p, want)
				}
				return receipt, nil
			}
			if got, err := c.Publish(ctx, p, want); err != nil || !reflect.DeepEqual(got, receipt) {
				t.Errorf("Publish: got %+v, %v, want %+v", got, err, receipt)
			}
		}
	}
	plain := &topics.Message{Topic: "stock", Dot: dot(2, 1)}
	events := []topics.Event{
		{Position: gappedContext, Missed: gappedContext},
		{Position: gappedContext, Message: someMessage()},
		{Position: gappedContext, Message: plain},
	}
	for _, topic := range []string{"stock", topics.Journal} {
		for _, follow := range []bool{true, false} {
			b.subscribe = func(
				_ context.Context, got string, from vclock.Context, followed bool, on func(topics.Event) error,
			) error {
				if got != topic || !from.Equal(gappedContext) || followed != follow {
					t.Errorf("the backend got a request for %q from %v, follow %v", got, from, followed)
				}
				for _, e := range events {
					if err := on(e); err != nil {
						return err
					}
				}
				return nil
			}
			var received []topics.Event
			err := c.Subscribe(ctx, topic, gappedContext, follow, func(e topics.Event) error {
				if e.Message != nil {
					if e.Message.Topic != topic {
						t.Errorf("got a message of %q, want %q", e.Message.Topic, topic)
					}
					e.Message.Topic = "stock"
				}
				received = append(received, e)
				return nil
			})
			if err != nil || !reflect.DeepEqual(received, events) {
				t.Errorf("Subscribe: got %+v, %v, want %+v", received, err, events)
			}
		}
	}
	all := []topics.Topic{{Name: "stock", Messages: 7, Bytes: 1 << 40, Has: gappedContext}, {Name: topics.Journal}}
	b.topics = func(_ context.Context, prefix string) ([]topics.Topic, error) {
		if prefix != "" && prefix != "stock" && prefix != "coordd/j" {
			t.Errorf("the backend got a request for %q", prefix)
		}
		return all, nil
	}
	for _, prefix := range []string{"", "stock", "coordd/j"} {
		if got, err := c.Topics(ctx, prefix); err != nil || !reflect.DeepEqual(got, all) {
			t.Errorf("Topics: got %+v, %v, want %+v", got, err, all)
		}
	}
}

func TestOnlyTransientPublishErrorsAreRetried(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	p := topics.Publish{Topic: "stock", After: wide(1000), ID: topics.ID{Publisher: [16]byte{7}, Count: 3}}
	position := p.After.Union(vclock.Dots(dot(1, 5)))
	failing := func(err error) *topicStore {
		return &topicStore{publish: func(
			context.Context, topics.Publish, memberpeers.Confirmation,
		) (memberpeers.Receipt, error) {
			return memberpeers.Receipt{}, err
		}}
	}
	unconfirmed := &memberpeers.UnconfirmedError{
		Receipt: memberpeers.Receipt{
			Dot: dot(1, 5), Context: position, Confirmed: memberpeers.Local, Missing: []string{"n2"},
		},
	}
	for _, want := range []error{
		unconfirmed, &leases.InvalidError{Field: "position", Value: "x", Want: "y"},
		&leases.ExhaustedError{Resource: "bytes in a message", Limit: 9},
	} {
		other := &topicStore{}
		_, err := dialTopicStores(t, failing(want), other).Topics().Publish(ctx, p, memberpeers.All)
		if !reflect.DeepEqual(err, want) || other.takeCalls() != 0 {
			t.Errorf("got %#v, want %#v of the first node", err, want)
		}
	}
	other := &topicStore{}
	if _, err := dialTopicStores(t, failing(&memberpeers.BehindError{Missing: []string{"n2"}}), other).Topics().Publish(
		ctx, p, memberpeers.All,
	); err != nil || other.takeCalls() != 1 {
		t.Errorf("behind: got %v, want the other node's response", err)
	}
	down, behind := failing(&leases.UnavailableError{Reason: "down"}), failing(&memberpeers.BehindError{})
	if _, err := dialTopicStores(t, down, behind).Topics().Publish(ctx, p, memberpeers.All); !errors.Is(err,
		memberpeers.ErrBehind) {
		t.Errorf("down and behind: got %v, want ErrBehind", err)
	}
}

func TestOnlyMessagesWithAnIDAreRetried(t *testing.T) {
	ctx := timeout(t, 30*time.Second)
	for name, id := range map[string]topics.ID{"with": {Publisher: [16]byte{7}, Count: 1}, "without": {}} {
		for how, err := range map[string]error{
			"lost": leases.ErrUnknownOutcome, "rejected": &leases.UnavailableError{Reason: "starting"},
		} {
			first, second := &topicStore{}, &topicStore{}
			first.publish = func(
				context.Context, topics.Publish, memberpeers.Confirmation,
			) (memberpeers.Receipt, error) {
				return memberpeers.Receipt{}, err
			}
			_, got := dialTopicStores(t, first, second).Topics().Publish(ctx, topics.Publish{Topic: "stock", ID: id},
				memberpeers.Local)
			repeated := second.takeCalls() == 1
			if want := name == "with" || how == "rejected"; repeated != want || (got == nil) != want ||
				!want && !errors.Is(got, leases.ErrUnknownOutcome) {
				t.Errorf("%s an ID, %s: got %v, repeated: %v, want %v", name, how, got, repeated, want)
			}
		}
	}
}
