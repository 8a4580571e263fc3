package checkpoints

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/coordd/coordd/vclock"
)

// Messages between two members. Each is one kind, then its fields, and nothing after
// them. The stream that carries them is ordered and drops nothing while it lasts.

// Bounds of messages.
const (
	// MaxMessage bounds a message in bytes. Only a state that is large itself comes near,
	// or a part of it: what carries more than one stays below maxBatch.
	MaxMessage = 8 << 20

	maxBatch   = 256 << 10
	maxMembers = 1024
	maxID      = 256 // bytes of a server id
	leastKey   = 4 + 1 + len(hash{})
)

type kind byte

const (
	_          kind = iota
	kindPush        // a key that a client has changed at the sender
	kindAck         // of pushes
	kindBegin       // an exchange; its sender is the one that begins it
	kindReply       // the other's
	kindKeys        // the beginner's, of the buckets that differ
	kindWant        // the other's: which of those it lacks
	kindGive        // states, the beginner's
	kindReturn      // states, the other's
	kindEnd         // the beginner has joined all
	kindDone        // the other has, too
	kindAsk         // for a key
	kindAnswer
)

func (k kind) String() string {
	words := [...]string{"nothing", "push", "ack", "begin", "reply", "keys", "want", "give", "return", "end", "done", "ask", "answer"}
	if int(k) < len(words) {
		return words[k]
	}
	return fmt.Sprintf("kind %d", byte(k))
}

// carried is a key's state on its way, or a part of it.
type carried struct {
	Key     Key
	Extent  extent
	Settled bool // the sender has nothing to drop of it that is not settled; not said of parts
	State   State
}

// known is a member as another one knows it.
type known struct {
	ID    string
	Fresh bool // see isFresh
}

// begin opens an exchange.
type begin struct {
	Era     hash
	Members []known // of the sender's configuration, by id
	Sums    [Buckets]hash
}

// reply tells which buckets differ.
type reply struct {
	Era     hash
	Members []known
	Differ  uint64 // by bit
}

// listed is a key in a list.
type listed struct {
	Key     Key
	Settled bool
	Hash    hash
}

// keys lists the sender's keys of the buckets that differ, from after the last key of the
// list before up to the last one of this, or to the end.
type keys struct {
	Listed []listed
	Last   bool
}

// ask wants a key's state.
type ask struct {
	ID  uint64
	Key Key
}

// answer is that of an ask.
type answer struct {
	ID      uint64
	Synced  bool
	Members []known
	Carried carried
}

func appendFlag(b []byte, flag bool) []byte {
	if flag {
		return append(b, 1)
	}
	return append(b, 0)
}

func (c carried) append(b []byte) []byte {
	b = append(AppendKey(b, c.Key), byte(c.Extent))
	if c.Extent == whole {
		b = appendFlag(b, c.Settled)
	}
	return AppendState(b, c.State)
}

func appendMembers(b []byte, all []known) []byte {
	b = binary.AppendUvarint(b, uint64(len(all)))
	for _, m := range all {
		b = appendFlag(appendString(b, m.ID), m.Fresh)
	}
	return b
}

func (m begin) encode() []byte {
	b := appendMembers(append([]byte{byte(kindBegin)}, m.Era[:]...), m.Members)
	for _, s := range m.Sums {
		b = append(b, s[:]...)
	}
	return b
}

func (m reply) encode() []byte {
	b := appendMembers(append([]byte{byte(kindReply)}, m.Era[:]...), m.Members)
	return binary.AppendUvarint(b, m.Differ)
}

func (m keys) encode() []byte {
	b := appendFlag([]byte{byte(kindKeys)}, m.Last)
	for _, l := range m.Listed {
		b = append(appendFlag(AppendKey(b, l.Key), l.Settled), l.Hash[:]...)
	}
	return b
}

// size is what a key takes in a list, at most.
func (l listed) size() int { return 4 + len(l.Key.Lease) + len(l.Key.Name) + 1 + len(l.Hash) }

// encodeWant has a bit for each key of a list.
func encodeWant(wanted []bool) []byte {
	b := make([]byte, 1+(len(wanted)+7)/8)
	b[0] = byte(kindWant)
	for i, w := range wanted {
		if w {
			b[1+i/8] |= 1 << (i % 8)
		}
	}
	return b
}

func (m ask) encode() []byte {
	return AppendKey(binary.AppendUvarint([]byte{byte(kindAsk)}, m.ID), m.Key)
}

func (m answer) encode() []byte {
	b := appendFlag(binary.AppendUvarint([]byte{byte(kindAnswer)}, m.ID), m.Synced)
	if b = appendMembers(b, m.Members); m.Carried.State.IsZero() {
		return b // nothing is known of the key
	}
	return m.Carried.append(b)
}

// reader reads a message's fields one after the other. After an error it reads zeros.
type reader struct {
	b   []byte
	err error
}

func (r *reader) fail(what string) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s", vclock.ErrMalformed, what)
	}
	r.b = nil
}

func (r *reader) flag() bool {
	if len(r.b) == 0 || r.b[0] > 1 {
		r.fail("flag")
		return false
	}
	f := r.b[0] == 1
	r.b = r.b[1:]
	return f
}

func (r *reader) extent() extent {
	if len(r.b) == 0 || r.b[0] > byte(last) {
		r.fail("extent")
		return whole
	}
	e := extent(r.b[0])
	r.b = r.b[1:]
	return e
}

func (r *reader) hash() (h hash) {
	if len(r.b) < len(h) {
		r.fail("hash")
		return h
	}
	h, r.b = hash(r.b), r.b[len(h):]
	return h
}

func (r *reader) number() uint64 {
	n, rest, err := vclock.ReadUvarint(r.b)
	if err != nil {
		r.fail("number")
		return 0
	}
	r.b = rest
	return n
}

func (r *reader) key() Key {
	k, rest, err := ReadKey(r.b)
	if err != nil {
		r.fail(err.Error())
		return Key{}
	}
	r.b = rest
	return k
}

func (r *reader) members() (all []known) {
	n := r.number()
	if n > maxMembers {
		r.fail(fmt.Sprintf("%d members, at most %d are allowed", n, maxMembers))
	}
	for ; n > 0 && r.err == nil; n-- {
		id, rest, err := readBytes(r.b, maxID)
		if err != nil || len(all) > 0 && all[len(all)-1].ID >= string(id) {
			r.fail("members")
			break
		}
		r.b = rest
		all = append(all, known{string(id), r.flag()})
	}
	return all
}

func (r *reader) carried() (c carried) {
	if c.Key, c.Extent = r.key(), r.extent(); c.Extent == whole {
		c.Settled = r.flag()
	}
	if r.err != nil {
		return c
	}
	s, rest, err := ReadState(r.b, DefaultLimits())
	switch {
	case err != nil:
		r.fail(err.Error())
	case s.IsZero():
		r.fail("state of nothing")
	default:
		c.State, r.b = s, rest
	}
	return c
}

// end is the error of what was read, or of what follows it.
func (r *reader) end() error {
	if r.err == nil && len(r.b) > 0 {
		r.fail("something follows")
	}
	return r.err
}

func readBegin(b []byte) (m begin, err error) {
	r := reader{b: b}
	m.Era, m.Members = r.hash(), r.members()
	for i := range m.Sums {
		m.Sums[i] = r.hash()
	}
	return m, r.end()
}

func readReply(b []byte) (m reply, err error) {
	r := reader{b: b}
	m.Era, m.Members, m.Differ = r.hash(), r.members(), r.number()
	return m, r.end()
}

func readKeys(b []byte) (m keys, err error) {
	r := reader{b: b}
	if m.Last = r.flag(); len(b) > maxBatch {
		r.fail("length")
	}
	m.Listed = make([]listed, 0, len(r.b)/leastKey)
	for r.err == nil && len(r.b) > 0 {
		m.Listed = append(m.Listed, listed{r.key(), r.flag(), r.hash()})
	}
	if len(m.Listed) == 0 && !m.Last {
		r.fail("no keys")
	}
	return m, r.end()
}

// readWant reads the bits for n keys.
func readWant(b []byte, n int) ([]bool, error) {
	wanted := make([]bool, n)
	for i := range wanted {
		wanted[i] = i/8 < len(b) && b[i/8]>>(i%8)&1 == 1
	}
	if !slices.Equal(encodeWant(wanted)[1:], b) {
		return nil, fmt.Errorf("%w: bits", vclock.ErrMalformed)
	}
	return wanted, nil
}

func readCarried(b []byte) (c carried, err error) {
	r := reader{b: b}
	c = r.carried()
	return c, r.end()
}

func readStates(b []byte) (all []carried, err error) {
	r := reader{b: b}
	for r.err == nil && len(r.b) > 0 {
		all = append(all, r.carried())
	}
	if len(all) == 0 {
		r.fail("no states")
	}
	return all, r.end()
}

func readAsk(b []byte) (m ask, err error) {
	r := reader{b: b}
	m.ID, m.Key = r.number(), r.key()
	return m, r.end()
}

func readAnswer(b []byte) (m answer, err error) {
	r := reader{b: b}
	m.ID, m.Synced, m.Members = r.number(), r.flag(), r.members()
	if r.err == nil && len(r.b) == 0 {
		return m, nil
	}
	m.Carried = r.carried()
	return m, r.end()
}

func readNumber(b []byte) (uint64, error) {
	r := reader{b: b}
	n := r.number()
	return n, r.end()
}

func readEra(b []byte) (hash, error) {
	r := reader{b: b}
	h := r.hash()
	return h, r.end()
}
