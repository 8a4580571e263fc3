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
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// A topic is a named stream of messages that the members replicate among themselves. Any member
// accepts a message, so there is no total order. A message instead lists those that it follows, and
// is delivered only after them. Each is identified by a dot (vclock.Dot), and a Position is a set of
// dots.
//
// A member that lacks the earlier messages refuses a new one with peers.ErrBehind. If they are lost,
// that would block a Publisher forever, so it reports a gap once and then stops referring to them.

// Position is the set of a topic's messages that an application has received or published. Save it
// atomically with your results to process each message exactly once. It is valid on any node and
// can be marshaled as text or JSON.
type Position = vclock.Context

// Message is a message from a topic, or a notice of discarded messages if Missed is not empty.
type Message struct {
	ID       vclock.Dot
	Position Position // the position to save after handling this message
	Payload  []byte
	Node     string // where it was published
	Site     string
	At       time.Time // by the publishing node's clock; informational

	// Missed is the set of unread messages that every reachable node has discarded. Position
	// includes them, unless Lost is set.
	Missed Position
	// Lost means that the cluster lost messages in a crash. Missed then holds those that were already
	// read, and Position no longer includes them. An unknown number of unread ones may be lost too.
	Lost bool

	message *topics.Message
}

// Concurrent reports whether neither publisher had read the other's message.
func (m Message) Concurrent(with Message) bool {
	return m.message != nil && with.message != nil && m.message.Concurrent(with.message)
}

// Publisher publishes to one topic. Its messages are delivered in the order of publication. It is
// safe for concurrent use.
type Publisher struct {
	client  *Client
	backend topics.Backend
	topic   string
	err     error // why there is no backend; Publish returns it

	mu   sync.Mutex // guards the fields below; held during Publish
	id   topics.ID  // idempotency key of the last message
	last vclock.Dot // last message published, or zero
	gap  Position   // messages reported in a GapError
}

// ErrGap means that a message could not be ordered after earlier ones. See [GapError].
var ErrGap = errors.New("earlier messages are lost or unreachable")

// GapError reports that no reachable member has the messages that a new one must follow. The
// Publisher no longer orders its messages after them, so publishing again can succeed.
type GapError struct {
	// Missing holds those messages. If the members did not respond in time, it holds every message
	// that the new one had to follow.
	Missing Position
}

func (e *GapError) Error() string { return ErrGap.Error() + "; publish again to continue without them" }

// Is matches ErrGap.
func (e *GapError) Is(target error) bool { return target == ErrGap }

// gapTimeout is how long Publish waits for a member that has the earlier messages.
const gapTimeout = 5 * time.Second

// PublishOption configures a Publish.
type PublishOption func(*publishOptions)

type publishOptions struct {
	after   Position
	confirm peers.Confirmation
}

// After orders the message after all messages in p.
func After(p Position) PublishOption { return func(o *publishOptions) { o.after = p } }

// ConfirmedBy sets which members must store a message before Publish returns. The default is a
// member at another site, or any other member if there is only one site.
func ConfirmedBy(c peers.Confirmation) PublishOption {
	return func(o *publishOptions) { o.confirm = c }
}

// Publisher returns a new publisher for topic.
func (c *Client) Publisher(topic string) *Publisher {
	p := &Publisher{client: c, topic: topic}
	p.backend, p.err = c.Topics()
	p.resetID()
	return p
}

// resetID switches to a new random publisher ID.
func (p *Publisher) resetID() {
	p.id = topics.ID{}
	rand.Read(p.id.Publisher[:])
}

// Topics returns the low-level topic API. It fails if the backend passed to New does not support
// topics.
func (c *Client) Topics() (topics.Backend, error) {
	b, ok := c.backend.(interface{ Topics() topics.Backend })
	if !ok {
		return nil, &leases.UnavailableError{Reason: "the client's backend does not support topics"}
	}
	return b.Topics(), nil
}

// Publish publishes a single message with a new Publisher.
func (c *Client) Publish(ctx context.Context, topic string, payload []byte, opts ...PublishOption) (Position, error) {
	return c.Publisher(topic).Publish(ctx, payload, opts...)
}

// Publish sends a message of up to 64 KiB, and returns a position that includes the message and its
// dependencies. It retries across nodes until it gets a response or ctx ends. Retries are
// idempotent.
//
// If the message was stored but not confirmed, Publish returns both the position and
// [peers.ErrUnconfirmed]. It can also return [leases.ErrInvalid] or [leases.ErrExhausted]. If ctx
// ends, the error wraps its cause and the last failure, and the outcome is unknown.
//
// If the earlier messages stay unreachable for 5 s or until ctx ends, Publish returns a *GapError,
// once. The message was then not published, unless the error also matches [leases.ErrUnknownOutcome].
func (p *Publisher) Publish(ctx context.Context, payload []byte, opts ...PublishOption) (Position, error) {
	var o publishOptions
	for _, opt := range opts {
		opt(&o)
	}
	if p.err != nil {
		return Position{}, p.err
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	// The message also follows this publisher's last one, but none that has been given up.
	after := o.after
	if !p.last.IsZero() {
		after = after.Union(vclock.Dots(p.last))
	}

	after = after.Minus(p.gap)

	p.id.Count++
	message := topics.Publish{Topic: p.topic, Payload: payload, After: after, ID: p.id}
	receipt, err := p.send(ctx, message, o.confirm)
	if unconfirmed, ok := errors.AsType[*peers.UnconfirmedError](err); ok {
		receipt = unconfirmed.Receipt
	}

	// Without a dot, the message is not known to be stored. It may still arrive, so later messages
	// need a separate sequence of IDs.
	if receipt.Dot.IsZero() {
		p.resetID()
		return Position{}, err
	}

	p.last = receipt.Dot
	return receipt.Context.Union(o.after), err
}

// send publishes m with retries, and records a gap. The caller must hold p.mu.
func (p *Publisher) send(ctx context.Context, m topics.Publish, want peers.Confirmation) (peers.Receipt, error) {
	var (
		gap         Position      // empty unless the members are behind
		behindSince clock.Instant // valid if gap is not empty
		unknown     error         // set if a try may have published m
	)

	op := fmt.Sprintf("publish to topic %q", p.topic)
	receipt, err := withRetry(ctx, p.client, op, func(try context.Context) (peers.Receipt, error) {
		receipt, err := p.backend.Publish(try, m, want)
		if errors.Is(err, leases.ErrUnknownOutcome) {
			unknown = leases.ErrUnknownOutcome
		}
		if !errors.Is(err, peers.ErrBehind) {
			return receipt, err
		}

		// The member lacks messages that m must follow. Give it gapTimeout to catch up.
		if gap.IsEmpty() {
			behindSince = p.client.clock.Now()
		}
		gap = p.unreachable(try, m.After)
		if !gap.IsEmpty() && p.client.clock.Now().Sub(behindSince) >= gapTimeout {
			return receipt, ErrGap // ends the retries
		}
		return receipt, err
	})

	gapTimedOut := err == ErrGap
	endedWhileBehind := !gap.IsEmpty() && errors.Is(err, peers.ErrBehind)
	if !gapTimedOut && !endedWhileBehind {
		return receipt, err
	}
	if gapTimedOut {
		err = nil // the GapError replaces it
	}

	p.gap = p.gap.Union(gap)
	return receipt, errors.Join(&GapError{Missing: gap}, unknown, err)
}

// unreachable returns the messages in after that a member lacks, or all of them if none responds.
func (p *Publisher) unreachable(ctx context.Context, after Position) Position {
	all, _ := p.backend.Topics(ctx, p.topic)
	for _, t := range all {
		if t.Name == p.topic {
			return after.Minus(t.Has)
		}
	}
	return after
}

// SubscribeOption configures a Subscribe.
type SubscribeOption func(*subscription)

// subscription is the state of one iteration over Subscribe.
type subscription struct {
	client *Client
	topic  string
	at     Position // the messages that have been delivered or skipped
	once   bool     // see UntilNewest
}

// FromPosition skips the messages in p. By default a subscription starts at the oldest retained
// message.
func FromPosition(p Position) SubscribeOption { return func(s *subscription) { s.at = p } }

// UntilNewest ends the subscription once it has delivered all existing messages. A member that is
// still catching up does not end it: the subscription retries until ctx ends.
func UntilNewest() SubscribeOption { return func(s *subscription) { s.once = true } }

// Subscribe yields each message of a topic once, in causal order. Concurrent messages arrive in any
// order, and gaps are reported in Message.Missed. It resumes after node failures, and yields a
// final error when ctx ends. A slow consumer does not delay other calls or subscribers.
func (c *Client) Subscribe(ctx context.Context, topic string, opts ...SubscribeOption) iter.Seq2[Message, error] {
	s := subscription{client: c, topic: topic}
	for _, opt := range opts {
		opt(&s)
	}
	return func(yield func(Message, error) bool) {
		ctx, cancel := mergeCancel(ctx, c.callsCtx)
		defer cancel()

		s := s // copy, so that the iterator can be reused
		if err := s.run(ctx, yield); err != nil {
			yield(Message{}, err)
		}
	}
}

// run opens one stream after another, each from the last position that was delivered.
func (s *subscription) run(ctx context.Context, yield func(Message, error) bool) error {
	backend, err := s.client.Topics()
	if err != nil {
		return err
	}

	deliver := func(e topics.Event) bool {
		s.at = e.Position
		return yield(messageOf(e), nil)
	}

	r := &retrier{client: s.client, op: fmt.Sprintf("subscribe to topic %q", s.topic)}
	return r.run(ctx, func(time.Duration) (done bool, err error) {
		from := s.at // a copy, because call runs in another goroutine
		call := func(ctx context.Context, on func(topics.Event) error) error {
			return backend.Subscribe(ctx, s.topic, from, !s.once, on)
		}
		err = stream(ctx, r, noTimeout, call, deliver) // a topic may be idle

		caughtUp := err == nil && s.once
		return caughtUp || isPermanent(err), err
	})
}

func messageOf(e topics.Event) Message {
	m := Message{Position: e.Position, Missed: e.Missed, Lost: e.Lost(), message: e.Message}
	if e.Message == nil {
		return m
	}

	m.ID = e.Message.Dot
	m.Payload = e.Message.Payload
	m.Node = e.Message.Node
	m.Site = e.Message.Site
	m.At = time.UnixMilli(e.Message.At)
	return m
}
