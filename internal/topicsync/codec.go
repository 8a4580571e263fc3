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

// What members send each other is a sequence of frames, each a kind and its fields.
// Numbers are the shortest unsigned varints; strings carry their length before them.
// Whatever else is read is ErrMalformed.
type frame interface{ append(b []byte) []byte }

const (
	kindDigest byte = iota + 1
	kindRecords
	kindGreeted
)

// digest tells what a member has of a topic.
type digest struct {
	topic      string
	has, floor vclock.Context // the floor is in has
	ask        uint64         // asks to be told the same, under this number; 0: does not
	answer     uint64         // the newest number that it was asked under; 0: none
	want       bool           // asks for the records that it lacks
	end        bool           // of what was wanted
}

// records are some of a member's log, in its order.
type records struct {
	topic string
	aged  []aged
}

// aged is a message and for how long members have had it.
type aged struct {
	*topics.Message
	age time.Duration // in whole milliseconds
}

// greeted ends what a member tells at the opening of a stream: the digest of each of
// its topics.
type greeted struct{}

const (
	flagWant byte = 1 << iota
	flagEnd
	flagsKnown = flagWant | flagEnd
)

func (d *digest) append(b []byte) []byte {
	b = binenc.AppendBytes(append(b, kindDigest), d.topic)
	b = d.floor.AppendBinary(d.has.AppendBinary(b))
	b = binary.AppendUvarint(binary.AppendUvarint(b, d.ask), d.answer)
	var flags byte
	if d.want {
		flags |= flagWant
	}
	if d.end {
		flags |= flagEnd
	}
	return append(b, flags)
}

func (s *records) append(b []byte) []byte {
	b = binenc.AppendBytes(append(b, kindRecords), s.topic)
	b = binary.AppendUvarint(b, uint64(len(s.aged)))
	for _, a := range s.aged {
		b = binary.AppendUvarint(b, uint64(a.age.Milliseconds()))
		b = appendMessage(b, a.Message)
	}
	return b
}

func (greeted) append(b []byte) []byte { return append(b, kindGreeted) }

// appendMessage leaves the topic out, which the frame names.
func appendMessage(b []byte, m *topics.Message) []byte {
	b = m.After.AppendBinary(m.Dot.AppendBinary(b))
	b = binary.AppendUvarint(b, m.ID.Count)
	if m.ID.Count > 0 {
		b = append(b, m.ID.Publisher[:]...)
	}
	b = binenc.AppendBytes(binenc.AppendBytes(b, m.Node), m.Site)
	b = binary.AppendUvarint(b, uint64(m.At))
	return binenc.AppendBytes(b, m.Payload)
}

// most is how many bytes a message's encoding takes at most, about.
func most(m *topics.Message) int {
	return len(m.Payload) + len(m.Node) + len(m.Site) + m.After.Len()*32 + 96
}

// decode reads all frames of what a member has sent.
func decode(b []byte) ([]frame, error) {
	if len(b) > maxBatch {
		return nil, fmt.Errorf("%w: %d bytes, at most %d are allowed", ErrMalformed, len(b), maxBatch)
	}
	d := decoder{binenc.NewReader(b, ErrMalformed)}
	var all []frame
	for d.Len() > 0 {
		switch kind := d.Byte("kind"); kind {
		case kindDigest:
			all = append(all, d.digest())
		case kindRecords:
			all = append(all, d.records())
		case kindGreeted:
			all = append(all, greeted{})
		default:
			d.Failf("a frame of kind %d", kind)
		}
	}
	return all, d.Err()
}

// decoder adds this package's field types to binenc.Reader.
type decoder struct{ binenc.Reader }

func (d *decoder) digest() *digest {
	g := &digest{topic: d.topic(), has: d.context(), floor: d.context()}
	g.ask, g.answer = d.Uvarint("query", vclock.MaxCounter), d.Uvarint("response", vclock.MaxCounter)
	flags := d.Byte("flags")
	switch {
	case flags&^flagsKnown != 0:
		d.Failf("flags %x of a digest", flags)
	case !g.has.Covers(g.floor):
		d.Failf("a floor beyond what is had")
	}
	g.want, g.end = flags&flagWant != 0, flags&flagEnd != 0
	return g
}

func (d *decoder) records() *records {
	s := &records{topic: d.topic()}
	n := d.Uvarint("record count", maxBatch)
	for i := uint64(0); i < n && d.Err() == nil; i++ {
		age := time.Duration(d.Uvarint("age", 1<<42)) * time.Millisecond
		s.aged = append(s.aged, aged{d.message(s.topic), age})
	}
	return s
}

func (d *decoder) message(topic string) *topics.Message {
	m := &topics.Message{Topic: topic, Dot: binenc.Read(&d.Reader, vclock.ReadDot), After: d.context()}
	if m.Dot.Actor.IsZero() {
		d.Failf("message has no actor")
	}
	if m.ID.Count = d.Uvarint("count", vclock.MaxCounter); m.ID.Count > 0 {
		copy(m.ID.Publisher[:], d.Fixed("publisher", len(m.ID.Publisher)))
	}
	m.Node, m.Site = d.String("node", maxName), d.String("site", maxName)
	m.At = int64(d.Uvarint("time", vclock.MaxCounter))
	m.Payload = append([]byte(nil), d.Bytes("payload", topics.MaxPayload)...)
	for i := range m.After.All() {
		if i.Actor == m.Dot.Actor && i.To >= m.Dot.Counter {
			d.Failf("message %v is after %v:%d", m.Dot, i.Actor, i.To)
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
		d.Failf("topic %.40q", name)
	}
	return name
}

func (d *decoder) context() vclock.Context {
	return binenc.Read(&d.Reader, func(b []byte) (vclock.Context, []byte, error) {
		return vclock.ReadContext(b, topics.MaxContext)
	})
}

// firsts is c, or as much of it as a digest carries. To tell less than there is makes
// others send or keep more, and is never wrong.
func firsts(c vclock.Context) vclock.Context {
	if c.Len() <= topics.MaxContext {
		return c
	}
	var some []vclock.Interval
	for i := range c.All() {
		if len(some) < topics.MaxContext {
			some = append(some, i)
		}
	}
	return vclock.NewContext(some...)
}
