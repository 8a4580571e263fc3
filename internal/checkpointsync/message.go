package checkpointsync

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/coordd/coordd/internal/binenc"
	"github.com/coordd/coordd/vclock"
	"github.com/coordd/coordd/vclock/checkpoints"
)

// Messages between two members. Each is one kind, then its fields, and nothing after
// them. The stream that carries them is ordered and drops nothing while it lasts.

// Bounds of messages.
const (
	// maxMessage bounds a message in bytes. Only a state that is large itself comes near,
	// or a part of it: what carries more than one stays below maxBatch.
	maxMessage = 8 << 20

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
	Key     checkpoints.Key
	Extent  extent
	Settled bool // the sender has nothing to drop of it that is not settled; not said of parts
	State   checkpoints.State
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
	Sums    [numBuckets]hash
}

// reply tells which buckets differ.
type reply struct {
	Era     hash
	Members []known
	Differ  uint64 // by bit
}

// listed is a key in a list.
type listed struct {
	Key     checkpoints.Key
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
	Key checkpoints.Key
}

// answer is that of an ask.
type answer struct {
	ID      uint64
	Synced  bool
	Members []known
	Carried carried
}

func (c carried) append(b []byte) []byte {
	b = append(AppendKey(b, c.Key), byte(c.Extent))
	if c.Extent == whole {
		b = binenc.AppendBool(b, c.Settled)
	}
	return AppendState(b, c.State)
}

func appendMembers(b []byte, all []known) []byte {
	b = binary.AppendUvarint(b, uint64(len(all)))
	for _, m := range all {
		b = binenc.AppendBool(binenc.AppendBytes(b, m.ID), m.Fresh)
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
	b := binenc.AppendBool([]byte{byte(kindKeys)}, m.Last)
	for _, l := range m.Listed {
		b = append(binenc.AppendBool(AppendKey(b, l.Key), l.Settled), l.Hash[:]...)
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
	b := binenc.AppendBool(binary.AppendUvarint([]byte{byte(kindAnswer)}, m.ID), m.Synced)
	if b = appendMembers(b, m.Members); m.Carried.State.IsZero() {
		return b // nothing is known of the key
	}
	return m.Carried.append(b)
}

func (r *reader) hash() (h hash) {
	copy(h[:], r.Fixed("hash", len(h)))
	return h
}

func (r *reader) members() (all []known) {
	for n := r.Uvarint("member count", maxMembers); n > 0 && r.Err() == nil; n-- {
		id := r.String("member ID", maxID)
		if len(all) > 0 && all[len(all)-1].ID >= id {
			r.Failf("members are out of order")
		}
		all = append(all, known{id, r.Bool("flag")})
	}
	return all
}

func (r *reader) carried() (c carried) {
	if c.Key, c.Extent = r.key(), extent(r.Uvarint("extent", uint64(last))); c.Extent == whole {
		c.Settled = r.Bool("flag")
	}
	if c.State = r.state(DefaultDecodeLimits()); c.State.IsZero() {
		r.Failf("empty state")
	}
	return c
}

func readBegin(b []byte) (m begin, err error) {
	r := newReader(b)
	m.Era, m.Members = r.hash(), r.members()
	for i := range m.Sums {
		m.Sums[i] = r.hash()
	}
	return m, r.Finish()
}

func readReply(b []byte) (m reply, err error) {
	r := newReader(b)
	m.Era, m.Members, m.Differ = r.hash(), r.members(), r.Uvarint("number", math.MaxUint64)
	return m, r.Finish()
}

func readKeys(b []byte) (m keys, err error) {
	r := newReader(b)
	if m.Last = r.Bool("flag"); len(b) > maxBatch {
		r.Failf("key list is too long")
	}
	m.Listed = make([]listed, 0, r.Len()/leastKey)
	for r.Len() > 0 {
		m.Listed = append(m.Listed, listed{r.key(), r.Bool("flag"), r.hash()})
	}
	if len(m.Listed) == 0 && !m.Last {
		r.Failf("no keys")
	}
	return m, r.Finish()
}

// readWant reads the bits for n keys.
func readWant(b []byte, n int) ([]bool, error) {
	wanted := make([]bool, n)
	for i := range wanted {
		wanted[i] = i/8 < len(b) && b[i/8]>>(i%8)&1 == 1
	}
	if !slices.Equal(encodeWant(wanted)[1:], b) {
		return nil, fmt.Errorf("%w: invalid key bitmap", vclock.ErrMalformed)
	}
	return wanted, nil
}

func readCarried(b []byte) (c carried, err error) {
	r := newReader(b)
	c = r.carried()
	return c, r.Finish()
}

func readStates(b []byte) (all []carried, err error) {
	r := newReader(b)
	for r.Len() > 0 {
		all = append(all, r.carried())
	}
	if len(all) == 0 {
		r.Failf("no states")
	}
	return all, r.Finish()
}

func readAsk(b []byte) (m ask, err error) {
	r := newReader(b)
	m.ID, m.Key = r.Uvarint("number", math.MaxUint64), r.key()
	return m, r.Finish()
}

func readAnswer(b []byte) (m answer, err error) {
	r := newReader(b)
	m.ID, m.Synced, m.Members = r.Uvarint("number", math.MaxUint64), r.Bool("flag"), r.members()
	if r.Err() == nil && r.Len() == 0 {
		return m, nil
	}
	m.Carried = r.carried()
	return m, r.Finish()
}

func readNumber(b []byte) (uint64, error) {
	r := newReader(b)
	n := r.Uvarint("number", math.MaxUint64)
	return n, r.Finish()
}

func readEra(b []byte) (hash, error) {
	r := newReader(b)
	h := r.hash()
	return h, r.Finish()
}
