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

// A message is a kind byte followed by its fields. Streams deliver messages reliably and in order
// until they close.

const (
	// maxMessage limits a message in bytes. Only a message with a single state can exceed maxBatch.
	maxMessage = 8 << 20

	maxBatch   = 256 << 10
	maxMembers = 1024
	maxID      = 256 // bytes in a server ID
	minKeySize = 4 + 1 + len(hash{})
)

type kind byte

const (
	_         kind = iota
	kindPush       // a key that a client changed
	kindAck        // acknowledges pushes
	kindBegin      // kindBegin to kindDone make up an exchange; see exchange.go
	kindReply
	kindKeys
	kindWant
	kindGive
	kindReturn
	kindEnd
	kindDone
	kindQuery // reads one key
	kindResponse
)

func (k kind) String() string {
	names := [...]string{
		"none", "push", "ack", "begin", "reply", "keys", "want", "give", "return", "end", "done", "query", "response",
	}
	if int(k) < len(names) {
		return names[k]
	}
	return fmt.Sprintf("kind %d", byte(k))
}

// keyState is the state of a key, or part of it, in a message.
type keyState struct {
	Key    checkpoints.Key
	Extent extent
	Stable bool // the sender has no unstable garbage; set only for whole states
	State  checkpoints.State
}

// memberInfo is an entry in the sender's member list.
type memberInfo struct {
	ID      string
	New     bool // see isNew
	Durable bool // the member has a disk; set only in the sender's own entry
}

// Bits in the encoding of a memberInfo.
const (
	flagNew = 1 << iota
	flagDurable
)

type begin struct {
	Gen     hash
	Members []memberInfo // sorted by ID
	Sums    [numBuckets]hash
}

type reply struct {
	Gen     hash
	Members []memberInfo
	Differ  uint64 // bitmap of the buckets that differ
}

type keySummary struct {
	Key    checkpoints.Key
	Stable bool
	Hash   hash
}

// keyPage lists the sender's keys in the differing buckets. It covers the range from the previous
// page to its last key, or to the end if Last is set.
type keyPage struct {
	Keys []keySummary
	Last bool
}

// query requests the state of a key.
type query struct {
	ID  uint64
	Key checkpoints.Key
}

type response struct {
	ID      uint64
	Synced  bool
	Members []memberInfo
	Result  keyState
}

func (s keyState) append(b []byte) []byte {
	b = append(AppendKey(b, s.Key), byte(s.Extent))
	if s.Extent == whole {
		b = binenc.AppendBool(b, s.Stable)
	}
	return AppendState(b, s.State)
}

func appendMembers(b []byte, all []memberInfo) []byte {
	b = binary.AppendUvarint(b, uint64(len(all)))
	for _, m := range all {
		var flags byte
		if m.New {
			flags |= flagNew
		}
		if m.Durable {
			flags |= flagDurable
		}
		b = append(binenc.AppendBytes(b, m.ID), flags)
	}
	return b
}

func (m begin) encode() []byte {
	b := appendMembers(append([]byte{byte(kindBegin)}, m.Gen[:]...), m.Members)
	for _, s := range m.Sums {
		b = append(b, s[:]...)
	}
	return b
}

func (m reply) encode() []byte {
	b := appendMembers(append([]byte{byte(kindReply)}, m.Gen[:]...), m.Members)
	return binary.AppendUvarint(b, m.Differ)
}

func (m keyPage) encode() []byte {
	b := binenc.AppendBool([]byte{byte(kindKeys)}, m.Last)
	for _, l := range m.Keys {
		b = append(binenc.AppendBool(AppendKey(b, l.Key), l.Stable), l.Hash[:]...)
	}
	return b
}

// size returns an upper limit on the encoded size.
func (s keySummary) size() int { return 4 + len(s.Key.Lease) + len(s.Key.Name) + 1 + len(s.Hash) }

// encodeWant encodes one bit for each key in a page.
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

func (m query) encode() []byte {
	return AppendKey(binary.AppendUvarint([]byte{byte(kindQuery)}, m.ID), m.Key)
}

func (m response) encode() []byte {
	b := binenc.AppendBool(binary.AppendUvarint([]byte{byte(kindResponse)}, m.ID), m.Synced)
	b = appendMembers(b, m.Members)
	if m.Result.State.IsZero() {
		return b // unknown key
	}
	return m.Result.append(b)
}

func (r *reader) hash() (h hash) {
	copy(h[:], r.Fixed("hash", len(h)))
	return h
}

func (r *reader) members() (all []memberInfo) {
	for n := r.Uvarint("member count", maxMembers); n > 0 && r.Err() == nil; n-- {
		id := r.String("member ID", maxID)
		if len(all) > 0 && all[len(all)-1].ID >= id {
			r.Failf("members are out of order")
		}
		flags := r.Uvarint("flags", flagNew|flagDurable)
		all = append(all, memberInfo{id, flags&flagNew != 0, flags&flagDurable != 0})
	}
	return all
}

func (r *reader) keyState() (c keyState) {
	c.Key, c.Extent = r.key(), extent(r.Uvarint("extent", uint64(last)))
	if c.Extent == whole {
		c.Stable = r.Bool("flag")
	}
	c.State = r.state(DefaultDecodeLimits())
	if c.State.IsZero() {
		r.Failf("empty state")
	}
	return c
}

func readBegin(b []byte) (m begin, err error) {
	r := newReader(b)
	m.Gen, m.Members = r.hash(), r.members()
	for i := range m.Sums {
		m.Sums[i] = r.hash()
	}
	return m, r.Finish()
}

func readReply(b []byte) (m reply, err error) {
	r := newReader(b)
	m.Gen, m.Members, m.Differ = r.hash(), r.members(), r.Uvarint("number", math.MaxUint64)
	return m, r.Finish()
}

func readKeys(b []byte) (m keyPage, err error) {
	r := newReader(b)
	m.Last = r.Bool("flag")
	if len(b) > maxBatch {
		r.Failf("key list is too long")
	}

	m.Keys = make([]keySummary, 0, r.Len()/minKeySize)
	for r.Len() > 0 {
		m.Keys = append(m.Keys, keySummary{r.key(), r.Bool("flag"), r.hash()})
	}
	if len(m.Keys) == 0 && !m.Last {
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

func readKeyState(b []byte) (c keyState, err error) {
	r := newReader(b)
	c = r.keyState()
	return c, r.Finish()
}

func readStates(b []byte) (all []keyState, err error) {
	r := newReader(b)
	for r.Len() > 0 {
		all = append(all, r.keyState())
	}
	if len(all) == 0 {
		r.Failf("no states")
	}
	return all, r.Finish()
}

func readQuery(b []byte) (m query, err error) {
	r := newReader(b)
	m.ID, m.Key = r.Uvarint("number", math.MaxUint64), r.key()
	return m, r.Finish()
}

func readResponse(b []byte) (m response, err error) {
	r := newReader(b)
	m.ID, m.Synced, m.Members = r.Uvarint("number", math.MaxUint64), r.Bool("flag"), r.members()
	if r.Err() == nil && r.Len() == 0 {
		return m, nil
	}
	m.Result = r.keyState()
	return m, r.Finish()
}

func readNumber(b []byte) (uint64, error) {
	r := newReader(b)
	n := r.Uvarint("number", math.MaxUint64)
	return n, r.Finish()
}

func readGeneration(b []byte) (hash, error) {
	r := newReader(b)
	h := r.hash()
	return h, r.Finish()
}
