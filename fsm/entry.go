package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/leases"
)

// Size limits for one log entry. Larger entries would delay heartbeats.
const (
	maxOps   = 4096
	maxBytes = 512 << 10
)

const (
	entryMagic   = 'L'
	entryVersion = 1
)

// Entry is the payload of a Raft log entry: the ops of one group commit and the term in which they
// were proposed.
type Entry struct {
	Term uint64
	Ops  []table.Op
}

// appendEntryHeader starts an entry. The rest of the entry is a sequence of encoded ops.
func appendEntryHeader(b []byte, term uint64) []byte {
	b = table.AppendHeader(b, entryMagic, entryVersion, leases.FirstRelease)
	return binary.AppendUvarint(b, term)
}

// Encode returns the entry's binary encoding.
func (e Entry) Encode() []byte {
	b := appendEntryHeader(nil, e.Term)
	for _, op := range e.Ops {
		b = table.AppendOp(b, op)
	}
	return b
}

// DecodeEntry is the inverse of Encode. It returns leases.ErrUnreadable for an entry from a newer
// release and leases.ErrCorrupt for invalid data.
func DecodeEntry(b []byte) (Entry, error) { return decodeEntry(b, nil) }

// decodeEntry is like DecodeEntry, but reuses ops as a buffer.
func decodeEntry(b []byte, ops []table.Op) (Entry, error) {
	version, since, b, err := table.ReadHeader(b, entryMagic)
	if err != nil {
		return Entry{}, fmt.Errorf("log entry: %w", err)
	}
	if err := leases.CheckVersion("log entry", version, entryVersion, since); err != nil {
		return Entry{}, err
	}

	e := Entry{Ops: ops[:0]}
	term, n := binary.Uvarint(b)
	if n <= 0 || n > 1 && b[n-1] == 0 { // not the shortest form
		return Entry{}, fmt.Errorf("log entry: %w: invalid term", leases.ErrCorrupt)
	}

	e.Term = term
	b = b[n:]
	var decoder table.OpDecoder
	for len(b) > 0 {
		if len(e.Ops) == maxOps {
			return Entry{}, fmt.Errorf("log entry: %w: more than %d ops", leases.ErrCorrupt, maxOps)
		}
		e.Ops = append(e.Ops, table.Op{})
		if b, err = decoder.Decode(b, &e.Ops[len(e.Ops)-1]); err != nil {
			if unreadable, ok := errors.AsType[*leases.UnreadableError](err); ok {
				unreadable.Since = since
			}
			return Entry{}, fmt.Errorf("log entry, op %d: %w", len(e.Ops), err)
		}
	}
	return e, nil
}
