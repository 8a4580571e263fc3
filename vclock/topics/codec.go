package topics

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/coordd/coordd/vclock"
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
	*Message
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
	b = appendString(append(b, kindDigest), d.topic)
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
	b = appendString(append(b, kindRecords), s.topic)
	b = binary.AppendUvarint(b, uint64(len(s.aged)))
	for _, a := range s.aged {
		b = binary.AppendUvarint(b, uint64(a.age.Milliseconds()))
		b = appendMessage(b, a.Message)
	}
	return b
}

func (greeted) append(b []byte) []byte { return append(b, kindGreeted) }

// appendMessage leaves the topic out, which the frame names.
func appendMessage(b []byte, m *Message) []byte {
	b = m.After.AppendBinary(m.Dot.AppendBinary(b))
	b = binary.AppendUvarint(b, m.ID.Count)
	if m.ID.Count > 0 {
		b = append(b, m.ID.Publisher[:]...)
	}
	b = appendString(appendString(b, m.Node), m.Site)
	b = binary.AppendUvarint(b, uint64(m.At))
	return appendString(b, m.Payload)
}

func appendString[S string | []byte](b []byte, s S) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// most is how many bytes a message's encoding takes at most, about.
func most(m *Message) int {
	return len(m.Payload) + len(m.Node) + len(m.Site) + m.After.Len()*32 + 96
}

// decode reads all frames of what a member has sent.
func decode(b []byte) ([]frame, error) {
	if len(b) > MaxBatch {
		return nil, fmt.Errorf("%w: %d bytes, at most %d are allowed", ErrMalformed, len(b), MaxBatch)
	}
	d := decoder{b: b}
	var all []frame
	for len(d.b) > 0 && d.err == nil {
		kind := d.b[0]
		d.b = d.b[1:]
		switch kind {
		case kindDigest:
			all = append(all, d.digest())
		case kindRecords:
			all = append(all, d.records())
		case kindGreeted:
			all = append(all, greeted{})
		default:
			d.fail("a frame of kind %d", kind)
		}
	}
	return all, d.err
}

// decoder reads until the first error; after it, it returns zeros.
type decoder struct {
	b   []byte
	err error
}

func (d *decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = fmt.Errorf("%w: "+format, append([]any{ErrMalformed}, args...)...)
	}
	d.b = nil
}

func (d *decoder) digest() *digest {
	g := &digest{topic: d.topic(), has: d.context(), floor: d.context(), ask: d.number(vclock.MaxCounter), answer: d.number(vclock.MaxCounter)}
	flags := d.byte()
	switch {
	case d.err != nil:
	case flags&^flagsKnown != 0:
		d.fail("flags %x of a digest", flags)
	case !g.has.Covers(g.floor):
		d.fail("a floor beyond what is had")
	}
	g.want, g.end = flags&flagWant != 0, flags&flagEnd != 0
	return g
}

func (d *decoder) records() *records {
	s := &records{topic: d.topic()}
	n := d.number(MaxBatch)
	for i := uint64(0); i < n && d.err == nil; i++ {
		age := time.Duration(d.number(1<<42)) * time.Millisecond
		s.aged = append(s.aged, aged{d.message(s.topic), age})
	}
	return s
}

func (d *decoder) message(topic string) *Message {
	m := &Message{Topic: topic, Dot: d.dot(), After: d.context()}
	if m.ID.Count = d.number(vclock.MaxCounter); m.ID.Count > 0 {
		m.ID.Publisher = [16]byte(d.actor())
	}
	m.Node, m.Site = string(d.bytes(maxName)), string(d.bytes(maxName))
	m.At = int64(d.number(vclock.MaxCounter))
	m.Payload = append([]byte(nil), d.bytes(MaxPayload)...)
	for i := range m.After.All() {
		if i.Actor == m.Dot.Actor && i.To >= m.Dot.Counter && d.err == nil {
			d.fail("message %v is after %v:%d", m.Dot, i.Actor, i.To)
		}
	}
	if d.err == nil && m.ID.Count > 0 && m.ID.Publisher == [16]byte{} {
		d.fail("message %v has a count without a publisher", m.Dot)
	}
	return m
}

func (d *decoder) topic() string {
	name := string(d.bytes(MaxTopic))
	if d.err == nil && validateTopic(name) != nil {
		d.fail("topic %q", clip(name))
	}
	return name
}

func (d *decoder) bytes(most uint64) []byte {
	n := d.number(most)
	if n > uint64(len(d.b)) {
		d.fail("cut short")
		return nil
	}
	s := d.b[:n]
	d.b = d.b[n:]
	return s
}

func (d *decoder) byte() byte {
	if len(d.b) == 0 {
		d.fail("cut short")
		return 0
	}
	v := d.b[0]
	d.b = d.b[1:]
	return v
}

func (d *decoder) number(most uint64) uint64 {
	n, rest, err := vclock.ReadUvarint(d.b)
	if err != nil || n > most {
		d.fail("a number of at most %d was expected", most)
		return 0
	}
	d.b = rest
	return n
}

func (d *decoder) dot() vclock.Dot {
	v, rest, err := vclock.ReadDot(d.b)
	if err != nil || v.Actor.IsZero() {
		d.fail("dot")
		return vclock.Dot{}
	}
	d.b = rest
	return v
}

func (d *decoder) actor() vclock.Actor {
	v, rest, err := vclock.ReadActor(d.b)
	if err != nil {
		d.fail("cut short")
		return vclock.Actor{}
	}
	d.b = rest
	return v
}

func (d *decoder) context() vclock.Context {
	v, rest, err := vclock.ReadContext(d.b, MaxContext)
	if err != nil {
		d.fail("%v", err)
		return vclock.Context{}
	}
	d.b = rest
	return v
}

// firsts is c, or as much of it as a digest carries. To tell less than there is makes
// others send or keep more, and is never wrong.
func firsts(c vclock.Context) vclock.Context {
	if c.Len() <= MaxContext {
		return c
	}
	var some []vclock.Interval
	for i := range c.All() {
		if len(some) < MaxContext {
			some = append(some, i)
		}
	}
	return vclock.NewContext(some...)
}
