package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/coordd/coordd/internal/protocol/table"
	"github.com/coordd/coordd/internal/version/format"
)

// Entry is the payload of a Raft log entry: a batch of ops, the commands to the lease table, and the
// term in which they were proposed. FSM skips an entry that Raft appended in any other term.
//
// The encoding is a header with a magic byte, the format's version and the first release that can
// read it, then the term as a uvarint, and then the encoded ops up to the end of the data. Entries are
// stored on disk and read by members of other releases, so see CONTRIBUTING.md before changing it.
type Entry struct {
	Term uint64
	Ops  []table.Op
}

const (
	entryMagic   = 'L'
	entryVersion = 1
)

// The Proposer keeps an entry within these limits, because larger ones would delay Raft's heartbeats.
// Decoding enforces only maxOps.
const (
	maxOps   = 4096
	maxBytes = 512 << 10
)

// appendEntryHeader appends everything that precedes an entry's ops. It has no count of them, so the
// Proposer can append ops until the entry is full.
func appendEntryHeader(buf []byte, term uint64) []byte {
	buf = table.AppendHeader(buf, entryMagic, entryVersion, format.FirstRelease)
	return binary.AppendUvarint(buf, term)
}

// Encode returns the entry's binary encoding.
func (e Entry) Encode() []byte {
	data := appendEntryHeader(nil, e.Term)
	for _, op := range e.Ops {
		data = table.AppendOp(data, op)
	}
	return data
}

// DecodeEntry is the inverse of Encode. Its error matches format.ErrUnreadable for an entry from a
// newer release, and format.ErrCorrupt for invalid data.
func DecodeEntry(data []byte) (Entry, error) { return decodeEntry(data, nil) }

// decodeEntry is like DecodeEntry, but reuses opsBuf for the entry's ops.
func decodeEntry(data []byte, opsBuf []table.Op) (Entry, error) {
	version, firstRelease, rest, err := table.ReadHeader(data, entryMagic)
	if err != nil {
		return Entry{}, fmt.Errorf("log entry: %w", err)
	}
	if err := format.CheckVersion("log entry", version, entryVersion, firstRelease); err != nil {
		return Entry{}, err
	}

	// Accept only the shortest form of the term, so that it has exactly one encoding.
	term, size := binary.Uvarint(rest)
	padded := size > 1 && rest[size-1] == 0
	if size <= 0 || padded {
		return Entry{}, fmt.Errorf("log entry: %w: invalid term", format.ErrCorrupt)
	}
	rest = rest[size:]

	ops := opsBuf[:0]
	var decoder table.OpDecoder
	for len(rest) > 0 {
		if len(ops) == maxOps {
			return Entry{}, fmt.Errorf("log entry: %w: more than %d ops", format.ErrCorrupt, maxOps)
		}

		ops = append(ops, table.Op{})
		rest, err = decoder.Decode(rest, &ops[len(ops)-1])
		if err != nil {
			// For an op from a newer release, only the header can say which release is needed.
			if unreadable, ok := errors.AsType[*format.UnreadableError](err); ok {
				unreadable.Since = firstRelease
			}
			return Entry{}, fmt.Errorf("log entry, op %d: %w", len(ops), err)
		}
	}

	return Entry{Term: term, Ops: ops}, nil
}
