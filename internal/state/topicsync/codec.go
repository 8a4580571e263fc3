package topicsync

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/topics"
)

// ErrMalformed means that a peer sent an invalid frame.
var ErrMalformed = errors.New("malformed")

const (
	maxBatch  = 256 << 10                // bytes sent to a peer at a time
	maxName   = 255                      // bytes in a member or site name
	maxTopics = 8 * topics.MaxTopicNames // per peer; partitioned members may each reach the limit
)

// A batch is a sequence of frames. Each frame is a kind byte followed by its fields, encoded as in
// package binenc.
type frame interface{ append(b []byte) []byte }

const (
	kindDigest byte = iota + 1
	kindRecords
	kindInitDone
	kindInitDoneIntact
)

// digest summarizes a member's copy of a topic.
type digest struct {
	topic      string
	has, floor vclock.Context // has covers floor
	query      uint64         // if not 0, requests a digest in response
	response   uint64         // the latest query that this digest responds to, or 0
	want       bool           // requests the records that are not in has
	end        bool           // ends the response to a pull
	compaction compaction     // sent on a new stream and after each change; otherwise zero
}

// records carries messages in log order.
type records struct {
	topic    string
	messages []agedMessage
}

// agedMessage is a message and the time since a member first accepted it.
type agedMessage struct {
	*topics.Message
	age time.Duration // in whole milliseconds
}

// initDone follows the digests of all topics at the start of a stream.
type initDone struct {
	intact bool // see Replica.intact
}

const (
	flagWant byte = 1 << iota
	flagEnd
	flagCompaction
	flagsKnown = flagWant | flagEnd | flagCompaction
)

func (d *digest) append(b []byte) []byte {
	b = binenc.AppendBytes(append(b, kindDigest), d.topic)
	b = d.floor.AppendBinary(d.has.AppendBinary(b))
	b = binary.AppendUvarint(binary.AppendUvarint(b, d.query), d.response)
	var flags byte
	if d.want {
		flags |= flagWant
	}
	if d.end {
		flags |= flagEnd
	}
	if d.compaction.round == 0 {
		return append(b, flags)
	}
	return d.compaction.append(append(b, flags|flagCompaction))
}

func (c *compaction) append(b []byte) []byte {
	b = binary.AppendUvarint(b, c.round)
	b = c.seen.AppendBinary(b)
	for _, dots := range c.stages {
		b = dots.AppendBinary(b)
	}
	return b
}

func (s *records) append(b []byte) []byte {
	b = binenc.AppendBytes(append(b, kindRecords), s.topic)
	b = binary.AppendUvarint(b, uint64(len(s.messages)))
	for _, a := range s.messages {
		b = binary.AppendUvarint(b, uint64(a.age.Milliseconds()))
		b = AppendMessage(b, a.Message)
	}
	return b
}

func (i initDone) append(b []byte) []byte {
	if i.intact {
		return append(b, kindInitDoneIntact)
	}
	return append(b, kindInitDone)
}

// AppendMessage appends the encoding of m, which omits the topic.
func AppendMessage(b []byte, m *topics.Message) []byte {
	b = m.After.AppendBinary(m.Dot.AppendBinary(b))
	b = binary.AppendUvarint(b, m.ID.Count)
	if m.ID.Count > 0 {
		b = append(b, m.ID.Publisher[:]...)
	}
	b = binenc.AppendBytes(binenc.AppendBytes(b, m.Node), m.Site)
	b = binary.AppendUvarint(b, uint64(m.At))
	return binenc.AppendBytes(b, m.Payload)
}

// maxEncodedSize returns an upper limit on the encoded size of m.
func maxEncodedSize(m *topics.Message) int {
	return len(m.Payload) + len(m.Node) + len(m.Site) + m.After.Len()*32 + 96
}

// decode returns the frames of a batch.
func decode(b []byte) ([]frame, error) {
	if len(b) > maxBatch {
		return nil, fmt.Errorf("%w: batch of %d bytes exceeds the limit of %d", ErrMalformed, len(b), maxBatch)
	}

	d := decoder{binenc.NewReader(b, ErrMalformed)}
	var all []frame
	for d.Len() > 0 {
		switch kind := d.Byte("kind"); kind {
		case kindDigest:
			all = append(all, d.digest())
		case kindRecords:
			all = append(all, d.records())
		case kindInitDone, kindInitDoneIntact:
			all = append(all, initDone{intact: kind == kindInitDoneIntact})
		default:
			d.Failf("unknown frame kind %d", kind)
		}
	}
	return all, d.Err()
}

// decoder adds this package's field types to binenc.Reader.
type decoder struct{ binenc.Reader }

func (d *decoder) digest() *digest {
	g := &digest{topic: d.topic(), has: d.context(), floor: d.context()}
	g.query, g.response = d.Uvarint("query", vclock.MaxCounter), d.Uvarint("response", vclock.MaxCounter)
	flags := d.Byte("flags")
	switch {
	case flags&^flagsKnown != 0:
		d.Failf("unknown digest flags %x", flags)
	case !g.has.Covers(g.floor):
		d.Failf("digest floor contains unseen dots")
	}

	g.want = flags&flagWant != 0
	g.end = flags&flagEnd != 0
	if flags&flagCompaction != 0 {
		g.compaction = d.compaction()
	}
	return g
}

func (d *decoder) compaction() compaction {
	c := compaction{round: d.Uvarint("round", vclock.MaxCounter), seen: d.context()}
	if c.round == 0 || c.seen.IsEmpty() {
		d.Failf("compaction is empty")
	}

	for i := range c.stages {
		c.stages[i] = d.context()
		if c.stages[i].Len() > maxRoundIntervals {
			d.Failf("compaction stage has more than %d intervals", maxRoundIntervals)
		}
	}
	return c
}

func (d *decoder) records() *records {
	s := &records{topic: d.topic()}
	n := d.Uvarint("record count", maxBatch)
	for i := uint64(0); i < n && d.Err() == nil; i++ {
		age := time.Duration(d.Uvarint("age", 1<<42)) * time.Millisecond
		s.messages = append(s.messages, agedMessage{d.message(s.topic), age})
	}
	return s
}

func (d *decoder) message(topic string) *topics.Message {
	m := &topics.Message{Topic: topic, Dot: binenc.Read(&d.Reader, vclock.ReadDot), After: d.context()}
	if m.Dot.Actor.IsZero() {
		d.Failf("message has no actor")
	}

	m.ID.Count = d.Uvarint("count", vclock.MaxCounter)
	if m.ID.Count > 0 {
		copy(m.ID.Publisher[:], d.Fixed("publisher", len(m.ID.Publisher)))
	}

	m.Node, m.Site = d.String("node", maxName), d.String("site", maxName)
	m.At = int64(d.Uvarint("time", vclock.MaxCounter))
	m.Payload = append([]byte(nil), d.Bytes("payload", topics.MaxPayload)...)
	for i := range m.After.All() {
		if i.Actor == m.Dot.Actor && i.To >= m.Dot.Counter {
			d.Failf("message %v cannot depend on %v:%d", m.Dot, i.Actor, i.To)
		}
	}
	if m.ID.Count > 0 && m.ID.Publisher == [16]byte{} {
		d.Failf("message %v has a count without a publisher", m.Dot)
	}
	return m
}

func (d *decoder) topic() string {
	name := d.String("topic", topics.MaxTopic)
	if topics.ValidateName(name) != nil {
		d.Failf("invalid topic %.40q", name)
	}
	return name
}

func (d *decoder) context() vclock.Context {
	return binenc.Read(&d.Reader, func(b []byte) (vclock.Context, []byte, error) {
		return vclock.ReadContext(b, topics.MaxContext)
	})
}

// truncateContext limits c to what a digest can carry. Underreporting is safe: it only makes peers
// send or retain more.
func truncateContext(c vclock.Context) vclock.Context { return firstIntervals(c, topics.MaxContext) }

func firstIntervals(c vclock.Context, n int) vclock.Context {
	if c.Len() <= n {
		return c
	}
	var kept []vclock.Interval
	for i := range c.All() {
		if len(kept) < n {
			kept = append(kept, i)
		}
	}
	return vclock.NewContext(kept...)
}
