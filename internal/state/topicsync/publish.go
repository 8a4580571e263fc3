package topicsync

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/coordd/coordd/internal/protocol/quotas"
	"github.com/coordd/coordd/internal/protocol/rules"
	"github.com/coordd/coordd/leases"
	"github.com/coordd/coordd/leases/clock"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/peers"
	"github.com/coordd/coordd/vclock/topics"
)

// pending is a message awaiting confirmation.
type pending struct {
	topic    string
	dot      vclock.Dot
	position vclock.Context // the publisher's position, including dot
	want     peers.Confirmation
	deadline clock.Instant
	done     func(peers.Receipt, error)
}

// Publish waits for the messages in p.After, appends p, and calls done once it is confirmed,
// possibly before returning. Dots that no member has were lost in a crash and are omitted from
// After. If a message with the same ID is still retained, Publish confirms that one instead.
// A new message counts against quota, unless that is nil.
//
// The receipt's Context is After plus the new dot. A publisher that chains receipts without reading
// gains an interval for each interleaved message, and eventually exceeds topics.MaxContext. See
// topics.Publish.After.
//
// After leases.ErrInvalid, leases.ErrExhausted, peers.ErrBehind or peers.ErrNotMember, nothing was
// changed. If confirmation misses the deadline, done receives a *peers.UnconfirmedError.
func (r *Replica) Publish(
	p topics.Publish, quota *quotas.Quota, want peers.Confirmation, deadline clock.Instant,
	done func(peers.Receipt, error),
) {
	err := topics.ValidateTopic(p.Topic)
	if err == nil {
		err = r.validate(p, want)
	}
	if err == nil {
		err = cmp.Or(r.checkMember(), r.checkWaitLimits(p.Topic))
	}
	if err != nil {
		done(peers.Receipt{}, err)
		return
	}

	r.await(p.Topic, p.After, deadline, func(err error) {
		var d vclock.Dot
		if err = cmp.Or(err, r.checkMember()); err == nil {
			d, err = r.publish(p, quota)
		}
		if err != nil {
			done(peers.Receipt{}, err)
			return
		}
		r.pending = append(r.pending, &pending{p.Topic, d, p.After.Union(vclock.Dots(d)), want, deadline, done})
		if d.Actor != r.cfg.Actor && want != peers.Local {
			r.query(r.logs[p.Topic]) // peers acknowledge only to the original member
		}
	})

	r.advance()
}

func (r *Replica) checkMember() error {
	if r.nonMember() {
		return peers.ErrNotMember
	}
	return nil
}

func (r *Replica) nonMember() bool { return r.rules.On(rules.TopicMembers) && !r.member }

// PublishReserved publishes to a reserved topic. The message depends on all messages that this
// member has in the topic. A non-member stores it and replicates it after joining.
func (r *Replica) PublishReserved(topic string, payload []byte, at int64) (vclock.Dot, error) {
	if !isReserved(topic) {
		return vclock.Dot{}, leases.Invalidf("topic", topic, "a name that begins with %q", topics.ReservedPrefix)
	}

	p := topics.Publish{Topic: topic, Payload: payload, At: at}
	if l := r.logs[topic]; l != nil {
		p.After = truncateContext(l.has)
	}
	if err := r.validate(p, peers.Local); err != nil {
		return vclock.Dot{}, err
	}

	d, err := r.publish(p, nil)
	r.advance()
	return d, err
}

// validate checks p against the hard limits.
func (r *Replica) validate(p topics.Publish, want peers.Confirmation) error {
	invalid := func(field, value, expected string) error {
		return &leases.InvalidError{Field: field, Value: value, Want: expected}
	}
	if err := topics.ValidateName(p.Topic); err != nil {
		return err
	}

	switch {
	case len(p.Payload) > topics.MaxPayload:
		return &leases.ExhaustedError{Resource: "bytes in a message", Limit: topics.MaxPayload}
	case want > peers.All:
		return invalid("confirmation", fmt.Sprint(uint8(want)), "local, two-sites or all")
	case (p.ID.Publisher == [16]byte{}) != (p.ID.Count == 0) || p.ID.Count > vclock.MaxCounter:
		return invalid("id", fmt.Sprint(p.ID.Count), fmt.Sprintf("16 random bytes and a count of 1 to %d, or neither",
			uint64(vclock.MaxCounter)))
	case p.At < 0 || p.At > vclock.MaxCounter:
		return invalid("time", fmt.Sprint(p.At), "Unix milliseconds")
	}
	return r.validatePosition(p.Topic, p.After)
}

func (r *Replica) validatePosition(topic string, c vclock.Context) error {
	if c.Len() > topics.MaxContext {
		return leases.Invalidf("position", fmt.Sprintf("%d intervals", c.Len()),
			"at most %d; include only your latest message, or read the messages in the gaps", topics.MaxContext)
	}
	if n := maxCounter(c, r.cfg.Actor); n > r.counter(topic) {
		return leases.Invalidf("position", fmt.Sprintf("message %d from this member", n),
			"a position from topic %.40q, in which this member has accepted %d messages", topic, r.counter(topic))
	}
	return nil
}

// publish appends p or returns the dot of an existing copy. The caller has waited for p.After.
func (r *Replica) publish(p topics.Publish, quota *quotas.Quota) (vclock.Dot, error) {
	l := r.log(p.Topic)
	if d, ok := l.lookup(p.ID); r.rules.On(rules.TopicDeduplicate) && ok {
		return d, l.checkDuplicate(d, p)
	}

	m := &topics.Message{
		Topic: p.Topic, Dot: vclock.Dot{Actor: r.cfg.Actor, Counter: l.counter + 1},
		After: r.dependencies(l, p.After), ID: p.ID,
		Payload: bytes.Clone(p.Payload), Node: r.cfg.Self.Name, Site: r.cfg.Self.Site, At: p.At,
	}
	if err := r.checkLimits(l, m, quota); err != nil {
		return vclock.Dot{}, err
	}

	l.counter++
	r.add(m, 0)
	for _, o := range r.sortedPeers {
		if o.connected {
			o.push(record{m, r.now})
		}
	}
	return m.Dot, nil
}

// checkDuplicate rejects the reuse of an ID with a different payload.
func (l *log) checkDuplicate(d vclock.Dot, p topics.Publish) error {
	i := slices.IndexFunc(l.records, func(r record) bool { return r.Dot == d })
	if bytes.Equal(l.records[i].Payload, p.Payload) {
		return nil
	}
	return leases.Invalidf("count", p.ID.Count, "a count that this publisher has not used for a different message")
}

// dependencies returns After for a new message: the known dots in position, minus the intervals
// that every member has discarded. Those are not needed to order retained messages, and omitting
// them eventually removes old actors.
func (r *Replica) dependencies(l *log, position vclock.Context) vclock.Context {
	switch {
	case !r.rules.On(rules.TopicDependencies):
		return l.has
	case !r.rules.On(rules.TopicGaps):
		return fillGaps(position)
	}

	known := position.Minus(position.Minus(l.has))
	dropped := r.discardedByAll(l)
	if dropped.IsEmpty() {
		return known
	}

	var left []vclock.Interval
	for i := range known.All() {
		if !dropped.Covers(vclock.NewContext(i)) {
			left = append(left, i)
		}
	}
	return vclock.NewContext(left...)
}

// discardedByAll returns the dots that every member has discarded. Floors only grow, so the last
// report from a disconnected peer is still valid.
func (r *Replica) discardedByAll(l *log) vclock.Context {
	dropped := l.floor
	for _, p := range r.sortedPeers {
		v := p.views[l.topic]
		if v == nil || dropped.IsEmpty() {
			return vclock.Context{}
		}
		dropped = dropped.Minus(dropped.Minus(v.floor))
	}
	return dropped
}

// SetTotal replaces Config.Total for later publishes.
func (r *Replica) SetTotal(bytes uint64) { r.cfg.Total = bytes }

// TotalUse returns the use of Config.Total.
func (r *Replica) TotalUse() quotas.Use {
	return quotas.Use{
		Resource: "bytes in all topics", Used: int(r.bytes), Limit: int(r.cfg.Total),
		Flag: quotas.MemoryFlag("--topic-total-bytes", r.cfg.Total, topics.DefaultTotal),
	}
}

// checkLimits enforces the limits across all topics. A message can evict only from its own topic. A
// topic with no retained messages counts only against topics.MaxTopicNames.
func (r *Replica) checkLimits(l *log, m *topics.Message, q *quotas.Quota) error {
	if isReserved(l.topic) {
		return nil
	}
	if len(l.records) == 0 {
		known, kept, _ := r.countTopics(nil)
		if kept >= r.cfg.Topics {
			return &leases.ExhaustedError{Resource: "topics", Limit: uint64(r.cfg.Topics), Flag: "--max-topics"}
		}
		if l.has.IsEmpty() && known >= topics.MaxTopicNames {
			return &leases.ExhaustedError{Resource: quotas.TopicNames, Limit: topics.MaxTopicNames}
		}
	}

	total := r.bytes + size(m) - l.evictedBy(m)
	if total > r.cfg.Total && total > r.bytes {
		u := r.TotalUse()
		return &leases.ExhaustedError{Resource: u.Resource, Limit: r.cfg.Total, Flag: u.Flag}
	}
	if !q.Partial() || total <= r.bytes {
		return nil
	}

	known, kept, used := r.countTopics(q)
	err := q.Check(quotas.TopicBytes, used+int(total-r.bytes), int(r.cfg.Total))
	if len(l.records) == 0 {
		err = cmp.Or(err, q.Check(quotas.Topics, kept+1, r.cfg.Topics))
	}
	if l.has.IsEmpty() {
		err = cmp.Or(err, q.Check(quotas.TopicNames, known+1, topics.MaxTopicNames))
	}
	return err
}

// QuotaUse returns the use of topics under q's names.
func (r *Replica) QuotaUse(q *quotas.Quota) []quotas.Use {
	known, kept, used := r.countTopics(q)
	return []quotas.Use{
		q.Use(quotas.TopicNames, known, topics.MaxTopicNames), q.Use(quotas.Topics, kept, r.cfg.Topics),
		q.Use(quotas.TopicBytes, used, int(r.cfg.Total)),
	}
}

// countTopics counts the unreserved topics that ever had a message, those that retain one, and their
// bytes. It counts only q's names unless q is nil.
func (r *Replica) countTopics(q *quotas.Quota) (known, kept, used int) {
	for name, l := range r.logs {
		if isReserved(name) || l.has.IsEmpty() || q != nil && !q.Match(name) {
			continue
		}
		known, used = known+1, used+int(l.bytes)
		if len(l.records) > 0 {
			kept++
		}
	}
	return known, kept, used
}

func isReserved(topic string) bool { return strings.HasPrefix(topic, topics.ReservedPrefix) }

// advancePending completes the publishes that are confirmed or have timed out.
func (r *Replica) advancePending(touched map[string]bool) {
	all := r.pending
	r.pending = nil
	for _, p := range all {
		if !touched[p.topic] && r.now < p.deadline {
			r.pending = append(r.pending, p)
			continue
		}
		missing, ok := r.confirmed(p)
		switch receipt := (peers.Receipt{Dot: p.dot, Context: p.position, Confirmed: p.want, Missing: missing}); {
		case ok:
			p.done(receipt, nil)
		case r.now >= p.deadline:
			receipt.Confirmed = peers.Local
			p.done(receipt, &peers.UnconfirmedError{Receipt: receipt})
		default:
			r.pending = append(r.pending, p)
		}
	}
}

// confirmed returns the peers that lack the message, and whether enough peers have it.
func (r *Replica) confirmed(p *pending) (missing []string, ok bool) {
	var atPeer, multiSite, atRemoteSite bool
	for _, o := range r.sortedPeers {
		remote := o.Site != r.cfg.Self.Site
		multiSite = multiSite || remote
		if v := o.views[p.topic]; v == nil || !v.has.Has(p.dot) {
			missing = append(missing, o.Name)
			continue
		}
		atPeer = true
		atRemoteSite = atRemoteSite || remote
	}

	switch {
	case p.want == peers.Local:
		return missing, true
	case r.nonMember(): // the peer list may be incomplete
		return missing, false
	case p.want == peers.All:
		return missing, len(missing) == 0
	}
	return missing, len(missing) == 0 || atRemoteSite || atPeer && !multiSite
}
