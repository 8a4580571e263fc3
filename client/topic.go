package client

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"sync"
	"time"

	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// Position is what an application has been delivered of a topic, or has published. It is
// the application's to save, together with what it has made of the messages: then each
// counts once. It is good at any node. Its text and JSON forms are for that.
type Position = vclock.Context

// Message is one message of a topic, or what is kept no longer.
type Message struct {
	ID       vclock.Dot
	Position Position // of who has handled it
	Payload  []byte
	Node     string // where it was published, and its site
	Site     string
	At       time.Time // by that node's clock, for people only

	// Missed is exactly the messages that were dropped, no node in reach keeps, and the
	// position had not; they count as handled. It is empty, but where there is no message.
	Missed Position

	message *topics.Message
}

// Concurrent reports whether neither publisher had read the other's message.
func (m Message) Concurrent(with Message) bool {
	return m.message != nil && with.message != nil && m.message.Concurrent(with.message)
}

// Publisher publishes to one topic. Its messages are in the order in which it published
// them, and after all that it was told of by After. It is safe for concurrent use.
type Publisher struct {
	client  *Client
	backend topics.Backend
	topic   string
	err     error

	mu   sync.Mutex // guards what follows; held while a message is published
	id   topics.ID  // of the last message
	last vclock.Dot // the same; zero: there is none
}

// PublishOption configures a Publish.
type PublishOption func(*publishing)

type publishing struct {
	after   Position
	confirm peers.Confirmation
}

// After says what the publisher had read. What is not in there is concurrent.
func After(p Position) PublishOption { return func(o *publishing) { o.after = p } }

// ConfirmedBy sets how far a message must have come before Publish returns; by default a
// member of another site has it (where there is one site, another member).
func ConfirmedBy(c peers.Confirmation) PublishOption {
	return func(o *publishing) { o.confirm = c }
}

// Publisher returns one that has published nothing yet.
func (c *Client) Publisher(topic string) *Publisher {
	p := &Publisher{client: c, topic: topic}
	p.backend, p.err = c.Topics()
	p.renew()
	return p
}

// renew goes on as another publisher.
func (p *Publisher) renew() {
	p.id = topics.ID{}
	rand.Read(p.id.Publisher[:])
}

// Topics is what the client publishes to. It fails where the backend that New was given
// has none.
func (c *Client) Topics() (topics.Backend, error) {
	b, ok := c.directory.(interface{ Topics() topics.Backend })
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the backend that this client was given has no topics"}
	}
	return b.Topics(), nil
}

// Publish is that of a publisher that publishes once.
func (c *Client) Publish(ctx context.Context, topic string, payload []byte, opts ...PublishOption) (Position, error) {
	return c.Publisher(topic).Publish(ctx, payload, opts...)
}

// Publish tells a message of at most 64 KiB, and returns the position of who has read it
// and what it is after. It is repeated, at any node, until it is answered or ctx ends; a
// repeat is the same message.
//
// Errors: peers.ErrUnconfirmed, if it is known to one member only, with the position that
// it returns; leases.ErrInvalid and leases.ErrExhausted; at ctx's end what was said last,
// joined with ctx's cause: then it may have been published, or be so later.
func (p *Publisher) Publish(ctx context.Context, payload []byte, opts ...PublishOption) (Position, error) {
	var o publishing
	for _, opt := range opts {
		opt(&o)
	}
	if p.err != nil {
		return Position{}, p.err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.id.Count++
	message := topics.Publish{Topic: p.topic, Payload: payload, After: o.after, ID: p.id}
	if !p.last.IsZero() {
		message.After = message.After.Union(vclock.Dots(p.last))
	}
	receipt, err := consult(ctx, p.client, fmt.Sprintf("publish to topic %q", p.topic), func(try context.Context) (peers.Receipt, error) {
		return p.backend.Publish(try, message, o.confirm)
	})
	var stored *peers.UnconfirmedError
	if errors.As(err, &stored) {
		receipt = stored.Receipt
	}
	if receipt.Dot.IsZero() { // it may come later, and must not come between those that follow
		p.renew()
		return Position{}, err
	}
	p.last = receipt.Dot
	return receipt.Context, err
}

// SubscribeOption configures a Subscribe.
type SubscribeOption func(*subscription)

type subscription struct {
	client *Client
	topic  string
	at     Position
	once   bool
}

// FromPosition begins after what is in a saved position; without it a subscription begins
// with the oldest message that is kept.
func FromPosition(p Position) SubscribeOption { return func(s *subscription) { s.at = p } }

// UntilNewest ends the subscription when all that was published has been told.
func UntilNewest() SubscribeOption { return func(s *subscription) { s.once = true } }

// Subscribe tells the messages of a topic, each once and none before one that its
// publisher had read; messages that knew nothing of each other come in any order. It goes
// on over failures of nodes until ctx ends, and then yields an error. A Message with
// Missed tells what can be told no more. A body of the loop that takes its time delays
// nobody else.
func (c *Client) Subscribe(ctx context.Context, topic string, opts ...SubscribeOption) iter.Seq2[Message, error] {
	s := subscription{client: c, topic: topic}
	for _, opt := range opts {
		opt(&s)
	}
	return func(yield func(Message, error) bool) {
		ctx, cancel := bound(ctx, c.waits)
		defer cancel()
		s := s // each loop over it begins in the same place
		if err := s.run(ctx, yield); err != nil {
			yield(Message{}, err)
		}
	}
}

func (s *subscription) run(ctx context.Context, yield func(Message, error) bool) error {
	b, err := s.client.Topics()
	if err != nil {
		return err
	}
	t := &tries{client: s.client, what: fmt.Sprintf("subscribe to topic %q", s.topic)}
	return t.run(ctx, func(time.Duration) (over bool, err error) {
		from := s.at
		err = hear(ctx, t, 0, func(ctx context.Context, on func(topics.Event) error) error { // a topic may be silent
			return b.Subscribe(ctx, s.topic, from, !s.once, on)
		}, func(e topics.Event) bool {
			s.at = e.Position
			return yield(told(e), nil)
		})
		return err == nil && s.once || beyondHelp(err), err
	})
}

func told(e topics.Event) Message {
	m := Message{Position: e.Position, Missed: e.Missed, message: e.Message}
	if e.Message != nil {
		m.ID, m.Payload, m.Node, m.Site, m.At = e.Message.Dot, e.Message.Payload, e.Message.Node, e.Message.Site, time.UnixMilli(e.Message.At)
	}
	return m
}
