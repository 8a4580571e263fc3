package wire

import (
	"strings"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func ToPublishRequest(p topics.Publish, want peers.Confirmation) *coorddv1.PublishRequest {
	r := &coorddv1.PublishRequest{
		Topic: p.Topic, Payload: p.Payload, After: ToContext(p.After), Count: p.ID.Count, Confirm: ToConfirmation(want),
	}
	if !p.ID.IsZero() {
		r.Publisher = leases.ID(p.ID.Publisher).String()
	}
	return r
}

func FromPublishRequest(r *coorddv1.PublishRequest) (p topics.Publish, want peers.Confirmation, err error) {
	p = topics.Publish{Topic: r.Topic, Payload: r.Payload}
	if err = topics.ValidateTopic(r.Topic); err != nil {
		return p, want, err
	}
	if r.Publisher != "" || r.Count != 0 {
		id, err := ParseID("publisher", r.Publisher)
		if err != nil {
			return p, want, err
		}
		p.ID = topics.ID{Publisher: id, Count: r.Count}
	}
	if p.After, err = FromContext("after", r.After); err != nil {
		return p, want, err
	}

	want, err = FromConfirmation(r.Confirm)
	return p, want, err
}

func ToSubscribeResponse(e topics.Event) *coorddv1.SubscribeResponse {
	r := &coorddv1.SubscribeResponse{Position: ToContext(e.Position)}
	if m := e.Message; m != nil {
		r.Message = toMessage(m)
	} else if !e.Missed.IsEmpty() {
		r.Missed = &coorddv1.MissedRange{Range: ToContext(e.Missed), Messages: e.Missed.Count()}
	}
	return r
}

func toMessage(m *topics.Message) *coorddv1.Message {
	t := &coorddv1.Message{
		Id: m.Dot.String(), After: ToContext(m.After), Payload: m.Payload, Count: m.ID.Count, Node: m.Node,
		Site: m.Site, AtUnixMs: m.At,
	}
	if !m.ID.IsZero() {
		t.Publisher = leases.ID(m.ID.Publisher).String()
	}
	return t
}

func FromSubscribeResponse(topic string, r *coorddv1.SubscribeResponse) (e topics.Event, err error) {
	if e.Position, err = FromContext("position", r.Position); err != nil {
		return e, err
	}
	if r.Missed != nil {
		e.Missed, err = FromContext("range", r.Missed.Range)
		return e, err
	}
	if r.Message != nil {
		e.Message, err = fromMessage(topic, r.Message)
	}
	return e, err
}

func fromMessage(topic string, t *coorddv1.Message) (m *topics.Message, err error) {
	m = &topics.Message{Topic: topic, Payload: t.Payload, Node: t.Node, Site: t.Site, At: t.AtUnixMs}
	if m.Dot, err = FromDot("id", t.Id); err != nil {
		return nil, err
	}
	if m.After, err = FromContext("after", t.After); err != nil {
		return nil, err
	}
	if t.Publisher != "" {
		id, err := ParseID("publisher", t.Publisher)
		if err != nil {
			return nil, err
		}
		m.ID = topics.ID{Publisher: id, Count: t.Count}
	}
	return m, nil
}

func ToTopic(t topics.Topic) *coorddv1.TopicStatus {
	return &coorddv1.TopicStatus{
		Topic: t.Name, Messages: uint64(t.Messages), Bytes: t.Bytes, Position: ToContext(t.Has),
	}
}

func FromTopics(r *coorddv1.ListTopicsResponse) (all []topics.Topic, err error) {
	for _, t := range r.Topics {
		has, err := FromContext("position", t.Position)
		if err != nil {
			return nil, BadResponse(err)
		}
		all = append(all, topics.Topic{Name: t.Topic, Messages: int(t.Messages), Bytes: t.Bytes, Has: has})
	}
	return all, nil
}

// ValidateTopicPrefix checks the prefix of a ListTopics request.
func ValidateTopicPrefix(prefix string) error {
	if prefix == "" || strings.HasPrefix(topics.Journal, prefix) {
		return nil
	}
	err := topics.ValidateTopic(prefix)
	if invalid, ok := err.(*leases.InvalidError); ok {
		return &leases.InvalidError{Field: "prefix", Value: invalid.Value, Want: invalid.Want}
	}
	return err
}
