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

// This file defines the messages that members send each other to replicate checkpoints. They belong
// to three conversations: pushes deliver a client's write (peer.go), an exchange compares all keys
// and repairs the differences (exchange.go), and queries serve a client's read (read.go).
//
// A message is a kind byte followed by its fields. Streams deliver messages reliably and in order
// until they close. The encode methods return a whole message. The read functions take what follows
// the kind byte, and their errors match vclock.ErrMalformed.

const (
	// maxMessage limits a message in bytes. Only a message with a single state can exceed maxBatch.
	maxMessage = 8 << 20

	maxBatch   = 256 << 10 // bytes in a message with several keys or states
	maxMembers = 1024      // entries in a member list
	maxID      = 256       // bytes in a server ID
)

// kind is the first byte of a message. Each constant's comment says what follows that byte.
type kind byte

const (
	_ kind = iota

	kindPush // the keyState of a key that a client changed
	kindAck  // the number of pushes received on this stream

	kindBegin  // a begin
	kindReply  // a reply
	kindKeys   // a keyPage
	kindWant   // one bit for each key in the last keyPage
	kindGive   // one or more of the initiator's keyStates
	kindReturn // one or more of the responder's keyStates
	kindEnd    // the initiator's generation
	kindDone   // nothing

	kindQuery    // a query
	kindResponse // a response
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
	Stable bool // the sender has no unstable garbage in it (see compact.go); set only for whole states
	State  checkpoints.State
}

// memberInfo is an entry in the sender's member list, which is sorted by ID. The list lets the
// receiver notice that the two disagree on the configuration (see member.go).
type memberInfo struct {
	ID      string
	New     bool // some member may not know of it yet
	Durable bool // the member has a disk; set only in the sender's own entry
}

// Bits in the encoding of a memberInfo.
const (
	flagNew = 1 << iota
	flagDurable
)

// begin starts an exchange.
type begin struct {
	Gen     hash // the sender's generation, which identifies the members and their processes
	Members []memberInfo
	Sums    [numBuckets]hash // one hash over the keys in each bucket
}

// reply responds to a begin.
type reply struct {
	Gen     hash // as in begin
	Members []memberInfo
	Differ  bucketSet // the buckets whose sums differ
}

// keyPage lists the sender's keys in the differing buckets. It covers the range from the previous
// page to its last key, or to the end if Last is set.
type keyPage struct {
	Keys []keySummary
	Last bool
}

// keySummary lets the receiver tell whether its state of a key differs from the sender's.
type keySummary struct {
	Key    checkpoints.Key
	Stable bool // as in keyState
	Hash   hash
}

// summaryOverhead is the most that an encoded keySummary adds to its two names: up to two bytes for
// the length of each, the flag and the hash.
const summaryOverhead = 2*2 + 1 + len(hash{})

// size returns an upper limit on the encoded size.
func (s keySummary) size() int { return summaryOverhead + len(s.Key.Lease) + len(s.Key.Name) }

// query requests the state of a key.
type query struct {
	ID  uint64 // identifies the sender's read
	Key checkpoints.Key
}

// response responds to a query. A large state takes several responses.
type response struct {
	ID      uint64 // of the query
	Synced  bool   // see Replica.Synced
	Members []memberInfo
	Result  keyState // omitted, and zero when decoded, if the sender does not have the key
}

func (ks keyState) append(b []byte) []byte {
	b = AppendKey(b, ks.Key)
	b = append(b, byte(ks.Extent))
	if ks.Extent == extentWhole {
		b = binenc.AppendBool(b, ks.Stable)
	}
	return AppendState(b, ks.State)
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

		b = binenc.AppendBytes(b, m.ID)
		b = append(b, flags)
	}
	return b
}

func (m begin) encode() []byte {
	b := []byte{byte(kindBegin)}
	b = append(b, m.Gen[:]...)
	b = appendMembers(b, m.Members)
	for _, sum := range m.Sums {
		b = append(b, sum[:]...)
	}
	return b
}

func (m reply) encode() []byte {
	b := []byte{byte(kindReply)}
	b = append(b, m.Gen[:]...)
	b = appendMembers(b, m.Members)
	return binary.AppendUvarint(b, uint64(m.Differ))
}

func (m keyPage) encode() []byte {
	b := []byte{byte(kindKeys)}
	b = binenc.AppendBool(b, m.Last)
	for _, summary := range m.Keys {
		b = AppendKey(b, summary.Key)
		b = binenc.AppendBool(b, summary.Stable)
		b = append(b, summary.Hash[:]...)
	}
	return b
}

// encodeWant encodes one bit for each key in a page, starting with the lowest bit of each byte.
func encodeWant(wanted []bool) []byte {
	b := make([]byte, 1+(len(wanted)+7)/8)
	b[0] = byte(kindWant)

	bitmap := b[1:]
	for i, want := range wanted {
		if want {
			bitmap[i/8] |= 1 << (i % 8)
		}
	}
	return b
}

func (m query) encode() []byte {
	b := []byte{byte(kindQuery)}
	b = binary.AppendUvarint(b, m.ID)
	return AppendKey(b, m.Key)
}

func (m response) encode() []byte {
	b := []byte{byte(kindResponse)}
	b = binary.AppendUvarint(b, m.ID)
	b = binenc.AppendBool(b, m.Synced)
	b = appendMembers(b, m.Members)
	if m.Result.State.IsZero() {
		return b
	}
	return m.Result.append(b)
}

func (r *reader) number() uint64 { return r.Uvarint("number", math.MaxUint64) }

func (r *reader) hash() hash {
	var h hash
	copy(h[:], r.Fixed("hash", len(h)))
	return h
}

func (r *reader) members() []memberInfo {
	var all []memberInfo
	count := r.Uvarint("member count", maxMembers)
	for i := uint64(0); i < count && r.Err() == nil; i++ {
		id := r.String("member ID", maxID)
		if i > 0 && all[i-1].ID >= id {
			r.Failf("members are out of order")
		}

		flags := r.Uvarint("flags", flagNew|flagDurable)
		all = append(all, memberInfo{ID: id, New: flags&flagNew != 0, Durable: flags&flagDurable != 0})
	}
	return all
}

func (r *reader) keyState() keyState {
	var ks keyState
	ks.Key = r.key()
	ks.Extent = extent(r.Uvarint("extent", uint64(extentLast)))
	if ks.Extent == extentWhole {
		ks.Stable = r.Bool("flag")
	}

	ks.State = r.state(DefaultDecodeLimits())
	if ks.State.IsZero() {
		r.Failf("empty state")
	}
	return ks
}

func readBegin(b []byte) (begin, error) {
	r := newReader(b)

	var m begin
	m.Gen = r.hash()
	m.Members = r.members()
	for i := range m.Sums {
		m.Sums[i] = r.hash()
	}
	return m, r.Finish()
}

func readReply(b []byte) (reply, error) {
	r := newReader(b)

	var m reply
	m.Gen = r.hash()
	m.Members = r.members()
	m.Differ = bucketSet(r.number())
	return m, r.Finish()
}

func readKeys(b []byte) (keyPage, error) {
	r := newReader(b)

	var m keyPage
	m.Last = r.Bool("flag")
	if len(b) > maxBatch {
		r.Failf("key list is too long")
	}

	// The keys fill the rest of the message. After an error, the reader has no input left.
	m.Keys = make([]keySummary, 0, r.Len()/summaryOverhead)
	for r.Len() > 0 {
		var summary keySummary
		summary.Key = r.key()
		summary.Stable = r.Bool("flag")
		summary.Hash = r.hash()
		m.Keys = append(m.Keys, summary)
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
		wanted[i] = i/8 < len(b) && b[i/8]&(1<<(i%8)) != 0
	}

	// Encoding the result again reveals both a wrong length and stray bits in the last byte.
	if !slices.Equal(encodeWant(wanted)[1:], b) {
		return nil, fmt.Errorf("%w: invalid key bitmap", vclock.ErrMalformed)
	}
	return wanted, nil
}

// readKeyState reads a push.
func readKeyState(b []byte) (keyState, error) {
	r := newReader(b)
	ks := r.keyState()
	return ks, r.Finish()
}

// readStates reads a give or a return.
func readStates(b []byte) ([]keyState, error) {
	r := newReader(b)

	var states []keyState
	for r.Len() > 0 {
		states = append(states, r.keyState())
	}

	if len(states) == 0 {
		r.Failf("no states")
	}
	return states, r.Finish()
}

func readQuery(b []byte) (query, error) {
	r := newReader(b)

	var m query
	m.ID = r.number()
	m.Key = r.key()
	return m, r.Finish()
}

func readResponse(b []byte) (response, error) {
	r := newReader(b)

	var m response
	m.ID = r.number()
	m.Synced = r.Bool("flag")
	m.Members = r.members()
	if r.Len() > 0 {
		m.Result = r.keyState()
	}
	return m, r.Finish()
}

// readNumber reads an ack.
func readNumber(b []byte) (uint64, error) {
	r := newReader(b)
	n := r.number()
	return n, r.Finish()
}

// readGeneration reads an end.
func readGeneration(b []byte) (hash, error) {
	r := newReader(b)
	gen := r.hash()
	return gen, r.Finish()
}
