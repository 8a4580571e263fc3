package transport

import (
	"strings"

	"github.com/coordd/coordd/leases"
	coorddv1 "github.com/coordd/coordd/transport/api/coordd/v1"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

func toPublishRequest(p topics.Publish, want peers.Confirmation) *coorddv1.PublishRequest {
	r := &coorddv1.PublishRequest{Topic: p.Topic, Payload: p.Payload, After: toContext(p.After), Count: p.ID.Count, Confirm: toConfirmation(want)}
	if !p.ID.IsZero() {
		r.Publisher = leases.ID(p.ID.Publisher).String()
	}
	return r
}

func fromPublishRequest(r *coorddv1.PublishRequest) (p topics.Publish, want peers.Confirmation, err error) {
	p = topics.Publish{Topic: r.Topic, Payload: r.Payload}
	if err = topics.ValidateTopic(r.Topic); err != nil {
		return p, want, err
	}
	if r.Publisher != "" || r.Count != 0 {
		id, err := parseID("publisher", r.Publisher)
		if err != nil {
			return p, want, err
		}
		p.ID = topics.ID{Publisher: id, Count: r.Count}
	}
	if p.After, err = fromContext("after", r.After); err != nil {
		return p, want, err
	}
	want, err = fromConfirmation(r.Confirm)
	return p, want, err
}

func toSubscribeResponse(e topics.Event) *coorddv1.SubscribeResponse {
	r := &coorddv1.SubscribeResponse{Position: toContext(e.Position)}
	if m := e.Message; m != nil {
		r.Message = toMessage(m)
	} else if !e.Missed.IsEmpty() {
		r.Missed = &coorddv1.MissedRange{Range: toContext(e.Missed), Messages: e.Missed.Count()}
	}
	return r
}

func toMessage(m *topics.Message) *coorddv1.Message {
	t := &coorddv1.Message{
		Id: m.Dot.String(), After: toContext(m.After), Payload: m.Payload, Count: m.ID.Count, Node: m.Node, Site: m.Site, AtUnixMs: m.At,
	}
	if !m.ID.IsZero() {
		t.Publisher = leases.ID(m.ID.Publisher).String()
	}
	return t
}

func fromSubscribeResponse(topic string, r *coorddv1.SubscribeResponse) (e topics.Event, err error) {
	if e.Position, err = fromContext("position", r.Position); err != nil {
		return e, err
	}
	if r.Missed != nil {
		e.Missed, err = fromContext("range", r.Missed.Range)
		return e, err
	}
	if r.Message != nil {
		e.Message, err = fromMessage(topic, r.Message)
	}
	return e, err
}

func fromMessage(topic string, t *coorddv1.Message) (m *topics.Message, err error) {
	m = &topics.Message{Topic: topic, Payload: t.Payload, Node: t.Node, Site: t.Site, At: t.AtUnixMs}
	if m.Dot, err = fromDot("id", t.Id); err != nil {
		return nil, err
	}
	if m.After, err = fromContext("after", t.After); err != nil {
		return nil, err
	}
	if t.Publisher != "" {
		id, err := parseID("publisher", t.Publisher)
		if err != nil {
			return nil, err
		}
		m.ID = topics.ID{Publisher: id, Count: t.Count}
	}
	return m, nil
}

func toTopic(t topics.Topic) *coorddv1.TopicStatus {
	return &coorddv1.TopicStatus{Topic: t.Name, Messages: uint64(t.Messages), Bytes: t.Bytes, Position: toContext(t.Has)}
}

func fromTopics(r *coorddv1.ListTopicsResponse) (all []topics.Topic, err error) {
	for _, t := range r.Topics {
		has, err := fromContext("position", t.Position)
		if err != nil {
			return nil, badAnswer(err)
		}
		all = append(all, topics.Topic{Name: t.Topic, Messages: int(t.Messages), Bytes: t.Bytes, Has: has})
	}
	return all, nil
}

// validateTopics looks at the prefix of topics' names.
func validateTopics(prefix string) error {
	if prefix == "" || strings.HasPrefix(topics.Journal, prefix) {
		return nil
	}
	err := topics.ValidateTopic(prefix)
	if invalid, ok := err.(*leases.InvalidError); ok {
		return &leases.InvalidError{Field: "prefix", Value: invalid.Value, Want: invalid.Want}
	}
	return err
}
